#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kubelet::fuzzing::check_spdy(input));
