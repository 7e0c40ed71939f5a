//! Lets the programs of this node resolve the names of services, such as `web.default.svc`, without changing how they
//! resolve other names.
//!
//! * systemd-resolved gets cluster DNS as the server of the cluster's domains. It forgets the setting when the network
//!   interface of the cluster IPs is deleted.
//! * Otherwise the agent becomes the first server in `/etc/resolv.conf`, whatever program manages this file. While the
//!   agent is not running, programs ask the next server without delay.
//! * Both apply if systemd-resolved runs without its stub, as on cards. Programs then ask it through NSS, or read the file.
//! * Another resolver on this node, such as dnsmasq, is not changed: it may read the same file, and would then ask the
//!   agent, which would ask the resolver.

use std::fs::OpenOptions;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use network::CLUSTER_IP_INTERFACE;
use state_file::StateFileError;
use sys::{Backoff, DirectoryWatch};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::node::resolv_conf::{
    NODE_DNS_IP, SYSTEMD_RESOLV_CONF, add_node_dns, parse_nameservers, remove_node_dns,
};

const RESOLV_CONF_DIRECTORY: &str = "/etc";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The addresses of systemd-resolved.
const SYSTEMD_RESOLVED_ADDRESSES: [&str; 2] = ["127.0.0.53", "127.0.0.54"];
/// The top-level domain of short names such as `web.default.svc`.
const SHORT_SERVICE_DOMAIN: &str = "svc";
/// The delay before the next attempt. It doubles each time, so that the agent does not compete with a program that
/// undoes its change.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);
/// The delay after a failed attempt.
const ERROR_RETRY_DELAY: Duration = Duration::from_secs(30);

/// How the programs of this node resolve names, according to `/etc/resolv.conf`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResolverKind {
    SystemdResolved,
    /// Programs ask servers in the network.
    NameServers,
    /// Programs ask the agent first.
    Agent,
    /// The user has entered the address of cluster DNS.
    ClusterDns,
    OtherLocalResolver(IpAddr),
    /// The network is not configured yet.
    NoServer,
}

fn detect_resolver(resolv_conf: &str, cluster_dns: IpAddr) -> ResolverKind {
    let servers: Vec<IpAddr> = parse_nameservers(resolv_conf).collect();
    let is_systemd_resolved = |ip: &IpAddr| SYSTEMD_RESOLVED_ADDRESSES.contains(&ip.to_string().as_str());
    let is_other_local = |ip: &&IpAddr| ip.is_loopback() && **ip != NODE_DNS_IP;
    match servers.first() {
        None => ResolverKind::NoServer,
        _ if servers.iter().any(is_systemd_resolved) => ResolverKind::SystemdResolved,
        _ if servers.contains(&cluster_dns) => ResolverKind::ClusterDns,
        Some(first) => match servers.iter().find(is_other_local) {
            Some(address) => ResolverKind::OtherLocalResolver(*address),
            None if *first == NODE_DNS_IP => ResolverKind::Agent,
            None => ResolverKind::NameServers,
        },
    }
}

pub struct NodeResolver {
    /// The cluster IP of cluster DNS.
    pub cluster_dns: IpAddr,
    /// The cluster's domain.
    pub domain: String,
}

impl NodeResolver {
    /// Configures the resolver of this node, and again whenever another program has changed `/etc/resolv.conf`. Never
    /// returns.
    pub async fn keep_configured(&self) {
        let mut watch = match DirectoryWatch::new(Path::new(RESOLV_CONF_DIRECTORY)) {
            Ok(watch) => watch,
            Err(error) => {
                tracing::warn!(%error, "cannot watch {RESOLV_CONF}, service names do not resolve on this node");
                return std::future::pending().await;
            }
        };
        let (mut last_kind, mut last_error) = (None, String::new());
        let mut retry_delay = RetryDelay::default();
        loop {
            let directories = resolv_conf_directories();
            let result = match watch.add_directories(&directories) {
                Ok(_) => self.configure(last_kind).await,
                Err(error) => {
                    Err(error).with_context(|| format!("cannot watch {}", directories[0].display()))
                }
            };
            match result {
                Ok((kind, has_changed)) => {
                    if last_kind != Some(kind) {
                        self.log_resolver(kind);
                    }
                    last_kind = Some(kind);
                    if has_changed {
                        sleep(retry_delay.next(Instant::now())).await
                    } else {
                        watch.changed().await
                    }
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    if error != last_error {
                        tracing::warn!(%error, "service names do not resolve on this node");
                        last_error = error;
                    }
                    last_kind = None;
                    // A change does not end this delay, because the failed attempt may have caused it: on a full disk, the
                    // attempts would follow each other without a pause.
                    sleep(ERROR_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Configures the resolver. Returns its kind, and whether its configuration has changed. `last_kind` is the result
    /// of the last call.
    async fn configure(&self, last_kind: Option<ResolverKind>) -> Result<(ResolverKind, bool)> {
        let target = tokio::fs::canonicalize(RESOLV_CONF).await;
        // This comes before the file is read, because systemd-resolved writes the file again after each setting.
        if last_kind.is_none() && target.is_ok_and(|target| target == Path::new(SYSTEMD_RESOLV_CONF)) {
            self.configure_systemd_resolved().await?;
        }
        let text = read_etc_resolv_conf().await?;
        let kind = detect_resolver(&text, self.cluster_dns);
        match kind {
            ResolverKind::SystemdResolved if last_kind != Some(kind) => {
                self.configure_systemd_resolved().await?;
            }
            ResolverKind::NameServers => {
                sys::run_blocking(move || replace_resolv_conf(&add_node_dns(&text))).await?;
            }
            _ => return Ok((kind, false)),
        }
        Ok((kind, true))
    }

    async fn configure_systemd_resolved(&self) -> Result<()> {
        let domains = [&self.domain, SHORT_SERVICE_DOMAIN].map(|domain| format!("~{domain}"));
        // The domains come first. Without them, all names would be resolved by cluster DNS.
        run_resolvectl(&["domain", CLUSTER_IP_INTERFACE, &domains[0], &domains[1]]).await?;
        run_resolvectl(&["dns", CLUSTER_IP_INTERFACE, &self.cluster_dns.to_string()]).await?;
        // The names are not signed.
        run_resolvectl(&["dnssec", CLUSTER_IP_INTERFACE, "no"]).await
    }

    fn log_resolver(&self, kind: ResolverKind) {
        let Self { cluster_dns, domain } = self;
        match kind {
            ResolverKind::OtherLocalResolver(address) => tracing::info!(
                "programs of this node resolve names at {address}. For the names of services, let this resolver forward \
                 the domains {domain} and svc to {cluster_dns}: with dnsmasq, server=/{domain}/svc/{cluster_dns}"
            ),
            kind => tracing::debug!(resolver = ?kind, "configured resolver of this node"),
        }
    }
}

async fn read_etc_resolv_conf() -> Result<String> {
    tokio::fs::read_to_string(RESOLV_CONF).await.with_context(|| format!("cannot read {RESOLV_CONF}"))
}

async fn run_resolvectl(arguments: &[&str]) -> Result<()> {
    let output = Command::new("resolvectl").args(arguments).kill_on_drop(true).output().await;
    let output = output.context("cannot run resolvectl")?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "resolvectl {} failed: {}", arguments[0], message.trim());
    Ok(())
}

/// Removes the agent from the name servers of this node.
pub fn restore_resolv_conf() -> Result<()> {
    let text = match std::fs::read_to_string(RESOLV_CONF) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("cannot read {RESOLV_CONF}")),
    };
    let original_text = remove_node_dns(&text);
    if original_text == text { Ok(()) } else { replace_resolv_conf(&original_text) }
}

fn replace_resolv_conf(text: &str) -> Result<()> {
    // The file can be a link to one that another program manages.
    let path = std::fs::canonicalize(RESOLV_CONF).with_context(|| format!("cannot find {RESOLV_CONF}"))?;
    replace_file(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces the content of a file. If that fails, the file keeps its content.
fn replace_file(path: &Path, text: &str) -> Result<()> {
    // Some users make the file immutable, with `chattr +i`. This fails before a temporary file is written to the card.
    let mode = OpenOptions::new().write(true).open(path)?.metadata()?.mode();
    let Err(error) = state_file::write_atomically(path, text.as_bytes(), mode) else { return Ok(()) };
    let _ = std::fs::remove_file(path.with_extension("new"));
    let StateFileError::Io { source, .. } = &error else { return Err(error.into()) };
    // In a container, the file can be a mount, which cannot be replaced.
    if matches!(source.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::ReadOnlyFilesystem) {
        return Ok(std::fs::write(path, text)?);
    }
    Err(error.into())
}

/// The directories in which a change can concern `/etc/resolv.conf`.
fn resolv_conf_directories() -> Vec<PathBuf> {
    let directory = |path: &Path| path.parent().map(Path::to_owned);
    let mut directories: Vec<PathBuf> = directory(Path::new(RESOLV_CONF)).into_iter().collect();
    let target_directory = std::fs::canonicalize(RESOLV_CONF).ok().and_then(|path| directory(&path));
    directories.extend(target_directory.filter(|target| !directories.contains(target)));
    directories
}

struct RetryDelay {
    backoff: Backoff,
    last_use: Option<(Instant, Duration)>,
}

impl Default for RetryDelay {
    fn default() -> Self {
        Self { backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY), last_use: None }
    }
}

impl RetryDelay {
    /// Returns twice the last delay, or the minimum if the last one is long ago.
    fn next(&mut self, now: Instant) -> Duration {
        if self.last_use.is_some_and(|(at, delay)| now - at >= delay * 4 + MIN_RETRY_DELAY * 60) {
            self.backoff.reset();
        }
        let delay = self.backoff.next_delay();
        self.last_use = Some((now, delay));
        delay
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn resolver_is_detected_by_its_address() {
        let detect = |text: &str| detect_resolver(text, "10.0.0.10".parse().unwrap());
        for (text, expected) in [
            ("nameserver 127.0.0.53\noptions edns0\n", ResolverKind::SystemdResolved),
            ("nameserver 192.168.1.1\nnameserver 8.8.8.8\n", ResolverKind::NameServers),
            ("nameserver 127.0.0.98\nnameserver 192.168.1.1\n", ResolverKind::Agent),
            ("nameserver 192.168.1.1\nnameserver 127.0.0.98\n", ResolverKind::NameServers),
            ("nameserver 10.0.0.10\nsearch svc.cluster.local\n", ResolverKind::ClusterDns),
            ("nameserver 127.0.0.1\n", ResolverKind::OtherLocalResolver("127.0.0.1".parse().unwrap())),
            (
                "nameserver 127.0.0.98\nnameserver ::1\n",
                ResolverKind::OtherLocalResolver("::1".parse().unwrap()),
            ),
            ("search lan\n", ResolverKind::NoServer),
        ] {
            assert_eq!(detect(text), expected, "{text}");
        }
    }

    #[test]
    fn file_keeps_its_content_if_it_cannot_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("resolv.conf");
        std::fs::write(&path, "old").unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o700)).unwrap();
        replace_file(&path, "new").unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "new");
        // No temporary file can be created, as on a full disk.
        std::fs::create_dir(path.with_extension("new")).unwrap();
        assert!(replace_file(&path, "newer").is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "new");
    }

    #[test]
    fn delay_grows_while_attempts_follow_each_other() {
        let (mut retry_delay, mut now) = (RetryDelay::default(), Instant::now());
        let mut delays = Vec::new();
        for _ in 0..14 {
            let delay = retry_delay.next(now);
            now += delay;
            delays.push(delay.as_secs());
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 3600, 3600]);
        assert_eq!(retry_delay.next(now + Duration::from_secs(12 * 3600)), MIN_RETRY_DELAY);
    }
}
