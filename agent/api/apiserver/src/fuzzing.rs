//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::json;

use crate::http::forwarding::proxy::html::LinkRewriter;
use crate::service_account_tokens::jwt::TokenSigner;

/// Only links change, and in the same way however a page is split into chunks.
pub fn check_html(input: &[u8]) {
    let rewrite_page = |chunk_length: usize, rewrite: fn(&str) -> Option<String>| {
        let mut rewriter = LinkRewriter::new(rewrite);
        let mut page: Vec<u8> = input.chunks(chunk_length).flat_map(|chunk| rewriter.push(chunk)).collect();
        page.extend(rewriter.finish());
        page
    };
    assert_eq!(rewrite_page(7, |_| None), input);
    let add_prefix = |url: &str| Some(format!("/proxy{url}"));
    assert_eq!(rewrite_page(3, add_prefix), rewrite_page(input.len().max(1), add_prefix));
}

/// The input is refused as a token, and in place of each part of a valid token.
pub fn check_jwt(input: &[u8]) {
    static SIGNER_AND_TOKEN: LazyLock<(TokenSigner, String)> = LazyLock::new(|| {
        let key = TokenSigner::generate_key().expect("a new key");
        let signer = TokenSigner::from_pkcs8(&key).expect("a valid key");
        let token = signer.sign(&json!({"sub": "me"})).expect("a token");
        (signer, token)
    });
    let (signer, token) = &*SIGNER_AND_TOKEN;
    assert!(signer.verify(&String::from_utf8_lossy(input)).is_err());
    let encoded_input = BASE64.encode(input);
    for index in 0..3 {
        let mut parts: Vec<&str> = token.split('.').collect();
        parts[index] = &encoded_input;
        let changed_token = parts.join(".");
        assert_eq!(signer.verify(&changed_token).is_ok(), changed_token == *token, "{changed_token}");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn chunks_do_not_change_rewritten_pages(
            page in r#"(<a|<img|<script|</script|<!--|-->| href=| src=|/x|[<>"' =/é-]){0,30}"#,
        ) {
            check_html(page.as_bytes());
        }

        #[test]
        fn changed_tokens_are_refused(
            part in prop_oneof![
                prop::sample::select(vec![r#"{"alg":"none"}"#, r#"{"alg":"ES256"}"#, r#"{"sub":"me"}"#, "[1]"])
                    .prop_map(|text| text.as_bytes().to_vec()),
                prop::collection::vec(any::<u8>(), 0..70),
            ],
        ) {
            check_jwt(&part);
        }
    }
}
