//! Decodes request bodies that kubectl 1.37 sent and compares them with the expected objects.
//!
//! `kubectl-bodies.txt` has three lines for each request: the command, the body in base64 and the expected
//! object.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

#[test]
fn kubectl_request_bodies_are_decoded() {
    let blocks = include_str!("kubectl-bodies.txt").split("\n\n");
    let mut decoded_count = 0;
    for block in blocks {
        let mut lines = block.trim().lines();
        let (command, body, object) = (lines.next(), lines.next(), lines.next());
        let command = command.expect("a command");
        let body = STANDARD.decode(body.expect("a body")).expect("base64");
        let expected: Value = serde_json::from_str(object.expect("an object")).expect("JSON");
        let mut decoded_object = resources::encoding::protobuf::decode_object(&body)
            .unwrap_or_else(|error| panic!("{command}: {error}"));
        assert_eq!(decoded_object, expected, "{command}: {decoded_object}");
        let violations =
            resources::validation::normalization::normalize_object(&mut decoded_object).expect("known kind");
        assert_eq!(
            violations,
            resources::validation::normalization::SchemaViolations::default(),
            "{command}"
        );
        decoded_count += 1;
    }
    assert_eq!(decoded_count, 18);
}
