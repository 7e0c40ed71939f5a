//! Reads files from Debian archives: `http://`, `https://` and `file://`.

use anyhow::{Context, Result, bail};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::time::Duration;
use ureq::tls::TlsConfig;

/// Time-out for a response and for each read. A whole download has none, because it can take much longer.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const DOWNLOAD_ATTEMPTS: u32 = 5;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 2000 });

/// Downloads files from Debian archives. Clones share their connections.
#[derive(Clone, Debug)]
pub struct ArchiveClient {
    agent: ureq::Agent,
}

impl Default for ArchiveClient {
    fn default() -> Self {
        let crypto = tls_trust::crypto_provider();
        let config = ureq::Agent::config_builder()
            .user_agent(concat!("bramble-image-builder/", env!("CARGO_PKG_VERSION")))
            .tls_config(TlsConfig::builder().unversioned_rustls_crypto_provider(crypto).build())
            .timeout_connect(Some(Duration::from_secs(20)))
            .timeout_recv_response(Some(READ_TIMEOUT))
            .timeout_per_read(Some(READ_TIMEOUT));
        Self { agent: config.build().into() }
    }
}

impl ArchiveClient {
    /// Passes a file's content to `consume`. After a transient failure, `consume` gets the whole file again.
    pub fn download<T>(
        &self,
        url: &str,
        mut consume: impl FnMut(Box<dyn Read + Send>) -> Result<T>,
    ) -> Result<T> {
        let mut backoff = sys::Backoff::new(FIRST_RETRY_DELAY, READ_TIMEOUT);
        for _ in 1..DOWNLOAD_ATTEMPTS {
            match self.open(url).and_then(&mut consume) {
                Err(error) if is_transient(&error) => {
                    let delay = backoff.next_delay();
                    eprintln!("warning: {error:#}; trying again in {} s", delay.as_secs());
                    std::thread::sleep(delay);
                }
                result => return result,
            }
        }
        self.open(url).and_then(consume)
    }

    fn open(&self, url: &str) -> Result<Box<dyn Read + Send>> {
        if let Some(path) = url.strip_prefix("file://") {
            return Ok(Box::new(File::open(Path::new(path)).with_context(|| url.to_owned())?));
        }
        if !url.starts_with("http://") && !url.starts_with("https://") {
            bail!("{url}: neither http://, https:// nor file://");
        }
        let response = self.agent.get(url).call().with_context(|| url.to_owned())?;
        Ok(Box::new(response.into_body().into_with_config().limit(u64::MAX).reader()))
    }

    /// Reads a whole file. Fails if it is larger than `limit` bytes.
    pub fn read_limited(&self, url: &str, limit: u64) -> Result<Vec<u8>> {
        let bytes = self.download(url, |body| {
            let mut bytes = Vec::new();
            body.take(limit + 1).read_to_end(&mut bytes).with_context(|| url.to_owned())?;
            Ok(bytes)
        })?;
        if bytes.len() as u64 > limit {
            bail!("{url}: larger than {limit} bytes");
        }
        Ok(bytes)
    }
}

/// Checks whether the network or the server failed. Another attempt cannot fix a wrong hash or a full disk.
fn is_transient(error: &anyhow::Error) -> bool {
    let io_error = error.downcast_ref::<io::Error>();
    // The reader of a response wraps a timeout in an I/O error.
    let wrapped_error = io_error.and_then(|error| error.get_ref()?.downcast_ref::<ureq::Error>());
    match error.downcast_ref::<ureq::Error>().or(wrapped_error) {
        Some(ureq::Error::StatusCode(status)) => matches!(*status, 408 | 429 | 500..),
        Some(_) => true,
        None => matches!(
            io_error.map(io::Error::kind),
            Some(
                ErrorKind::UnexpectedEof
                    | ErrorKind::ConnectionReset
                    | ErrorKind::ConnectionAborted
                    | ErrorKind::TimedOut
            )
        ),
    }
}

/// Checks whether an archive does not have the file. Debian's archives delete old versions of packages.
pub fn is_not_found(error: &anyhow::Error) -> bool {
    let not_found = |e: &io::Error| e.kind() == ErrorKind::NotFound;
    matches!(error.downcast_ref::<ureq::Error>(), Some(ureq::Error::StatusCode(404 | 410)))
        || error.downcast_ref::<io::Error>().is_some_and(not_found)
}
