//! Reads files from Debian archives: `http://`, `https://` and `file://`.

use anyhow::{Context, Result, bail};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

/// Time-out for a response and for each read. A whole download has none, because it can take much longer.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Downloads files from Debian archives. Clones share their connections.
#[derive(Clone, Debug)]
pub struct ArchiveClient {
    agent: ureq::Agent,
}

impl Default for ArchiveClient {
    fn default() -> Self {
        let config = ureq::Agent::config_builder()
            .user_agent(concat!("bramble-image-builder/", env!("CARGO_PKG_VERSION")))
            .timeout_connect(Some(Duration::from_secs(20)))
            .timeout_recv_response(Some(READ_TIMEOUT))
            .timeout_per_read(Some(READ_TIMEOUT));
        Self { agent: config.build().into() }
    }
}

impl ArchiveClient {
    pub fn open(&self, url: &str) -> Result<Box<dyn Read + Send>> {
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
        let mut bytes = Vec::new();
        self.open(url)?.take(limit + 1).read_to_end(&mut bytes).with_context(|| url.to_owned())?;
        if bytes.len() as u64 > limit {
            bail!("{url}: larger than {limit} bytes");
        }
        Ok(bytes)
    }
}

/// Checks whether an archive does not have the file. Debian's archives delete old versions of packages.
pub fn is_not_found(error: &anyhow::Error) -> bool {
    let not_found = |e: &std::io::Error| e.kind() == std::io::ErrorKind::NotFound;
    matches!(error.downcast_ref::<ureq::Error>(), Some(ureq::Error::StatusCode(404 | 410)))
        || error.downcast_ref::<std::io::Error>().is_some_and(not_found)
}
