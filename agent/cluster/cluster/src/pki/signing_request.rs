//! Certificates for the `CertificateSigningRequest` objects of users. They keep the subject of the request
//! unchanged.
//!
//! `rcgen` supports only one value of each kind in a subject, so it would lose all groups but one. Therefore
//! it signs a certificate with a placeholder, which is then replaced before the certificate is signed again.

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    CustomExtension, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SigningKey, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::prelude::{FromDer, ParsedExtension};
use x509_parser::x509::X509Name;

use super::{CertificateAuthority, PkiError, leaf_certificate_params};

/// Whether a certificate authenticates a client or a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificatePurpose {
    Client,
    Server,
}

/// A certificate signing request with the subject that its author chose. The default value has no key, and
/// cannot be signed.
#[derive(Default)]
pub struct SigningRequest {
    /// The common name of the subject.
    pub user: String,
    /// The organizations of the subject.
    pub groups: Vec<String>,
    /// How many DNS names, IP addresses and other subjectAltNames it has.
    pub subject_alt_name_count: usize,
    encoded: Option<EncodedSigningRequest>,
}

/// The parts of a signing request that are copied into the certificate, in DER.
struct EncodedSigningRequest {
    subject: Vec<u8>,
    subject_alt_names: Option<Vec<u8>>,
    key: SubjectPublicKeyInfo,
}

impl SigningRequest {
    /// Parses a request in PEM and verifies its signature.
    pub fn parse_pem(request: &str) -> Result<Self, PkiError> {
        let der = CertificateSigningRequestDer::from_pem_slice(request.as_bytes())?;
        let (_, csr) =
            X509CertificationRequest::from_der(&der).map_err(|_| PkiError::InvalidSigningRequest)?;
        csr.verify_signature().map_err(|_| PkiError::InvalidSigningRequest)?;
        let info = &csr.certification_request_info;
        let extensions = info.iter_attributes().find_map(|attribute| match attribute.parsed_attribute() {
            ParsedCriAttribute::ExtensionRequest(extension_request) => Some(&extension_request.extensions),
            _ => None,
        });
        let names =
            extensions.into_iter().flatten().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    Some((names.general_names.len(), extension.value))
                }
                _ => None,
            });
        let user_and_groups = |name: &X509Name<'_>| -> (Option<String>, Vec<String>) {
            let user = name.iter_common_name().find_map(|name| name.as_str().map(str::to_owned).ok());
            let groups = name.iter_organization().filter_map(|name| name.as_str().map(str::to_owned).ok());
            (user, groups.collect())
        };
        let (user, groups) = user_and_groups(&info.subject);
        let encoded = EncodedSigningRequest {
            subject: info.subject.as_raw().to_vec(),
            subject_alt_names: names.map(|(_, names)| names.to_vec()),
            key: SubjectPublicKeyInfo::from_der(info.subject_pki.raw)?,
        };
        let names = names.map_or(0, |(count, _)| count);
        Ok(Self {
            user: user.unwrap_or_default(),
            groups,
            subject_alt_name_count: names,
            encoded: Some(encoded),
        })
    }
}

impl CertificateAuthority {
    /// Signs a certificate with the subject and the subjectAltNames of the request. `usages` are named as in
    /// a `CertificateSigningRequest`.
    pub fn sign_requested_certificate(
        &self,
        signing_request: SigningRequest,
        purpose: CertificatePurpose,
        usages: &[&str],
        validity_seconds: i64,
    ) -> Result<String, PkiError> {
        let Some(encoded) = signing_request.encoded else { return Err(PkiError::InvalidSigningRequest) };
        let has_subject = encoded.subject != EMPTY_SUBJECT_DER;
        if !has_subject && signing_request.subject_alt_name_count == 0 {
            return Err(PkiError::MissingSubject);
        }
        let mut certificate_params = leaf_certificate_params(PLACEHOLDER_SUBJECT, &[]);
        if let Some(names) = encoded.subject_alt_names {
            let mut extension = CustomExtension::from_oid_content(SUBJECT_ALT_NAME_OID, names);
            extension.set_criticality(!has_subject);
            certificate_params.custom_extensions = vec![extension];
        }
        let key_usages = [
            ("digital signature", KeyUsagePurpose::DigitalSignature),
            ("key encipherment", KeyUsagePurpose::KeyEncipherment),
        ];
        let requested_usage = |(name, usage)| usages.contains(&name).then_some(usage);
        certificate_params.key_usages = key_usages.into_iter().filter_map(requested_usage).collect();
        certificate_params.extended_key_usages = vec![match purpose {
            CertificatePurpose::Client => ExtendedKeyUsagePurpose::ClientAuth,
            CertificatePurpose::Server => ExtendedKeyUsagePurpose::ServerAuth,
        }];
        let now = std::time::SystemTime::now();
        // The clock of the machine that verifies the certificate may be slow.
        certificate_params.not_before = (now - std::time::Duration::from_secs(300)).into();
        certificate_params.not_after =
            (now + std::time::Duration::from_secs(u64::try_from(validity_seconds).unwrap_or(0))).into();
        let certificate = certificate_params.signed_by(&encoded.key, &self.issuer)?;
        let der = replace_certificate_subject(certificate.der(), &encoded.subject, self.issuer.key())?;
        let lines = EncodeConfig::new().set_line_ending(LineEnding::LF);
        Ok(pem::encode_config(&Pem::new("CERTIFICATE", der), lines))
    }
}

/// A placeholder, until [`replace_certificate_subject`] writes the real subject.
const PLACEHOLDER_SUBJECT: &str = "subject";
/// A subject without any parts in DER: an empty sequence.
const EMPTY_SUBJECT_DER: [u8; 2] = [0x30, 0];
const SUBJECT_ALT_NAME_OID: &[u64] = &[2, 5, 29, 17];
/// The subject follows the version, serial number, signature algorithm, issuer and validity (RFC 5280, section 4.1).
const SUBJECT_FIELD_INDEX: usize = 5;

/// Replaces the subject of a certificate (DER, version 3) and signs it again.
fn replace_certificate_subject(
    certificate: &[u8],
    subject: &[u8],
    ca_key: &KeyPair,
) -> Result<Vec<u8>, PkiError> {
    let (mut fields, algorithm) = yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|parts| {
            let fields = parts.next().collect_sequence_of(|field| field.read_der())?;
            let algorithm = parts.next().read_der()?;
            let _old_signature = parts.next().read_der()?;
            Ok((fields, algorithm))
        })
    })
    .map_err(|_| PkiError::InvalidCertificate)?;
    *fields.get_mut(SUBJECT_FIELD_INDEX).ok_or(PkiError::InvalidCertificate)? = subject.to_vec();
    let signed_part = yasna::construct_der(|writer| {
        writer.write_sequence(|sequence| fields.iter().for_each(|field| sequence.next().write_der(field)));
    });
    let signature = ca_key.sign(&signed_part)?;
    Ok(yasna::construct_der(|writer| {
        writer.write_sequence(|parts| {
            parts.next().write_der(&signed_part);
            parts.next().write_der(&algorithm);
            parts.next().write_bitvec_bytes(&signature, 8 * signature.len());
        });
    }))
}
