//! Decides which certificates the cluster's sites get, and when they are ordered. This crate does no I/O, so the agent and the
//! simulation run the same code. See docs/internals/certificates.md.

mod acme;
mod certificate;
mod failure;
mod host_names;
mod plan;
mod published;
mod secrets;
mod sites;

pub use acme::budgets::RequestBudgets;
pub use acme::ca_clock::CaClockReading;
pub use acme::machine::{AcmeMachine, AcmeStep, OrderRequest};
pub use acme::record::AcmeRecord;
pub use certificate::{IssuedCertificate, RenewalWindow, SecretContent, SecretContents, UnixSeconds};
pub use failure::{CertificateFailure, CertificateFailureCause};
pub use host_names::is_whole_home_domain;
pub use plan::{AcmePolicy, CertificatePlan, CertificatePolicy, WantedCertificate, plan_certificates};
pub use published::{
    CertificateIssuer, CertificateState, ListedCertificate, PUBLISHED_KEY, PUBLISHED_NAME,
    PublishedCertificates, SharedCertificate, SiteObject,
};
pub use secrets::{
    ACME_RECORD_KEY, ACME_RECORD_SECRET, CERTIFICATES_NAMESPACE, HOME_CA_SECRET, ISSUER_ANNOTATION,
    MANAGED_LABEL, MANAGED_LABEL_VALUE, SHARED_SECRET_PREFIX, STATUS_PAGE_SECRET, TlsSecretName,
    is_managed_secret,
};
pub use sites::{SiteSnapshot, TlsSite};
