//! Deletes files on an S3 or REST server where restic cannot: on a full target, and if a snapshot cannot be decrypted.

use std::error::Error;
use std::time::{Duration, SystemTime};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use reqwest::{Client, StatusCode, Url};
use rusty_s3::Method;
use tls_trust::{AcceptAnyServerCertificate, TrustedCertificates, client_config_builder};

use crate::error::{AutoBackupError, Result};
use crate::repository::process::ResticSession;
use crate::rules::failure::FailureCause;
use crate::rules::recovery_key::{RecoveryKey, S3_VARIABLES};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// S3 servers accept the same difference between clocks for the requests of restic.
const SIGNATURE_LIFETIME_SECONDS: u64 = 900;
const DEFAULT_REGION: &str = "us-east-1";
const ENCODED_IN_S3_PATHS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

type RequestError = Box<dyn Error + Send + Sync>;

impl ResticSession {
    /// An SFTP server has no HTTP.
    pub(super) fn can_delete_files(&self) -> bool {
        self.backend() != "sftp"
    }

    pub(super) fn pack_path(&self, id: &str) -> String {
        if self.backend() == "s3" { format!("data/{id:.2}/{id}") } else { format!("data/{id}") }
    }

    /// The paths are relative to the repository.
    pub(super) fn delete_files(&self, paths: impl ExactSizeIterator<Item = String>) -> Result<()> {
        if paths.len() == 0 {
            return Ok(());
        }
        let key = &self.config.key;
        let unreachable = |error: RequestError| {
            FailureCause::TargetUnreachable
                .with_detail(key.hide_credentials(&sys::format_error_chain(&*error)))
        };
        let delete = async {
            let server = RepositoryServer::connect(key, self.relay_socket()).await.map_err(unreachable)?;
            for path in paths {
                let status = server.delete(&path).await.map_err(unreachable)?;
                let cause = match status {
                    _ if status.is_success() => continue,
                    StatusCode::FORBIDDEN if self.relay_socket().is_none() => FailureCause::DeletionRefused,
                    _ => FailureCause::TargetUnreachable,
                };
                return Err(cause.with_detail(format!("cannot delete {path}: {status}")).into());
            }
            Ok(())
        };
        let result =
            tokio::runtime::Handle::current().block_on(self.config.cancellation.run_until_cancelled(delete));
        result.unwrap_or(Err(AutoBackupError::Interrupted))
    }
}

struct RepositoryServer<'a> {
    key: &'a RecoveryKey,
    client: Client,
    root: Url,
    /// `None` for a REST server.
    s3_region: Option<String>,
}

impl<'a> RepositoryServer<'a> {
    async fn connect(key: &'a RecoveryKey, socket: Option<&str>) -> std::result::Result<Self, RequestError> {
        let (backend, address) = key.repository().split_once(':').unwrap_or_default();
        let tls = match key.ca_certificates()? {
            // These requests use no TLS, and the node may have no certificates.
            _ if socket.is_some() || address.starts_with("http://") => {
                client_config_builder(AcceptAnyServerCertificate::default())
            }
            certificates if certificates.is_empty() => {
                client_config_builder(TrustedCertificates::from_system()?)
            }
            certificates => client_config_builder(TrustedCertificates::new(certificates)?),
        };
        let builder = Client::builder()
            .tls_backend_preconfigured(tls.with_no_client_auth())
            .redirect(reqwest::redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT);
        let (builder, root) = match socket {
            Some(socket) => (builder.unix_socket(socket), "http://localhost".to_owned()),
            None if address.contains("://") => (builder, address.to_owned()),
            None => (builder, format!("https://{}", address.trim_start_matches('/'))),
        };
        let root = format!("{}/", root.trim_end_matches('/')).parse()?;
        let mut server = Self { key, client: builder.build()?, root, s3_region: None };
        if backend == "s3" {
            let region = server.find_region().await?;
            if server.root.host_str() == Some("s3.amazonaws.com") {
                server.root.set_host(Some(&format!("s3.{region}.amazonaws.com")))?;
            }
            server.s3_region = Some(region);
        }
        Ok(server)
    }

    async fn find_region(&self) -> std::result::Result<String, RequestError> {
        let [_, _, variable] = S3_VARIABLES;
        if let Some(region) = self.key.get(variable) {
            return Ok(region.to_owned());
        }
        let bucket = self.root.path().split('/').nth(1).unwrap_or_default();
        let url =
            self.sign(Method::Get, self.root.join(&format!("/{bucket}/"))?, Some("location"), DEFAULT_REGION);
        let response = self.client.get(url).send().await.map_err(reqwest::Error::without_url)?;
        let text = response.text().await.map_err(reqwest::Error::without_url)?;
        Ok(parse_region(&text).unwrap_or(DEFAULT_REGION).to_owned())
    }

    async fn delete(&self, path: &str) -> std::result::Result<StatusCode, RequestError> {
        let url = self.root.join(path)?;
        let url = match &self.s3_region {
            Some(region) => self.sign(Method::Delete, url, None, region),
            None => url,
        };
        Ok(self.client.delete(url).send().await.map_err(reqwest::Error::without_url)?.status())
    }

    /// The result allows the request without further credentials, so no error may contain it.
    fn sign(&self, method: Method, mut url: Url, subresource: Option<&str>, region: &str) -> Url {
        let [id, secret, _] = S3_VARIABLES.map(|name| self.key.get(name).unwrap_or_default());
        let path =
            percent_encode(&Vec::from_iter(percent_decode_str(url.path())), ENCODED_IN_S3_PATHS).to_string();
        url.set_path(&path);
        let (query, headers) = (subresource.map(|name| (name, "")).into_iter(), std::iter::empty());
        let now = SystemTime::now().try_into().unwrap_or_default();
        rusty_s3::signing::sign(
            &now,
            method,
            url,
            id,
            secret,
            None,
            region,
            SIGNATURE_LIFETIME_SECONDS,
            query,
            headers,
        )
    }
}

/// A server names the bucket's region in its answer, or in its error about a signature for another region.
fn parse_region(xml: &str) -> Option<&str> {
    let (before, _) =
        ["</LocationConstraint>", "</Region>"].into_iter().find_map(|end| xml.split_once(end))?;
    before.rsplit('>').next().filter(|region| !region.is_empty())
}
