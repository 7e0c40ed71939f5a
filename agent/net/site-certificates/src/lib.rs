//! The leader's task that gets the certificates of sites from an ACME CA or the home CA, and stores them in Secrets.
//!
//! The ingress controller lists the sites, and the crate `certificate-rules` makes the decisions. The task saves its record
//! before each request that counts against a limit of the CA, so the next leader continues after a power loss.

mod acme;
mod chain;
mod controller;
mod faults;
mod home;
mod published;
mod secret_cache;
mod secrets;

use certificate_rules::{CertificateFailure, CertificateFailureCause};

pub use controller::CertificateController;

/// The text of another server can have any length, and each node receives the list of failures.
const MAX_DETAIL_BYTES: usize = 500;

fn new_failure(cause: CertificateFailureCause, detail: &str) -> CertificateFailure {
    let detail = resources::truncate_str(detail, MAX_DETAIL_BYTES).replace(char::is_control, " ");
    CertificateFailure { detail, ..cause.into() }
}
