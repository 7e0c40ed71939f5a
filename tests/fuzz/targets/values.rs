#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| resources::values::fuzzing::check_values(input));
