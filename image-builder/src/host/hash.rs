//! SHA-256 checksums as lower-case hexadecimal text, like those of `sha256sum`, and UUIDs from them.

use std::io::{self, Read};

use ring::digest::{Context, SHA256};

/// Calculates the checksum of data that arrives in parts.
pub struct Sha256Hasher(Context);

impl Default for Sha256Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Sha256Hasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn finish(self) -> [u8; 32] {
        let mut checksum = [0; 32];
        checksum.copy_from_slice(self.0.finish().as_ref());
        checksum
    }
}

impl io::Write for Sha256Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hasher = Sha256Hasher::default();
    hasher.update(bytes);
    hasher.finish()
}

pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(sha256(bytes))
}

/// Hashes everything that a reader returns. Also returns its size in bytes.
pub fn hash_reader(mut reader: impl Read) -> io::Result<(String, u64)> {
    let mut hasher = Sha256Hasher::default();
    let size = io::copy(&mut reader, &mut hasher)?;
    Ok((hex::encode(hasher.finish()), size))
}

/// Returns a UUID (version 8) that only depends on the text.
pub fn uuid_from_text(text: &str) -> String {
    let h = sha256_hex(text.as_bytes());
    format!("{}-{}-8{}-8{}-{}", &h[..8], &h[8..12], &h[13..16], &h[17..20], &h[20..32])
}

/// Checks whether a text is a SHA-256 in lower-case hexadecimal. Checksums are compared as text.
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}
