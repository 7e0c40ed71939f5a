//! The hashes of crypt(3) that use SHA-256 (`$5$`) and SHA-512 (`$6$`).
//!
//! The text is parsed and written here to limit the rounds, and because the verifier of `sha_crypt` refuses salts that
//! crypt(3) accepts, such as empty ones and those with `_`.

use sha_crypt::{Params, sha256_crypt, sha512_crypt};

use super::push_crypt_digits;

const DEFAULT_ROUNDS: u32 = 5000;
/// The standard allows more, but each request would then occupy a processor for seconds.
const MAX_ROUNDS: u32 = 1_000_000;

/// `format` is `5` or `6`. `settings` are the optional number of rounds, the salt, and an existing hash.
pub(super) fn hash_password(password: &[u8], format: &str, settings: &str) -> Option<String> {
    let (rounds_text, rest) = match settings.strip_prefix("rounds=") {
        Some(rest) => rest.split_once('$').map(|(rounds, rest)| (Some(rounds), rest))?,
        None => (None, settings),
    };
    let rounds = match rounds_text {
        Some(text) => text.parse().ok().filter(|rounds| *rounds <= MAX_ROUNDS)?,
        None => DEFAULT_ROUNDS,
    };
    let (salt, _) = rest.split_once('$')?;
    let params = Params::new(rounds).ok()?;
    let encoded_digest = match format {
        "5" => encode(&sha256_crypt(password, salt.as_bytes(), params)),
        _ => encode(&sha512_crypt(password, salt.as_bytes(), params)),
    };
    let rounds_prefix = rounds_text.map(|text| format!("rounds={text}$")).unwrap_or_default();
    Some(format!("${format}${rounds_prefix}{salt}${encoded_digest}"))
}

/// Encodes three bytes at a time. The algorithm takes them from the three parts of the digest, and rotates the parts.
fn encode(digest: &[u8]) -> String {
    let part = digest.len() / 3;
    let mut text = String::new();
    for index in 0..part {
        let bytes = [digest[index], digest[index + part], digest[index + 2 * part]];
        // SHA-512 rotates the parts to the left, and SHA-256 to the right.
        let shift = if digest.len() == 64 { index % 3 } else { (3 - index % 3) % 3 };
        let number = u32::from_be_bytes([0, bytes[shift], bytes[(shift + 1) % 3], bytes[(shift + 2) % 3]]);
        push_crypt_digits(&mut text, number, 4);
    }
    match digest[3 * part..] {
        [last] => push_crypt_digits(&mut text, u32::from(last), 2),
        [low, high] => push_crypt_digits(&mut text, u32::from_be_bytes([0, 0, high, low]), 3),
        _ => {}
    }
    text
}
