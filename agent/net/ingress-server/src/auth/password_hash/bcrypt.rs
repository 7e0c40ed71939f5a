//! bcrypt, the format of `htpasswd -B`.
//!
//! The settings are parsed here to limit the cost, and because `bcrypt::verify` refuses salts whose last digit has unused
//! bits set, which some programs write.

use base64::Engine;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};

const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));
const ENCODED_SALT_LENGTH: usize = 22;
/// Each step doubles the time. A Pi needs several seconds for more.
const MAX_COST: u32 = 15;

/// `settings` are the cost, the salt, and an existing hash. Only 72 bytes of the password count.
pub(super) fn hash_password(password: &[u8], format: &str, settings: &str) -> Option<String> {
    let (cost_text, rest) = settings.split_once('$')?;
    let cost: u32 = cost_text.parse().ok().filter(|cost| *cost <= MAX_COST)?;
    let encoded_salt = rest.get(..ENCODED_SALT_LENGTH)?;
    let salt = BASE64.decode(encoded_salt).ok()?.try_into().ok()?;
    let hash = bcrypt::hash_with_salt(password, cost, salt).ok()?.to_string();
    let encoded_digest = hash.rsplit_once('$')?.1.get(ENCODED_SALT_LENGTH..)?;
    Some(format!("${format}${cost_text}${encoded_salt}{encoded_digest}"))
}
