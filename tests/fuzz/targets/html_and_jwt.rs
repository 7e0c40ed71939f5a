#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    apiserver::fuzzing::check_html(input);
    apiserver::fuzzing::check_jwt(input);
});
