#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| runtime::fuzzing::check_image_metadata(input));
