#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| resources::encoding::fuzzing::check_documents(input));
