//! The MD5-based hashes of htpasswd (`$apr1$`) and crypt(3) (`$1$`). They differ only in their prefix.
//!
//! `$apr1$` is the default of `htpasswd`. The crate `htpasswd-verify` is not used, because it needs the abandoned
//! `rust-crypto`.

use md5::{Digest, Md5};

use super::push_crypt_digits;

const MAX_SALT_LENGTH: usize = 8;
const ROUNDS: usize = 1000;

pub(super) fn hash_password(password: &[u8], salt: &str, prefix: &str) -> String {
    let salt_bytes = &salt.as_bytes()[..salt.len().min(MAX_SALT_LENGTH)];
    let mut digest =
        Md5::new().chain_update(password).chain_update(salt_bytes).chain_update(password).finalize();
    let mut context = Md5::new().chain_update(password).chain_update(prefix).chain_update(salt_bytes);
    for chunk in password.chunks(digest.len()) {
        context.update(&digest[..chunk.len()]);
    }
    let mut length = password.len();
    while length > 0 {
        // A zero byte, or the first byte of the password.
        context.update(if length & 1 == 1 { &[0_u8][..] } else { &password[..1] });
        length >>= 1;
    }
    digest = context.finalize();
    for round in 0..ROUNDS {
        let mut context = Md5::new();
        let is_odd = round % 2 == 1;
        context.update(if is_odd { password } else { &digest[..] });
        if round % 3 != 0 {
            context.update(salt_bytes);
        }
        if round % 7 != 0 {
            context.update(password);
        }
        context.update(if is_odd { &digest[..] } else { password });
        digest = context.finalize();
    }
    let mut text = format!("{prefix}{salt}$");
    for [high, middle, low] in [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]] {
        let number = u32::from_be_bytes([0, digest[high], digest[middle], digest[low]]);
        push_crypt_digits(&mut text, number, 4);
    }
    push_crypt_digits(&mut text, u32::from(digest[11]), 2);
    text
}
