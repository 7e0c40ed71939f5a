#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| resources::cel::fuzzing::check_cel(input));
