//! Verifies passwords against the hashes in htpasswd files.

mod bcrypt;
mod des_crypt;
mod md5_crypt;
mod sha_crypt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use subtle::ConstantTimeEq;

/// The digits of crypt(3), from 0 to 63.
const CRYPT_DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
const SHA1_LENGTH: usize = 20;
/// The limit of crypt(3). The time for some formats grows with the square of the length.
const MAX_PASSWORD_BYTES: usize = 512;

/// Whether a password has this hash. Hashes of unknown formats match no password.
pub fn verify_password(password: &str, hash: &str) -> bool {
    if password.len() > MAX_PASSWORD_BYTES {
        return false;
    }
    match hash.strip_prefix("{PLAIN}") {
        Some(text) => is_same_secret(password, text),
        None => {
            expected_hash(password.as_bytes(), hash).is_some_and(|expected| is_same_secret(&expected, hash))
        }
    }
}

/// Whether this is a hash of DES crypt, for which only the first 8 characters of a password count.
pub(crate) fn is_des_hash(hash: &str) -> bool {
    hash.len() == des_crypt::HASH_LENGTH && hash.bytes().all(|byte| CRYPT_DIGITS.contains(&byte))
}

/// Compares in constant time. It compares digests, because `ct_eq` returns early for different lengths.
fn is_same_secret(first: &str, second: &str) -> bool {
    let [first, second] = [first, second].map(|text| digest(&SHA256, text.as_bytes()));
    first.as_ref().ct_eq(second.as_ref()).into()
}

/// Hashes a password with the format and the salt of an existing hash.
fn expected_hash(password: &[u8], hash: &str) -> Option<String> {
    if hash.starts_with("{SHA}") {
        return Some(format!("{{SHA}}{}", sha1_base64(password, b"")));
    }
    if let Some(encoded) = hash.strip_prefix("{SSHA}") {
        let digest_and_salt = BASE64_STANDARD.decode(encoded).ok()?;
        return Some(format!("{{SSHA}}{}", sha1_base64(password, digest_and_salt.get(SHA1_LENGTH..)?)));
    }
    let Some(rest) = hash.strip_prefix('$') else { return des_crypt::hash_password(password, hash) };
    let (format, rest) = rest.split_once('$')?;
    match format {
        "apr1" | "1" => {
            let (salt, _) = rest.split_once('$')?;
            Some(md5_crypt::hash_password(password, salt, &format!("${format}$")))
        }
        "5" | "6" => sha_crypt::hash_password(password, format, rest),
        "2a" | "2b" | "2y" => bcrypt::hash_password(password, format, rest),
        _ => None,
    }
}

/// Hashes the password and the salt, and appends the salt.
fn sha1_base64(password: &[u8], salt: &[u8]) -> String {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    context.update(password);
    context.update(salt);
    BASE64_STANDARD.encode([context.finish().as_ref(), salt].concat())
}

/// Appends a number as digits of 6 bits, the lowest first.
fn push_crypt_digits(text: &mut String, number: u32, digits: usize) {
    for index in 0..digits {
        let digit = (number >> (6 * index)) & 0x3f;
        text.push(char::from(CRYPT_DIGITS[digit as usize]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes were created with `openssl passwd` and glibc's crypt(3).
    #[test]
    fn all_common_formats_are_verified() {
        let long_password = "x".repeat(100);
        for (password, hash) in [
            ("pass word é", "$apr1$Xy7.aB1z$mSU113JKWtANc9JzyMd32."),
            ("", "$apr1$ab$S8K6Sgp3W8c9Jb6LxgywZ."),
            ("pass word é", "$1$Xy7.aB1z$x3A8R1H.Y.7J.oMmrPoP40"),
            ("pass word é", "$5$Xy7.aB1z$sgwvRyiYTf90QHFhiaB3DMLs1coPs50DLNybYRnFLd."),
            (
                "pass word é",
                "$6$Xy7.aB1z$OBECiBdj1/Nl1Ni4cr6SxdUEKh3EVXsn.CEBOzWiVCSF8ZThxDcfRObcbN.i6iLEY73BVZT344cYJLDuldVgq/",
            ),
            ("secret", "$5$rounds=1000$saltstring$AH5PD0i.riCRu4BNDy9v7OPV7u3dfLBApcXI6khquVA"),
            (
                &long_password[..70],
                "$6$abc$ebr9PN1mImulDaxRsxuTpBd5r8nx00.c1FyJ3rAPY1IujyzkHA5rs.HijnsbTpJ/8JLea4Td.ytLd2zfs6jJu0",
            ),
            ("secret", "$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a"),
            (&long_password, "$2b$04$......................SZFhVdUK5wGKY4lx/QrgUMHG0XsWjbi"),
            ("secret", "rlcg0.fZequS."),
            ("a longer password", "zZS2oa9o2s9XA"),
            ("secret", "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="),
            ("secret", "{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0"),
            ("secret", "{PLAIN}secret"),
        ] {
            assert!(verify_password(password, hash), "{hash}");
            assert!(!verify_password("wrong", hash), "{hash}");
        }
    }

    /// The hashes were created with crypt(3). In the last one, an unused bit of the salt was set afterwards.
    #[test]
    fn unusual_salts_are_accepted() {
        for hash in [
            "$5$$o1w7HPzHt8gHmL5zUzDkRqt6Az.BjDfkvuDNNLWnXx5",
            "$6$my_salt$ErehmeNDVzHsPq/1stRnP5ODbL/ctrh5bF9EetnJ1UPI34i4C6miTVH6N7Kkx6dx9NflZQbY7CQ2HoF3RgsF.0",
            "$5$0123456789abcdef$r6nzC5LUC0uVXFw52gWstJ181ms.XFW71j20yui2zG7",
            "$2a$04$abcdefghijklmnopqrstuv2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW",
        ] {
            assert!(verify_password("secret", hash), "{hash}");
            assert!(!verify_password("wrong", hash), "{hash}");
        }
    }

    #[test]
    fn cost_and_rounds_are_limited() {
        for settings in [
            "$2y$03$abcdefghijklmnopqrstuu",
            "$2y$16$abcdefghijklmnopqrstuu",
            "$5$rounds=999$salt$",
            "$6$rounds=1000001$salt$",
        ] {
            assert_eq!(expected_hash(b"secret", settings), None, "{settings}");
        }
    }

    #[test]
    fn plain_passwords_have_to_match_completely() {
        for password in ["", "secre", "secrets", "Secret", "{PLAIN}secret"] {
            assert!(!verify_password(password, "{PLAIN}secret"), "{password}");
        }
    }

    #[test]
    fn long_passwords_are_refused() {
        let password = "x".repeat(MAX_PASSWORD_BYTES + 1);
        assert!(!verify_password(&password, &format!("{{PLAIN}}{password}")));
        assert!(verify_password(&password[1..], &format!("{{PLAIN}}{}", &password[1..])));
    }

    #[test]
    fn invalid_hashes_match_no_password() {
        for hash in [
            "",
            "secret",
            "$",
            "$apr1$",
            "$2y$99$a",
            "$2y$31$abcdefghijklmnopqrstuu",
            "$5$rounds=9$",
            "$7$a$b",
            "{SSHA}a",
            "é$",
        ] {
            assert!(!verify_password("secret", hash) && !verify_password("", hash), "{hash}");
        }
    }
}
