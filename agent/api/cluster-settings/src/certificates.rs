//! `spec.certificates`. The leader uses these fields directly.

use serde::{Deserialize, Serialize};

pub const LETS_ENCRYPT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The entry of the DNS provider's Secret: an API token or a TSIG key.
pub const DNS_TOKEN_ENTRY: &str = "token";
/// The entries of the Secret for external account binding. The key is in base64url, as CAs hand it out.
pub const EXTERNAL_ACCOUNT_ID_ENTRY: &str = "keyId";
pub const EXTERNAL_ACCOUNT_KEY_ENTRY: &str = "hmacKey";
/// An annotation of the object. Each new value asks the leader to repeat failed orders as soon as the CA's limits allow.
pub const CERTIFICATE_RETRY_ANNOTATION: &str = "bramble.io/retry-certificates";
pub const TSIG_ALGORITHMS: [&str; 3] = ["hmac-sha256", "hmac-sha384", "hmac-sha512"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificatesSpec {
    pub acme: Option<AcmeSpec>,
    pub home_ca: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AcmeSpec {
    pub enabled: bool,
    pub agree_to_terms: bool,
    /// In lower-case ASCII, without `*.` or a final dot. A domain includes all names below it.
    pub domains: Vec<String>,
    pub email: Option<String>,
    pub directory: Option<String>,
    pub directory_ca: Option<String>,
    pub external_account_secret_name: Option<String>,
    pub dns: Option<AcmeDnsSpec>,
    pub resolvers: Vec<String>,
    pub wildcard: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AcmeDnsSpec {
    pub provider: DnsProviderName,
    pub secret_name: String,
    pub server: Option<String>,
    pub key_name: Option<String>,
    pub key_algorithm: Option<String>,
    pub url: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DnsProviderName {
    Cloudflare,
    DuckDns,
    Rfc2136,
    /// A provider of a later version must not make the other settings unreadable after a rollback.
    #[default]
    #[serde(other)]
    Unknown,
}

impl CertificatesSpec {
    /// True if public certificates or the home CA are turned on.
    pub fn is_enabled(&self) -> bool {
        self.has_home_ca() || self.acme.as_ref().is_some_and(|acme| acme.enabled)
    }

    pub fn has_home_ca(&self) -> bool {
        self.home_ca == Some(true)
    }
}

impl AcmeSpec {
    pub fn directory_url(&self) -> &str {
        self.directory.as_deref().unwrap_or(LETS_ENCRYPT_DIRECTORY)
    }
}
