//! The hashes of crypt(3) that use SHA-256 (`$5$`) and SHA-512 (`$6$`).

use ring::digest::{Algorithm, Context, Digest, SHA256, SHA512};

use super::push_crypt_digits;

const DEFAULT_ROUNDS: u32 = 5000;
const MIN_ROUNDS: u32 = 1000;
/// The standard allows more, but each request would then occupy a processor for seconds.
const MAX_ROUNDS: u32 = 1_000_000;
const MAX_SALT_LENGTH: usize = 16;

/// `format` is `5` or `6`. `settings` are the optional number of rounds, the salt, and an existing hash.
pub(super) fn hash_password(password: &[u8], format: &str, settings: &str) -> Option<String> {
    let (rounds_text, rest) = match settings.strip_prefix("rounds=") {
        Some(rest) => rest.split_once('$').map(|(rounds, rest)| (Some(rounds), rest))?,
        None => (None, settings),
    };
    let rounds = match rounds_text {
        Some(text) => text.parse().ok().filter(|rounds| (MIN_ROUNDS..=MAX_ROUNDS).contains(rounds))?,
        None => DEFAULT_ROUNDS,
    };
    let (salt, _) = rest.split_once('$')?;
    let algorithm = if format == "5" { &SHA256 } else { &SHA512 };
    let digest =
        hash_rounds(algorithm, password, salt.get(..MAX_SALT_LENGTH).unwrap_or(salt).as_bytes(), rounds);
    let rounds_prefix = rounds_text.map(|text| format!("rounds={text}$")).unwrap_or_default();
    Some(format!("${format}${rounds_prefix}{salt}${}", encode(digest.as_ref())))
}

fn digest_of(algorithm: &'static Algorithm, parts: &[&[u8]]) -> Digest {
    let mut context = Context::new(algorithm);
    parts.iter().for_each(|part| context.update(part));
    context.finish()
}

/// Repeats bytes up to a length.
fn repeat_to_length(bytes: &[u8], length: usize) -> Vec<u8> {
    bytes.iter().copied().cycle().take(length).collect()
}

fn hash_rounds(algorithm: &'static Algorithm, password: &[u8], salt: &[u8], rounds: u32) -> Digest {
    let alternate = digest_of(algorithm, &[password, salt, password]);
    let mut context = Context::new(algorithm);
    context.update(password);
    context.update(salt);
    context.update(&repeat_to_length(alternate.as_ref(), password.len()));
    let mut length = password.len();
    while length > 0 {
        context.update(if length & 1 == 1 { alternate.as_ref() } else { password });
        length >>= 1;
    }
    let mut digest = context.finish();
    let password_digest = digest_of(algorithm, &vec![password; password.len()]);
    let password_sequence = repeat_to_length(password_digest.as_ref(), password.len());
    let salt_digest = digest_of(algorithm, &vec![salt; 16 + usize::from(digest.as_ref()[0])]);
    let salt_sequence = repeat_to_length(salt_digest.as_ref(), salt.len());
    for round in 0..rounds {
        let mut context = Context::new(algorithm);
        let is_odd = round % 2 == 1;
        context.update(if is_odd { &password_sequence } else { digest.as_ref() });
        if round % 3 != 0 {
            context.update(&salt_sequence);
        }
        if round % 7 != 0 {
            context.update(&password_sequence);
        }
        context.update(if is_odd { digest.as_ref() } else { &password_sequence });
        digest = context.finish();
    }
    digest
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
