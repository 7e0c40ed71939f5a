//! The ConfigMap that the leader writes and every node reads. It contains no keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::certificate::UnixSeconds;
use crate::failure::CertificateFailure;
use crate::secrets::TlsSecretName;

/// The name of the ConfigMap in `CERTIFICATES_NAMESPACE`.
pub const PUBLISHED_NAME: &str = "bramble-certificates";
/// The key of the ConfigMap that has `PublishedCertificates` as JSON.
pub const PUBLISHED_KEY: &str = "certificates.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PublishedCertificates {
    /// The key authorization of each open HTTP-01 challenge, by `HOST/TOKEN`.
    pub http_answers: BTreeMap<String, String>,
    pub shared: Vec<SharedCertificate>,
    /// The home CA's certificate as PEM.
    pub home_ca: Option<String>,
    pub certificates: Vec<ListedCertificate>,
}

/// A TLS Secret in `CERTIFICATES_NAMESPACE` that the ingress selects by SNI.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SharedCertificate {
    pub secret_name: String,
    pub hosts: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SiteObject {
    /// For example `Ingress`.
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

/// A line in the list of the command and the status page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListedCertificate {
    /// Empty for the status page's certificate, and for a wildcard that no site uses.
    pub sites: Vec<SiteObject>,
    pub hosts: Vec<String>,
    /// `None` if the host is refused.
    pub secret: Option<TlsSecretName>,
    pub issuer: CertificateIssuer,
    /// `None` until a certificate with all hosts is issued, because browsers refuse a host that the certificate lacks.
    pub expires_at: Option<UnixSeconds>,
    pub renews_at: Option<UnixSeconds>,
    pub failure: Option<CertificateFailure>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum CertificateIssuer {
    Acme {
        directory: String,
    },
    #[default]
    HomeCa,
    /// Bramble does not renew the certificate. The name is read from the certificate, so it can be any text.
    Unmanaged {
        name: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateState {
    Pending,
    NotIssued,
    Valid,
    NotRenewed,
    Expired,
}

impl CertificateState {
    pub fn display_name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::NotIssued => "not issued",
            Self::Valid => "valid",
            Self::NotRenewed => "not renewed",
            Self::Expired => "expired",
        }
    }
}

impl PublishedCertificates {
    /// Reads the `data` of the ConfigMap. A missing key is an error.
    pub fn parse(data: &BTreeMap<String, String>) -> serde_json::Result<Self> {
        serde_json::from_str(data.get(PUBLISHED_KEY).map_or("", String::as_str))
    }
}

impl ListedCertificate {
    pub fn state(&self, now: UnixSeconds) -> CertificateState {
        match (self.expires_at, &self.failure) {
            (Some(expiry), _) if expiry <= now => CertificateState::Expired,
            (Some(_), None) => CertificateState::Valid,
            (Some(_), Some(_)) => CertificateState::NotRenewed,
            (None, None) => CertificateState::Pending,
            (None, Some(_)) => CertificateState::NotIssued,
        }
    }

    pub fn is_managed(&self) -> bool {
        !matches!(self.issuer, CertificateIssuer::Unmanaged { .. })
    }
}

impl CertificateIssuer {
    /// The issuer's name for people.
    pub fn display_name(&self) -> &str {
        let directory = match self {
            Self::Acme { directory } => directory,
            Self::HomeCa => return "home CA",
            Self::Unmanaged { name } => return name,
        };
        let authority = directory.split('/').nth(2).unwrap_or_default();
        match authority.rsplit('@').next().unwrap_or_default() {
            "acme-v02.api.letsencrypt.org" => "Let's Encrypt",
            "acme-staging-v02.api.letsencrypt.org" => "Let's Encrypt (staging)",
            host => host,
        }
    }
}
