//! What the controller and the ACME worker tell each other.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use certificate_rules::{AcmeMachine, AcmePolicy, CaClockReading, SecretContents, WantedCertificate};
use cluster_settings::AcmeSpec;

#[derive(PartialEq)]
pub(crate) struct AcmeInputs {
    pub spec: AcmeSpec,
    pub policy: AcmePolicy,
    pub wanted: Vec<WantedCertificate>,
    /// Only wakes the worker. The worker reads the Secrets again, because this copy can lack the worker's last write.
    pub contents: SecretContents,
}

#[derive(Default)]
pub(crate) struct AcmeProgress {
    /// `None` until the record is loaded.
    pub machine: Option<AcmeMachine>,
    /// True while the machine has no request to send.
    pub is_idle: bool,
    /// `None` keeps the answers of the previous leader, which the CA may be about to request.
    pub http_answers: Option<BTreeMap<String, String>>,
    /// Why the record cannot be read or saved.
    pub storage_error: Option<String>,
}

pub(crate) fn read_clock() -> CaClockReading {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    CaClockReading { wall: sys::unix_now(), monotonic: ORIGIN.elapsed().as_secs().cast_signed() }
}
