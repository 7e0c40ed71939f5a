//! Certificates and storage keys: how they are issued, renewed and replaced.

pub mod administrator_access;
pub mod administrator_kubeconfig;
pub mod ca_rotation;
pub mod certificate_renewal;
pub mod cluster_keys;
pub mod commands;
pub(crate) mod credential_requests;
pub mod csr_signer;
pub mod maintenance;
pub mod node_tls;
pub mod serving_certificate;
pub mod sync;
