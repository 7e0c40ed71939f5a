//! Generates names: random suffixes and hashes of pod templates. Their alphabet has no vowels, so that they
//! form no words.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use rand::RngExt;
use ring::digest::{Context, SHA256};

const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// Host names are limited to 63 characters, and pod names become host names. The shorter prefix leaves room
/// for the random suffix.
const MAX_PREFIX_LENGTH: usize = 57;

/// Returns `prefix` followed by five random characters.
pub(crate) fn random_name(prefix: &str, rng: &mut impl RngExt) -> String {
    let mut name: String = prefix.chars().take(MAX_PREFIX_LENGTH).collect();
    for _ in 0..5 {
        name.push(char::from(NAME_ALPHABET[rng.random_range(0..NAME_ALPHABET.len())]));
    }
    name
}

/// Returns a short hash of a pod template. If an object already has the name with this hash, a higher
/// `collisions` gives a different hash.
pub(crate) fn pod_template_hash(template: &PodTemplateSpec, collisions: i32) -> String {
    let mut hasher = Context::new(&SHA256);
    // The maps in a `Value` are sorted, so that equal templates always give the same bytes.
    let value = serde_json::to_value(template).unwrap_or_default();
    hasher.update(value.to_string().as_bytes());
    if collisions > 0 {
        hasher.update(&collisions.to_be_bytes());
    }
    hasher
        .finish()
        .as_ref()
        .iter()
        .take(10)
        .map(|byte| char::from(NAME_ALPHABET[usize::from(*byte) % NAME_ALPHABET.len()]))
        .collect()
}
