//! Reads `auth-tls-secret` and its options.

use ingress_server::auth::client_certificates::{CertificateRequirement, ClientCertificateOptions};
use ingress_server::routing::request_matcher::compile_regex;

use super::AnnotationError;
use super::values::{parse_bool, parse_header_value};

#[derive(Debug, Default)]
pub(crate) struct ClientCertificateAnnotations {
    /// The name of the Secret with the CAs, in the namespace of the Ingress.
    pub secret: String,
    /// How many intermediate CAs a client can send.
    pub depth: Option<usize>,
    pub options: ClientCertificateOptions,
}

impl ClientCertificateAnnotations {
    pub(super) fn read(&mut self, name: &str, value: &str, namespace: &str) -> Result<(), AnnotationError> {
        let invalid = |expected: &str| AnnotationError::InvalidAccessRule(expected.to_owned());
        let options = &mut self.options;
        match name {
            _ if value.is_empty() => {}
            "auth-tls-secret" => {
                let (secret_namespace, secret) = value.split_once('/').unwrap_or((namespace, value));
                // Another namespace's Secret could belong to someone else.
                if secret_namespace != namespace || secret.is_empty() {
                    return Err(invalid("a Secret in the namespace of the Ingress (copy its ca.crt there)"));
                }
                secret.clone_into(&mut self.secret);
            }
            "auth-tls-verify-client" => {
                options.requirement = match value {
                    "on" => CertificateRequirement::Required,
                    "optional" => CertificateRequirement::Optional,
                    "optional_no_ca" => CertificateRequirement::Unchecked,
                    _ => {
                        return Err(AnnotationError::invalid(
                            "on, off, optional or optional_no_ca (on applies)",
                        ));
                    }
                };
            }
            "auth-tls-verify-depth" => self.depth = Some(value.parse().map_err(|_| invalid("a number"))?),
            "auth-tls-match-cn" => {
                let pattern =
                    compile_regex(value).map_err(|_| invalid("an expression such as CN=(alice|bob)"))?;
                options.subject_pattern = Some(pattern);
            }
            "auth-tls-error-page" => {
                options.error_page = Some(parse_header_value(value).map(|_| value.to_owned())?)
            }
            "auth-tls-pass-certificate-to-upstream" => options.passes_certificate = parse_bool(value)?,
            _ => return Err(AnnotationError::Unsupported),
        }
        Ok(())
    }
}
