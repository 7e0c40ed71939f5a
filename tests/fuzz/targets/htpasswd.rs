#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| ingress::fuzzing::check_htpasswd(input));
