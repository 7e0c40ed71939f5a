//! bcrypt, the format of `htpasswd -B`.

use base64::Engine;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use blowfish::Blowfish;

const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));
const ENCODED_SALT_LENGTH: usize = 22;
/// Longer passwords are truncated.
const MAX_PASSWORD_LENGTH: usize = 72;
/// Each step doubles the time. A Pi needs several seconds for more.
const MAX_COST: u32 = 15;
const PLAINTEXT: &[u8; 24] = b"OrpheanBeholderScryDoubt";
const HASH_LENGTH: usize = 23;

/// `settings` are the cost, the salt, and an existing hash.
pub(super) fn hash_password(password: &[u8], format: &str, settings: &str) -> Option<String> {
    let (cost_text, rest) = settings.split_once('$')?;
    let cost: u32 = cost_text.parse().ok().filter(|cost| (4..=MAX_COST).contains(cost))?;
    let encoded_salt = rest.get(..ENCODED_SALT_LENGTH)?;
    let salt = BASE64.decode(encoded_salt).ok()?;
    let mut key = [password, &[0]].concat();
    key.truncate(MAX_PASSWORD_LENGTH);
    let mut cipher: Blowfish = Blowfish::bc_init_state();
    cipher.salted_expand_key(&salt, &key);
    for _ in 0..1_u32 << cost {
        cipher.bc_expand_key(&key);
        cipher.bc_expand_key(&salt);
    }
    let mut hash = Vec::with_capacity(PLAINTEXT.len());
    for block in PLAINTEXT.chunks_exact(8) {
        let word = |at: usize| u32::from_be_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]);
        let mut words = [word(0), word(4)];
        for _ in 0..64 {
            words = cipher.bc_encrypt(words);
        }
        hash.extend(words.iter().flat_map(|word| word.to_be_bytes()));
    }
    Some(format!("${format}${cost_text}${encoded_salt}{}", BASE64.encode(&hash[..HASH_LENGTH])))
}
