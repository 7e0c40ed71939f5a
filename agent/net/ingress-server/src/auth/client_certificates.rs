//! Decides by its certificate whether a client may use a route.
//!
//! The handshake only proves that the client has the key. The certificate is verified for each request's route, so
//! another `Host` than the name in the handshake, or a CA that was replaced meanwhile, gains a client nothing.

use std::fmt::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use tls_trust::AcceptAnyServerCertificate;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use crate::auth::client_authority::ClientAuthority;

#[derive(Clone, Debug)]
pub struct ClientCertificatePolicy {
    pub authority: ClientAuthority,
    pub options: ClientCertificateOptions,
}

#[derive(Clone, Debug, Default)]
pub struct ClientCertificateOptions {
    pub requirement: CertificateRequirement,
    /// Has to match the subject of a valid certificate.
    pub subject_pattern: Option<Regex>,
    /// Where clients without a valid certificate are redirected to.
    pub error_page: Option<String>,
    /// Whether the application gets the whole certificate.
    pub passes_certificate: bool,
}

/// The values of `auth-tls-verify-client`, the strictest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CertificateRequirement {
    #[default]
    Required,
    /// Only invalid certificates are refused.
    Optional,
    /// The application decides.
    Unchecked,
}

#[derive(Debug, PartialEq, Eq)]
pub enum CertificateRefusal {
    MissingOrInvalid,
    OtherSubject,
}

/// What the client of a connection sent after it was asked for a certificate.
#[derive(Debug, Default)]
pub struct PresentedCertificates {
    chain: Vec<CertificateDer<'static>>,
    /// The digest of the last authority, and whether it accepts the chain.
    verdict: Mutex<(Vec<u8>, bool)>,
}

impl PresentedCertificates {
    pub fn new(chain: &[CertificateDer<'static>]) -> Self {
        Self { chain: chain.to_vec(), ..Self::default() }
    }

    fn is_accepted_by(&self, authority: &ClientAuthority) -> bool {
        let mut verdict = self.verdict.lock();
        if verdict.0 != authority.digest {
            *verdict = (authority.digest.clone(), authority.accepts(&self.chain, UnixTime::now()));
        }
        verdict.1
    }
}

impl ClientCertificatePolicy {
    /// Returns the headers with which ingress-nginx describes the certificate to the application.
    pub fn check(
        &self,
        client: &PresentedCertificates,
    ) -> Result<Vec<(&'static str, String)>, CertificateRefusal> {
        let (options, leaf) = (&self.options, client.chain.first());
        let is_valid = client.is_accepted_by(&self.authority);
        let result = match (options.requirement, leaf) {
            _ if is_valid => "SUCCESS",
            (CertificateRequirement::Optional | CertificateRequirement::Unchecked, None) => "NONE",
            (CertificateRequirement::Unchecked, Some(_)) => "FAILED:unable to verify the certificate",
            _ => return Err(CertificateRefusal::MissingOrInvalid),
        };
        let parsed = leaf.and_then(|der| parse_x509_certificate(der).ok()).map(|(_, parsed)| parsed);
        let subject = parsed.as_ref().map(|parsed| format_name(parsed.subject()));
        let is_match =
            |pattern: &Regex| is_valid && subject.as_ref().is_some_and(|subject| pattern.is_match(subject));
        if !options.subject_pattern.as_ref().is_none_or(is_match) {
            return Err(CertificateRefusal::OtherSubject);
        }
        let headers = [
            ("ssl-client-verify", Some(result.to_owned())),
            ("ssl-client-subject-dn", subject),
            ("ssl-client-issuer-dn", parsed.map(|parsed| format_name(parsed.issuer()))),
            ("ssl-client-cert", leaf.filter(|_| options.passes_certificate).map(|der| escaped_pem(der))),
        ];
        Ok(headers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
    }
}

/// Formats a name as nginx does (RFC 2253). The crate's own format has another order, and escapes nothing.
fn format_name(name: &X509Name<'_>) -> String {
    let parts = name.iter_rdn().map(|part| part.iter().map(format_attribute).collect::<Vec<_>>().join("+"));
    let mut parts: Vec<String> = parts.collect();
    parts.reverse();
    parts.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let mut text = match oid2abbrev(attribute.attr_type(), oid_registry()) {
        Ok("Email") => "emailAddress=".to_owned(),
        Ok(name) => format!("{name}="),
        Err(_) => format!("{}=", attribute.attr_type()),
    };
    for byte in attribute.as_slice() {
        let _ = match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => write!(text, "\\{}", char::from(*byte)),
            b' '..=b'~' => write!(text, "{}", char::from(*byte)),
            _ => write!(text, "\\{byte:02X}"),
        };
    }
    text
}

fn escaped_pem(certificate: &[u8]) -> String {
    // 48 bytes fill one line.
    let lines: Vec<String> = certificate.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
    utf8_percent_encode(&pem, &const { NON_ALPHANUMERIC.remove(b'-') }).to_string()
}

/// Asks a client for a certificate of these CAs, and accepts any or none.
#[derive(Debug)]
pub struct CertificateRequest {
    authorities: Vec<DistinguishedName>,
    /// Clients sign the handshake as servers do, and this verifier also reads certificates of version 1.
    signatures: AcceptAnyServerCertificate,
}

impl CertificateRequest {
    pub fn new(authorities: Vec<DistinguishedName>) -> Self {
        Self { authorities, signatures: AcceptAnyServerCertificate::default() }
    }
}

impl ClientCertVerifier for CertificateRequest {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.authorities
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}
