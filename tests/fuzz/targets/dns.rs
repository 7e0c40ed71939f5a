#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| dns::fuzzing::check_messages(input));
