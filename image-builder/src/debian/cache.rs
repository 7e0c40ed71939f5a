//! The directory of downloaded `.deb` files. Each file is verified against the lock before it is used. A
//! wrong one is reported and not replaced, because that would hide damage or an attack.

use crate::debian::archive_client::{ArchiveClient, is_not_found};
use crate::debian::lock::LockedDeb;
use crate::host::hash;
use anyhow::{Context, Result, bail};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Number of simultaneous downloads: enough for a home connection, and not too many for a mirror.
const PARALLEL_DOWNLOADS: usize = 4;

/// A directory of downloaded packages.
#[derive(Debug)]
pub struct PackageCache {
    directory: PathBuf,
}

impl PackageCache {
    /// Opens the directory, and creates it if it does not exist.
    pub fn open(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory).with_context(|| format!("cache {}", directory.display()))?;
        Ok(Self { directory: directory.to_owned() })
    }

    /// Reads a package and verifies its size and hash.
    pub fn read(&self, deb: &LockedDeb) -> Result<Vec<u8>> {
        let path = self.directory.join(deb.file_name());
        let bytes =
            fs::read(&path).with_context(|| format!("{}: run `image-builder fetch`", path.display()))?;
        verify_package(deb, &path.display().to_string(), &hash::sha256_hex(&bytes), bytes.len() as u64)?;
        Ok(bytes)
    }

    /// Returns the packages that have no file in the cache. Existing files are verified when they are read.
    pub fn missing_packages<'a>(&self, debs: &[&'a LockedDeb]) -> Vec<&'a LockedDeb> {
        debs.iter().filter(|deb| !self.directory.join(deb.file_name()).exists()).copied().collect()
    }

    /// Downloads the missing packages.
    pub fn download_missing(
        &self,
        client: &ArchiveClient,
        debs: &[&LockedDeb],
        fallback: &DownloadFallback<'_>,
        progress: &MultiProgress,
    ) -> Result<DownloadSummary> {
        let missing = self.missing_packages(debs);
        let total = missing.iter().map(|d| d.size).sum();
        let bar = progress.add(ProgressBar::new(total));
        bar.set_style(progress_style("{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta} {msg}"));
        let queue = Mutex::new(missing.iter());
        let failure = Mutex::new(None);
        let from_fallback = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..PARALLEL_DOWNLOADS.min(missing.len()) {
                scope.spawn(|| {
                    while let Some(deb) = next_package(&queue, &failure) {
                        bar.set_message(deb.name.clone());
                        match self.download_package(client, deb, fallback, &bar) {
                            Ok(true) => drop(from_fallback.fetch_add(1, Ordering::Relaxed)),
                            Ok(false) => {}
                            Err(error) => {
                                failure.lock().get_or_insert(error);
                            }
                        }
                    }
                });
            }
        });
        bar.finish_and_clear();
        match failure.into_inner() {
            Some(error) => Err(error),
            None => Ok(DownloadSummary { count: missing.len(), from_fallback: from_fallback.into_inner() }),
        }
    }

    /// Downloads a package. Returns true if it came from the fallback, because its archive has deleted it.
    fn download_package(
        &self,
        client: &ArchiveClient,
        deb: &LockedDeb,
        fallback: &DownloadFallback<'_>,
        bar: &ProgressBar,
    ) -> Result<bool> {
        let url = format!("{}/{}", deb.uri, deb.path);
        let download = |url: &str| client.download(url, |body| self.store_verified(deb, url, body, bar));
        let Err(error) = download(&url) else { return Ok(false) };
        let package_name = || format!("{} {}", deb.name, deb.version);
        if !is_not_found(&error) {
            return Err(error.context(package_name()));
        }
        let deletion_message =
            || format!("{}: its archive has deleted this version; {}", package_name(), fallback.advice);
        let Some(url) = (fallback.alternative_url)(deb) else {
            return Err(error.context(deletion_message()));
        };
        download(&url).with_context(deletion_message).map(|()| true)
    }

    /// Stores a download in the cache, if it is the package in the lock.
    fn store_verified(&self, deb: &LockedDeb, url: &str, body: impl Read, bar: &ProgressBar) -> Result<()> {
        let mut temporary_file = tempfile::NamedTempFile::new_in(&self.directory)?;
        // One byte more than expected is enough to detect a wrong size.
        let mut copying_reader = CopyingReader {
            source: body.take(deb.size.saturating_add(1)),
            copy: temporary_file.as_file_mut(),
            bar,
        };
        let result = hash::hash_reader(&mut copying_reader);
        if result.is_err() {
            // The next attempt downloads these bytes again.
            bar.inc_length(temporary_file.as_file().metadata()?.len());
        }
        let (sha256, size) = result.with_context(|| url.to_owned())?;
        verify_package(deb, url, &sha256, size)?;
        temporary_file.as_file().sync_all()?;
        temporary_file.persist(self.directory.join(deb.file_name()))?;
        Ok(())
    }
}

/// What to do if an archive has deleted a package.
pub struct DownloadFallback<'a> {
    /// Returns another address of the package, if there is one.
    pub alternative_url: &'a (dyn Fn(&LockedDeb) -> Option<String> + Sync),
    /// Added to the error if the package is not available anywhere.
    pub advice: &'a str,
}

/// The result of `PackageCache::download_missing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DownloadSummary {
    /// Number of downloaded packages.
    pub count: usize,
    /// How many of them came from the fallback, because their archive had deleted them.
    pub from_fallback: usize,
}

fn next_package<'a>(
    queue: &Mutex<std::slice::Iter<'a, &'a LockedDeb>>,
    failure: &Mutex<Option<anyhow::Error>>,
) -> Option<&'a LockedDeb> {
    if failure.lock().is_some() {
        return None;
    }
    queue.lock().next().copied()
}

fn verify_package(deb: &LockedDeb, location: &str, sha256: &str, size: u64) -> Result<()> {
    if size != deb.size || sha256 != deb.sha256 {
        bail!(
            "{location}: is not the package {} {} of the lock: {size} bytes with sha256 {sha256}, but the lock has \
             {} bytes with {}. If the file is only damaged, delete it and run `image-builder fetch`",
            deb.name,
            deb.version,
            deb.size,
            deb.sha256
        );
    }
    Ok(())
}

/// Creates a progress bar's style. An invalid template results in the default style.
pub fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Copies everything that is read to a file, and advances the progress bar.
struct CopyingReader<'a, R> {
    source: R,
    copy: &'a mut File,
    bar: &'a ProgressBar,
}

impl<R: Read> Read for CopyingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.copy.write_all(&buffer[..count])?;
        self.bar.inc(count as u64);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    /// Starts an HTTP server with one file, which runs until the test's process ends. Returns its address.
    fn start_archive_server(path: &'static str, content: &'static [u8]) -> String {
        start_failing_server(path, content, Vec::new())
    }

    /// Starts an archive server that first sends each of `failures` as a raw response.
    fn start_failing_server(
        path: &'static str,
        content: &'static [u8],
        failures: Vec<&'static str>,
    ) -> String {
        let mut failures = failures.into_iter();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
                let request_line = lines.next().unwrap_or_default();
                lines.find(String::is_empty);
                if let Some(response) = failures.next() {
                    let _ = stream.write_all(response.as_bytes());
                    continue;
                }
                let (status, body) = match request_line.split(' ').nth(1) == Some(path) {
                    true => ("200 OK", content),
                    false => ("404 Not Found", &b"nothing here"[..]),
                };
                let head = format!(
                    "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body));
            }
        });
        format!("http://{address}")
    }

    fn locked_test_package(uri: String) -> LockedDeb {
        LockedDeb {
            name: "bash".into(),
            version: "5.2-1".into(),
            arch: "arm64".into(),
            size: 5,
            sha256: hash::sha256_hex(b"a deb"),
            uri,
            path: "pool/bash.deb".into(),
            boards: Default::default(),
        }
    }

    fn download(deb: &LockedDeb, fallback_url: Option<&str>) -> (Result<DownloadSummary>, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let cache = PackageCache::open(dir.path()).unwrap();
        let progress = MultiProgress::with_draw_target(indicatif::ProgressDrawTarget::hidden());
        let alternative_url =
            |d: &LockedDeb| fallback_url.map(|base| format!("{base}/archive/debian/T/{}", d.path));
        let fallback = DownloadFallback {
            alternative_url: &alternative_url,
            advice: "run `image-builder lock rpi-3 --refresh`",
        };
        (cache.download_missing(&ArchiveClient::default(), &[deb], &fallback, &progress), dir)
    }

    #[test]
    fn deleted_package_is_downloaded_from_the_fallback() {
        let pool = start_archive_server("/pool/other.deb", b"");
        let fallback_server = start_archive_server("/archive/debian/T/pool/bash.deb", b"a deb");
        let (summary, dir) = download(&locked_test_package(pool.clone()), Some(&fallback_server));
        assert_eq!(summary.unwrap(), DownloadSummary { count: 1, from_fallback: 1 });
        assert_eq!(fs::read(dir.path().join("bash_5.2-1_arm64.deb")).unwrap(), b"a deb");
        // A download from the fallback is verified, too.
        let tampered_server = start_archive_server("/archive/debian/T/pool/bash.deb", b"a bed");
        let error = format!(
            "{:#}",
            download(&locked_test_package(pool.clone()), Some(&tampered_server)).0.unwrap_err()
        );
        assert!(
            error.contains(&tampered_server) && error.contains("is not the package bash 5.2-1"),
            "{error}"
        );
        // If the fallback does not have the package either, the error names it and has the advice.
        let (result, dir) = download(&locked_test_package(pool.clone()), Some(&pool));
        let error = format!("{:#}", result.unwrap_err());
        assert!(
            error.starts_with(
                "bash 5.2-1: its archive has deleted this version; run `image-builder lock rpi-3"
            ),
            "{error}"
        );
        assert!(error.contains("/archive/debian/T/pool/bash.deb"), "{error}");
        assert!(fs::read_dir(dir.path()).unwrap().next().is_none());
        assert!(
            format!("{:#}", download(&locked_test_package(pool), None).0.unwrap_err()).contains("--refresh")
        );
    }

    #[test]
    fn only_transient_failures_are_retried() {
        let busy = "HTTP/1.1 503 Busy\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        let missing = "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\na d";
        let tampered = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\na bed";
        let start = |failures| start_failing_server("/pool/bash.deb", b"a deb", failures);

        let (summary, dir) = download(&locked_test_package(start(vec![busy, "", truncated, busy])), None);
        assert_eq!(summary.unwrap(), DownloadSummary { count: 1, from_fallback: 0 });
        assert_eq!(fs::read(dir.path().join("bash_5.2-1_arm64.deb")).unwrap(), b"a deb");
        let url = format!("{}/pool/bash.deb", start(vec![truncated]));
        assert_eq!(ArchiveClient::default().read_limited(&url, 100).unwrap(), b"a deb");
        for failures in [vec![busy; 5], vec![missing], vec![tampered]] {
            let package = locked_test_package(start(failures.clone()));
            assert!(download(&package, None).0.is_err(), "{failures:?}");
        }
    }

    #[test]
    fn fallback_is_only_used_for_deleted_packages() {
        let pool = start_archive_server("/pool/bash.deb", b"a deb");
        let (summary, _) = download(&locked_test_package(pool), Some("http://127.0.0.1:9"));
        assert_eq!(summary.unwrap(), DownloadSummary { count: 1, from_fallback: 0 });
        let error = format!(
            "{:#}",
            download(&locked_test_package("http://127.0.0.1:9".into()), Some("file:///")).0.unwrap_err()
        );
        assert!(
            error.starts_with("bash 5.2-1: http://127.0.0.1:9/") && !error.contains("deleted"),
            "{error}"
        );
    }
}
