//! What a node stores: its own files, and its records in the cluster's store.

pub mod decrypted_values;
pub mod encrypted_kv;
pub mod join_tokens;
pub mod lease_store;
pub mod node_storage_keys;
pub mod system_clock;
