//! The HTTP client for the CA, and the requests that are no part of an order.

use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use certificate_rules::CertificateFailureCause as Cause;
use certificate_rules::{CertificateFailure, RenewalWindow, UnixSeconds};
use cluster_settings::{AcmeSpec, EXTERNAL_ACCOUNT_ID_ENTRY, EXTERNAL_ACCOUNT_KEY_ENTRY};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use instant_acme::{
    Account, BodyWrapper, BytesResponse, CertificateIdentifier, Error, ExternalAccountKey, HttpClient,
    NewAccount,
};
use jiff::fmt::rfc2822::DateTimeParser;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tls_trust::{TrustedCertificates, client_config_builder};

use super::causes::{AcmeRequestKind, classify_request_error};
use crate::new_failure;
use crate::secrets::{EditedSecret, describe_write_error, system_secret_name};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A CA may sign the certificate before it answers the request that finalizes an order.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// The largest responses are chains of about 6 kB, and orders with 100 hosts.
const MAX_RESPONSE_BYTES: usize = 128 * 1024;
/// The longest limit of Let's Encrypt lasts a week.
const MAX_RETRY_AFTER_SECONDS: i64 = 7 * 86_400;
const USER_AGENT: &str = concat!("bramble/", env!("CARGO_PKG_VERSION"), " instant-acme");

/// Repeats a request whose nonce the CA rejects, because instant-acme stops after three nonces. Also repeats a request for
/// 31 seconds while the CA does not see its own last write.
macro_rules! repeat_request {
    ($request:expr) => {{
        let (mut remaining_nonce_rounds, mut delay_seconds) = (8, 1);
        loop {
            match $request.await {
                Err(error) if remaining_nonce_rounds > 0 && super::causes::is_rejected_nonce(&error) => {
                    remaining_nonce_rounds -= 1
                }
                Err(error) if delay_seconds <= 16 && super::causes::may_be_replica_lag(&error) => {
                    tokio::time::sleep(std::time::Duration::from_secs(delay_seconds)).await;
                    delay_seconds *= 2;
                }
                result => break result,
            }
        }
    }};
}
pub(super) use repeat_request;

/// The parts of a response that instant-acme does not pass on.
#[derive(Clone, Copy, Default)]
struct CaResponseHead {
    /// `None` if no complete response has arrived.
    status: Option<StatusCode>,
    date: Option<UnixSeconds>,
    retry_after_seconds: Option<i64>,
}

impl CaResponseHead {
    fn new(status: StatusCode, headers: &HeaderMap) -> Self {
        let text = |name| headers.get::<header::HeaderName>(name)?.to_str().ok();
        let parse_date = |text: &str| Some(DateTimeParser::new().parse_timestamp(text).ok()?.as_second());
        let date = text(header::DATE).and_then(parse_date);
        let delay = text(header::RETRY_AFTER).and_then(|text| {
            text.parse::<i64>().ok().or_else(|| Some(parse_date(text)? - date.unwrap_or_else(sys::unix_now)))
        });
        Self {
            status: Some(status),
            date,
            retry_after_seconds: delay.map(|delay| delay.clamp(0, MAX_RETRY_AFTER_SECONDS)),
        }
    }
}

#[derive(Clone)]
struct CaTransport {
    http: reqwest::Client,
    last_response: Arc<Mutex<CaResponseHead>>,
}

impl CaTransport {
    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>, Error> {
        *self.last_response.lock() = CaResponseHead::default();
        let (mut head, body) = request.into_parts();
        if head.uri.scheme_str() != Some("https") {
            return Err(Error::Other("the CA has named a URL without HTTPS".into()));
        }
        head.headers.remove(header::USER_AGENT);
        let Ok(body) = body.collect().await;
        let request =
            self.http.request(head.method, head.uri.to_string()).headers(head.headers).body(body.to_bytes());
        let to_error = |error: reqwest::Error| Error::Other(error.into());
        let (mut received, mut body) = (request.send().await.map_err(to_error)?, Vec::new());
        while let Some(chunk) = received.chunk().await.map_err(to_error)? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(Error::Other("the response is too large".into()));
            }
            body.extend_from_slice(&chunk);
        }
        let head = CaResponseHead::new(received.status(), received.headers());
        *self.last_response.lock() = head;
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = received.status();
        *response.headers_mut() = std::mem::take(received.headers_mut());
        // instant-acme panics on a huge value, and refuses renewal information without a value.
        response.headers_mut().insert(header::RETRY_AFTER, head.retry_after_seconds.unwrap_or(0).into());
        Ok(response)
    }
}

impl HttpClient for CaTransport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let transport = self.clone();
        Box::pin(async move {
            let (parts, body) = transport.send(request).await?.into_parts();
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

/// Connects on first use.
pub(super) struct CaConnection<'a> {
    pub api: &'a ApiClient,
    pub spec: &'a AcmeSpec,
    http: Option<reqwest::Client>,
    last_response: Arc<Mutex<CaResponseHead>>,
}

impl<'a> CaConnection<'a> {
    pub fn new(api: &'a ApiClient, spec: &'a AcmeSpec) -> Self {
        Self { api, spec, http: None, last_response: Arc::default() }
    }

    /// Frees the connections and the system's root certificates.
    pub fn close(&mut self) {
        self.http = None;
    }

    pub async fn http_client(&mut self) -> Result<reqwest::Client, CertificateFailure> {
        if let Some(http) = &self.http {
            return Ok(http.clone());
        }
        let private_root = self.spec.directory_ca.clone();
        let roots = sys::run_blocking(move || match private_root {
            Some(pem) => TrustedCertificates::new(
                CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect(),
            )
            .map(TrustedCertificates::with_system_certificates),
            None => TrustedCertificates::from_system(),
        });
        let roots = roots.await.map_err(|error| new_failure(Cause::CaNotTrusted, &error.to_string()))?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(client_config_builder(roots).with_no_client_auth())
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(USER_AGENT)
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(|error| new_failure(Cause::CaUnreachable, &sys::format_error_chain(&error)))?;
        Ok(self.http.insert(http).clone())
    }

    async fn transport(&mut self) -> Result<Box<CaTransport>, CertificateFailure> {
        Ok(Box::new(CaTransport {
            http: self.http_client().await?,
            last_response: self.last_response.clone(),
        }))
    }

    /// The `Retry-After` of the last response.
    pub fn retry_after_seconds(&self) -> Option<i64> {
        self.last_response.lock().retry_after_seconds
    }

    /// Describes the error of the last request.
    pub fn describe_error(
        &self,
        error: &Error,
        request: AcmeRequestKind,
        hosts: &[String],
    ) -> CertificateFailure {
        let response = *self.last_response.lock();
        let retry_at = response.retry_after_seconds.map(|delay| sys::unix_now() + delay);
        CertificateFailure { retry_at, ..classify_request_error(error, response.status, request, hosts) }
    }

    /// Returns the time of the CA's clock.
    pub async fn check_directory(&mut self) -> Result<Option<UnixSeconds>, CertificateFailure> {
        let transport = self.transport().await?;
        let check = async {
            let response =
                transport.send(Request::get(self.spec.directory_url()).body(BodyWrapper::default())?).await?;
            let directory: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
            directory
                .get("newOrder")
                .map(drop)
                .ok_or_else(|| Error::Other("the response is no ACME directory".into()))
        };
        check.await.map_err(|error| self.describe_error(&error, AcmeRequestKind::Directory, &[]))?;
        Ok(self.last_response.lock().date)
    }

    /// Returns the account's URL and key as JSON.
    pub async fn create_account(&mut self) -> Result<String, CertificateFailure> {
        let (transport, external_key) = (self.transport().await?, self.read_external_account_key().await?);
        let contact = self.spec.email.as_ref().map(|email| format!("mailto:{email}"));
        let (contact, url) = (contact.as_deref(), self.spec.directory_url());
        let account = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: self.spec.agree_to_terms,
            only_return_existing: false,
        };
        let create = || {
            Account::builder_with_http(transport.clone()).create(
                &account,
                url.to_owned(),
                external_key.as_ref(),
            )
        };
        repeat_request!(create())
            .inspect(|(account, _)| tracing::info!(account = account.id(), "created ACME account"))
            .and_then(|(_, credentials)| Ok(serde_json::to_string(&credentials)?))
            .map_err(|error| self.describe_error(&error, AcmeRequestKind::NewAccount, &[]))
    }

    async fn read_external_account_key(&self) -> Result<Option<ExternalAccountKey>, CertificateFailure> {
        let Some(name) = self.spec.external_account_secret_name.as_deref().map(system_secret_name) else {
            return Ok(None);
        };
        let secret = EditedSecret::read(self.api, &name).await.map_err(describe_write_error)?;
        let id = secret.text(EXTERNAL_ACCOUNT_ID_ENTRY).trim();
        let key = secret
            .text(EXTERNAL_ACCOUNT_KEY_ENTRY)
            .trim()
            .trim_end_matches('=')
            .replace('+', "-")
            .replace('/', "_");
        let key = BASE64_URL_SAFE_NO_PAD.decode(key).unwrap_or_default();
        if id.is_empty() || key.is_empty() {
            let detail = format!(
                "the Secret {name} needs the entries {EXTERNAL_ACCOUNT_ID_ENTRY} and {EXTERNAL_ACCOUNT_KEY_ENTRY} (base64url)"
            );
            return Err(new_failure(Cause::AccountRefused, &detail));
        }
        Ok(Some(ExternalAccountKey::new(id.to_owned(), &key)))
    }

    pub async fn open_account(&mut self, credentials: Option<&str>) -> Result<Account, CertificateFailure> {
        let credentials = serde_json::from_slice(credentials.unwrap_or_default().as_bytes())
            .map_err(|_| new_failure(Cause::AccountUnknown, "the stored account is damaged"))?;
        let account = Account::builder_with_http(self.transport().await?).from_credentials(credentials).await;
        account.map_err(|error| self.describe_error(&error, AcmeRequestKind::Directory, &[]))
    }

    /// Returns `None` if the CA does not support ARI, or does not answer.
    pub async fn fetch_renewal_window(
        &mut self,
        credentials: Option<&str>,
        certificate_id: &str,
    ) -> Option<RenewalWindow> {
        let account = self.open_account(credentials).await.ok()?;
        let window =
            account.renewal_info(&parse_certificate_id(certificate_id)?).await.ok()?.0.suggested_window;
        Some(RenewalWindow { start: window.start.unix_timestamp(), end: window.end.unix_timestamp() })
    }
}

pub(super) fn parse_certificate_id(id: &str) -> Option<CertificateIdentifier<'_>> {
    let (authority, serial) = id.split_once('.')?;
    Some(CertificateIdentifier { authority_key_identifier: authority.into(), serial: serial.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_bounded_and_independent_of_the_own_clock() {
        for (value, expected) in [
            ("120", Some(120)),
            ("Sun, 06 Nov 1994 08:50:37 GMT", Some(60)),
            ("Sat, 05 Nov 1994 08:50:37 GMT", Some(0)),
            ("9223372036854775807", Some(MAX_RETRY_AFTER_SECONDS)),
            ("soon", None),
        ] {
            let headers = [(header::DATE, "Sun, 06 Nov 1994 08:49:37 GMT"), (header::RETRY_AFTER, value)];
            let headers = headers.into_iter().map(|(name, value)| (name, value.parse().unwrap())).collect();
            assert_eq!(
                CaResponseHead::new(StatusCode::OK, &headers).retry_after_seconds,
                expected,
                "{value}"
            );
        }
    }
}
