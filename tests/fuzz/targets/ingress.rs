#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    ingress::fuzzing::check_proxy_header(input);
    ingress::fuzzing::check_request_target(input);
    ingress::fuzzing::check_annotations(input);
});
