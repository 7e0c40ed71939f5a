//! Why a site has no certificate, or why its certificate is not renewed.

use serde::{Deserialize, Serialize};

use crate::certificate::UnixSeconds;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CertificateFailure {
    pub cause: CertificateFailureCause,
    /// The hosts that failed, spelt as in the order. Empty if the failure is not about particular hosts.
    pub hosts: Vec<String>,
    /// The words of the CA or the DNS provider. They must not be shown without a sign-in, or be sent away.
    pub detail: String,
    /// The issuer passes the CA's `Retry-After` here. In the published list, this is the time of the next attempt.
    pub retry_at: Option<UnixSeconds>,
}

impl From<CertificateFailureCause> for CertificateFailure {
    fn from(cause: CertificateFailureCause) -> Self {
        Self { cause, ..Self::default() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CertificateFailureCause {
    InvalidHost,
    DomainNotAllowed,
    WildcardNeedsDns,
    ForeignSecret,
    SecretNotWritten,
    WrongClock,
    /// Includes the CA's internal errors.
    CaUnreachable,
    CaNotTrusted,
    AccountRefused,
    /// The CA has deleted or deactivated the account. A new account is created.
    AccountUnknown,
    /// The CA refused the order's `replaces`, as it does after the restore of a backup.
    AlreadyReplaced,
    RateLimited,
    /// One of Bramble's own limits, which are below the limits of Let's Encrypt.
    BudgetExhausted,
    Port80Unreachable,
    NamePointsElsewhere,
    NameNotFound,
    DnsLookupFails,
    ResolverUnreachable,
    AnswerNotServed,
    InvalidCertificate,
    CaaForbids,
    HostRejected,
    DnsTokenMissing,
    DnsTokenRefused,
    DnsZoneNotFound,
    DnsProviderUnreachable,
    DnsRecordNotVisible,
    InvalidHomeCa,
    /// Also stands for the causes that only a newer agent knows.
    #[default]
    #[serde(other)]
    OrderFailed,
}

impl CertificateFailureCause {
    /// A clause in the agent's own words, which may be shown without a sign-in.
    pub fn description(self) -> &'static str {
        match self {
            Self::InvalidHost => "a certificate cannot contain this host name",
            Self::DomainNotAllowed => "the host is outside the domains for which certificates may be ordered",
            Self::WildcardNeedsDns => "a wildcard needs a DNS provider",
            Self::ForeignSecret => "the Secret exists, and Bramble has not created it",
            Self::SecretNotWritten => "the Secret cannot be written",
            Self::WrongClock => "the leader's clock is wrong",
            Self::CaUnreachable => "the CA does not answer",
            Self::CaNotTrusted => "the leader's root certificates do not verify the CA's server",
            Self::AccountRefused => "the CA refuses the account",
            Self::AccountUnknown => "the CA no longer knows the account",
            Self::AlreadyReplaced => "the CA has already renewed this certificate",
            Self::RateLimited => "a rate limit of the CA is reached",
            Self::BudgetExhausted => "the order waits because too many certificates were ordered recently",
            Self::Port80Unreachable => "the CA cannot connect to port 80",
            Self::NamePointsElsewhere => "another server or a proxy answers instead of the cluster",
            Self::NameNotFound => "the CA finds no public address for the name",
            Self::DnsLookupFails => "the domain's name servers fail to answer",
            Self::ResolverUnreachable => {
                "the resolvers for the DNS challenge are unreachable or refuse the leader"
            }
            Self::AnswerNotServed => "the cluster's nodes do not serve the answer to the challenge",
            Self::InvalidCertificate => "the CA sent an unusable certificate",
            Self::CaaForbids => "a CAA record of the domain forbids this CA",
            Self::HostRejected => "the CA does not issue certificates for this name",
            Self::DnsTokenMissing => "the Secret with the DNS provider's token is missing or incomplete",
            Self::DnsTokenRefused => "the DNS provider's token is wrong or lacks a permission",
            Self::DnsZoneNotFound => "the DNS provider has no zone for the name",
            Self::DnsProviderUnreachable => "the DNS provider does not answer",
            Self::DnsRecordNotVisible => "the domain's name servers do not have the challenge's record",
            Self::InvalidHomeCa => "the home CA cannot sign",
            Self::OrderFailed => "the order failed",
        }
    }
}
