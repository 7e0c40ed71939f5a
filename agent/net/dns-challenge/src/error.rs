//! The failures of lookups and providers.

pub(crate) type Result<T> = std::result::Result<T, DnsChallengeError>;

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct DnsChallengeError {
    pub kind: DnsFailureKind,
    /// Contains neither credentials nor text of a server, so it can be shown without sign-in.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsFailureKind {
    /// A setting or the content of the Secret has the wrong form.
    InvalidSettings,
    /// The provider does not know the token or key.
    CredentialRejected,
    /// The token or key may not change the record.
    PermissionDenied,
    ZoneNotFound,
    /// The clocks of this node and of the name server differ by more than TSIG allows.
    ClockSkew,
    RateLimited,
    /// The provider is unreachable, or has returned an error that no other kind describes.
    ProviderUnavailable,
    /// The domain's name servers fail, or its records are unusable.
    LookupFailed,
    /// No resolver has tried to look up the name.
    ResolverUnreachable,
    /// The provider has accepted the record, but an authoritative server does not return it.
    NotServed,
}

impl DnsFailureKind {
    pub(crate) fn error(self, message: impl Into<String>) -> DnsChallengeError {
        DnsChallengeError { kind: self, message: message.into() }
    }
}
