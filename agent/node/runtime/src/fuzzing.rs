//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use reqwest::header::{HeaderMap, HeaderValue, WWW_AUTHENTICATE};

use crate::image::manifest::{ImageConfig, compute_chain_ids, parse_manifest_document};
use crate::image::reference_parser::parse_reference;
use crate::image::registry::auth::parse_auth_challenge;

/// Reads the input as an image reference, and as the manifest, config and challenge of a registry. The name of a
/// repository becomes part of URLs, so it must not lead to another path.
pub fn check_image_metadata(input: &[u8]) {
    if let Some(reference) = str::from_utf8(input).ok().and_then(|text| parse_reference(text).ok()) {
        let repository = reference.repository();
        assert!(!repository.contains(['?', '#', '%', '@', '\\']), "{repository}");
        assert!(!repository.split('/').any(|part| matches!(part, "" | "." | "..")), "{repository}");
    }
    let _ = parse_manifest_document(input);
    if let Ok(config) = ImageConfig::parse(input) {
        assert_eq!(compute_chain_ids(config.diff_ids()).len(), config.diff_ids().len());
        let _ = (config.platform(), config.to_image(String::new()));
    }
    if let Ok(value) = HeaderValue::from_bytes(input) {
        parse_auth_challenge(&HeaderMap::from_iter([(WWW_AUTHENTICATE, value)]));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CONFIG: &str = r#"{"os":"linux","config":{"User":"1:2","Env":["A=b"]},"rootfs":{"diff_ids":[]}}"#;
    const MANIFEST: &str =
        r#"{"schemaVersion":2,"manifests":[{"digest":"sha256:0","size":1,"platform":null}]}"#;
    const CHALLENGE: &str = r#"Bearer realm="https://a.example/token",service="a", Basic realm="a""#;
    const REFERENCE: &str = "a.example:5000/team/app:1.2";

    proptest! {
        #[test]
        fn damaged_metadata_does_not_panic(
            text in prop::sample::select(vec![CONFIG, MANIFEST, CHALLENGE, REFERENCE]),
            index: prop::sample::Index,
            byte in 0x20..0x90_u8,
        ) {
            let mut input = text.as_bytes().to_vec();
            *index.get_mut(&mut input) = byte;
            check_image_metadata(&input);
        }
    }
}
