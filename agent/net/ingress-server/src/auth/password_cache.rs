//! Remembers verified passwords. A browser sends its password with each request, and hashing it takes up to a second.

use std::collections::HashSet;

use parking_lot::Mutex;
use rand::Rng;
use ring::hmac;
use tokio::sync::Semaphore;

use crate::auth::password_file::PasswordFile;
use crate::auth::password_hash::verify_password;

const MAX_REMEMBERED_PASSWORDS: usize = 1024;
/// The number of passwords that are hashed at the same time, so that guesses do not occupy all processors.
const MAX_PARALLEL_HASHES: usize = 1;

pub struct PasswordCache {
    /// The memory contains only keyed hashes of passwords.
    key: hmac::Key,
    verified: Mutex<HashSet<Vec<u8>>>,
    hash_permits: Semaphore,
}

impl Default for PasswordCache {
    fn default() -> Self {
        let mut key = [0; 32];
        rand::rng().fill_bytes(&mut key);
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            verified: Mutex::default(),
            hash_permits: Semaphore::new(MAX_PARALLEL_HASHES),
        }
    }
}

impl PasswordCache {
    pub async fn verify(&self, users: &PasswordFile, user: &str, password: &str) -> bool {
        let Some(hash) = users.password_hash(user).map(str::to_owned) else { return false };
        let tag = hmac::sign(&self.key, format!("{hash}\n{password}").as_bytes()).as_ref().to_vec();
        if self.verified.lock().contains(&tag) {
            return true;
        }
        let Ok(_permit) = self.hash_permits.acquire().await else { return false };
        let password = password.to_owned();
        let is_valid = tokio::task::spawn_blocking(move || verify_password(&password, &hash)).await;
        if !is_valid.unwrap_or(false) {
            return false;
        }
        let mut verified = self.verified.lock();
        if verified.len() >= MAX_REMEMBERED_PASSWORDS {
            verified.clear();
        }
        verified.insert(tag);
        true
    }
}
