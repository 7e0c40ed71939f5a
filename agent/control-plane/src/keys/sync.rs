//! Keeps the keys and certificates of this node up to date. The node regularly tells the leader which storage
//! keys, CAs and certificates it has, and gets what it lacks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::body::Body;
use cluster::key_sync::{KeyReport, KeySyncRequest, KeySyncResponse, NodeCertificates};
use cluster::members::ClusterMember;
use cluster::node_files::NodeFiles;
use cluster::pki;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use problem_kinds::FaultRegistry;
use serde::de::DeserializeOwned;
use store::Store;
use sys::Backoff;
use sys::unix_now;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::keys::administrator_kubeconfig::{NodeKubeconfig, write_kubeconfig};
use crate::keys::certificate_renewal::{CertificateRequirements, find_expiry_fault, find_issuer};
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::node_tls::{NodeCredentials, NodeTls};
use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};

/// Pause between two requests.
const SYNC_INTERVAL: Duration = Duration::from_secs(20);
/// The same after the leader has issued no better certificates in place of the expired ones.
const SYNC_INTERVAL_AFTER_USELESS_RENEWAL: Duration = Duration::from_secs(180);
/// The same after a step in the replacement of keys or CAs. The pause doubles while nothing changes, for example
/// because a member is off.
const FIRST_PAUSE_DURING_ROTATION: Duration = Duration::from_secs(2);
/// The first pause after a failure. It doubles after each.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between requests for certificates that do not improve, for example because another member
/// has the same address.
const MAX_RENEWAL_PAUSE: Duration = Duration::from_secs(24 * 3600);
/// A node that was off for months renews its certificates within this time after its start.
const EXPIRY_FAULT_DELAY: Duration = Duration::from_secs(300);
/// What `kube-config info` shows if no CA that this node trusts has signed the leader's certificate.
const UNKNOWN_CA: &str = "the leader has an unknown CA. If it got a new card and created another cluster, run kube-config disable-node there, and kube-config enable-master --from-copy here. If the cluster's CA was replaced while this node was off, run kube-config disable-node --force here, and then kube-config enable-worker with a token";

/// Synchronizes the keys of this node with the leader.
pub struct KeySync {
    pub client: NodeClient,
    pub store: Store,
    /// Answers the request if this node leads.
    pub cluster_keys: ClusterKeys,
    pub files: NodeFiles,
    pub tls: Arc<NodeTls>,
    /// The record of this node.
    pub member: ClusterMember,
    /// What `kube-config info` shows about keys and CAs.
    pub status: watch::Sender<Vec<String>>,
}

/// What a node remembers between two requests.
struct SyncState {
    /// The id of the CA that signs certificates.
    signing_ca: Option<String>,
    /// The addresses that the certificate of the kubelet has to contain.
    addresses: Vec<IpAddr>,
    /// When the node may request new certificates again.
    next_renewal: Instant,
    /// The pause after the next request for certificates.
    renewal_backoff: Backoff,
    /// The pause after a response without progress, while keys or CAs are replaced.
    rotation_backoff: Backoff,
}

impl SyncState {
    fn new(addresses: Vec<IpAddr>) -> Self {
        Self {
            signing_ca: None,
            addresses,
            next_renewal: Instant::now(),
            renewal_backoff: Backoff::new(FIRST_RETRY_PAUSE, MAX_RENEWAL_PAUSE),
            rotation_backoff: Backoff::new(2 * FIRST_PAUSE_DURING_ROTATION, SYNC_INTERVAL),
        }
    }

    /// The pause until the next request. `has_progressed` tells whether the leader has reported another state.
    fn next_pause(&mut self, is_rotating: bool, has_progressed: bool) -> Duration {
        if !is_rotating {
            return SYNC_INTERVAL;
        }
        if has_progressed {
            self.rotation_backoff.reset();
            return FIRST_PAUSE_DURING_ROTATION;
        }
        self.rotation_backoff.next_delay()
    }
}

impl KeySync {
    pub async fn run(self, faults: FaultRegistry) {
        // A trial system may be rolled back, and the earlier agent might neither decrypt the state nor renew
        // certificates.
        upgrade::wait_until_trial_ends().await;
        let mut state = SyncState::new(self.member.addresses.clone());
        let mut backoff = Backoff::new(FIRST_RETRY_PAUSE, SYNC_INTERVAL);
        let mut members = self.cluster_keys.roster.subscribe();
        let expiry_reporter = faults.add_reporter(EXPIRY_FAULT_DELAY);
        loop {
            let known_members = members.borrow_and_update().clone();
            let result = self.synchronize(&mut state).await;
            expiry_reporter.set(find_expiry_fault(
                &self.member.name,
                &self.tls.credentials.borrow().certificates,
                unix_now(),
                result.as_ref().err(),
            ));
            let pause = match result {
                Ok(pause) => {
                    backoff.reset();
                    pause
                }
                Err(error) => {
                    self.report_error(&error);
                    backoff.next_delay()
                }
            };
            let member_change = async {
                members.wait_for(|members| has_changed_members(&known_members, members)).await.is_ok()
            };
            tokio::select! {
                () = sleep(pause) => {}
                () = self.cluster_keys.sync_now.notified() => {}
                true = member_change => {}
            }
        }
    }

    fn report_error(&self, error: &anyhow::Error) {
        tracing::debug!(error = format_args!("{error:#}"), "cannot synchronize keys yet");
        if is_unknown_ca(error) {
            self.status.send_replace(vec![UNKNOWN_CA.to_owned()]);
        }
    }

    /// Sends one request and uses what the leader returns. Returns the pause until the next one.
    async fn synchronize(&self, state: &mut SyncState) -> Result<Duration> {
        let credentials = self.tls.credentials.borrow().clone();
        let requirements = self.requirements(&credentials, state.signing_ca.as_deref(), &state.addresses);
        let needs_certificates =
            !requirements.are_met_by(&credentials.certificates) && Instant::now() >= state.next_renewal;
        let files = self.files.clone();
        let read_kubeconfig = move || (NodeKubeconfig::load(&files), files.kubeconfig_path().exists());
        let (kubeconfig, has_kubeconfig) = sys::run_blocking(read_kubeconfig).await;
        let outdated_kubeconfig = kubeconfig.filter(|kubeconfig| {
            kubeconfig.ca_certificates != credentials.trusted_cas
                || !requirements.is_current(&kubeconfig.certificate)
        });
        let report = key_report(&self.cluster_keys, &credentials);
        let request = KeySyncRequest {
            report: report.clone(),
            csr: needs_certificates.then(|| pki::create_signing_request(&credentials.key)).transpose()?,
            needs_administrator_certificate: outdated_kubeconfig.is_some()
                || (self.member.vote && !has_kubeconfig),
        };
        let Some(response) = self.send_request(request).await? else {
            return self.renew_certificates_only(&credentials).await;
        };
        if response.certificates.is_some() {
            state.next_renewal = Instant::now() + state.renewal_backoff.next_delay();
        }
        let addresses: Vec<IpAddr> =
            self.member.addresses.iter().copied().chain(response.cluster_address).collect();
        let credentials = self.install_keys(&credentials, &response, &addresses).await?;
        if let Some(administrator) = response.administrator.clone() {
            let (files, cas) = (self.files.clone(), credentials.trusted_cas.clone());
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.member.port));
            let write = move || match outdated_kubeconfig {
                Some(kubeconfig) => kubeconfig.renew(&files, &cas, &administrator),
                None => write_kubeconfig(&files, address, &cas, &administrator),
            };
            sys::run_blocking(write).await?;
        }
        let has_progressed = self
            .status
            .send_if_modified(|status| std::mem::replace(status, response.status.clone()) != response.status);
        if state.signing_ca.as_ref() != Some(&response.signing_ca) || state.addresses != addresses {
            // The certificates may have to be renewed at once.
            state.next_renewal = Instant::now();
            state.renewal_backoff.reset();
            (state.signing_ca, state.addresses) = (Some(response.signing_ca), addresses);
            return Ok(Duration::ZERO);
        }
        if key_report(&self.cluster_keys, &credentials) != report {
            return Ok(Duration::ZERO);
        }
        let interval = state.next_pause(response.is_rotating, has_progressed);
        // This node accepts the old CA until it asks again.
        let until_drop = response.old_ca_dropped_in.map(|seconds| Duration::from_secs(seconds.max(1)));
        let interval = interval.min(until_drop.unwrap_or(interval));
        let requirements = self.requirements(&credentials, state.signing_ca.as_deref(), &state.addresses);
        if requirements.are_met_by(&credentials.certificates) {
            state.renewal_backoff.reset();
            return Ok(interval);
        }
        // The leader may not know a new address of this node yet.
        let renewal_pause = state.renewal_backoff.clone().next_delay();
        Ok(interval.min(renewal_pause))
    }

    /// Stores the keys, CAs and certificates that the leader has sent, and uses them.
    async fn install_keys(
        &self,
        current: &NodeCredentials,
        response: &KeySyncResponse,
        addresses: &[IpAddr],
    ) -> Result<NodeCredentials> {
        let (cluster_keys, new_keys) = (self.cluster_keys.clone(), response.storage_keys.clone());
        sys::run_blocking(move || cluster_keys.install_storage_keys(new_keys)).await?;
        let mut new = current.clone();
        if response.ca_certificates != current.trusted_cas {
            let (files, cas) = (self.files.clone(), response.ca_certificates.clone());
            sys::run_blocking(move || files.save_ca_certificates(&cas)).await?;
            new.trusted_cas.clone_from(&response.ca_certificates);
        }
        let requirements = self.requirements(&new, Some(&response.signing_ca), addresses);
        let better_certificates = response
            .certificates
            .clone()
            .filter(|certificates| requirements.prefer(certificates, &current.certificates));
        if let Some(certificates) = better_certificates {
            self.save_certificates(&certificates).await?;
            tracing::info!(node = %self.member.name, "renewed certificates");
            new.certificates = certificates;
        }
        if new != *current {
            self.tls.replace(new.clone())?;
        }
        Ok(new)
    }

    async fn save_certificates(&self, certificates: &NodeCertificates) -> Result<()> {
        let (files, certificates) = (self.files.clone(), certificates.clone());
        sys::run_blocking(move || files.save_certificates(&certificates.node, &certificates.kubelet)).await
    }

    fn requirements<'a>(
        &'a self,
        credentials: &'a NodeCredentials,
        signing_ca: Option<&'a str>,
        addresses: &'a [IpAddr],
    ) -> CertificateRequirements<'a> {
        CertificateRequirements {
            addresses,
            may_vote: self.member.vote,
            trusted_cas: &credentials.trusted_cas,
            signing_ca,
            now: unix_now(),
            key_fingerprint: &self.member.key,
        }
    }

    /// Returns `None` if the leader does not accept this node's certificate because it has expired.
    async fn send_request(&self, request: KeySyncRequest) -> Result<Option<KeySyncResponse>> {
        let is_leading = self.store.status().borrow().leading;
        if is_leading {
            let members = self.cluster_keys.roster.get();
            let own_record = members.iter().find(|member| member.key == self.member.key);
            let own_record = own_record.context("this node is not on the member list yet")?;
            return self.cluster_keys.answer_member(own_record, request).await.map(Some);
        }
        let response = self.post_to_leader("keys", serde_json::to_vec(&request)?).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            return Ok(None);
        }
        read_response(response).await.map(Some)
    }

    async fn renew_certificates_only(&self, credentials: &NodeCredentials) -> Result<Duration> {
        let csr = pki::create_signing_request(&credentials.key)?;
        let response = self.post_to_leader("certificates", csr.into_bytes()).await?;
        let certificates: NodeCertificates = read_response(response).await?;
        if !self
            .requirements(credentials, None, &self.member.addresses)
            .prefer(&certificates, &credentials.certificates)
        {
            return Ok(SYNC_INTERVAL_AFTER_USELESS_RENEWAL);
        }
        self.save_certificates(&certificates).await?;
        self.tls.replace(NodeCredentials { certificates, ..credentials.clone() })?;
        tracing::info!(node = %self.member.name, "renewed expired certificates");
        Ok(Duration::ZERO)
    }

    async fn post_to_leader(&self, path: &str, body: Vec<u8>) -> Result<Response<Body>> {
        let request = Request::post(format!("{MEMBERSHIP_API_PREFIX}{path}")).body(Body::from(body))?;
        self.client.send_request(request).await.map_err(|error| anyhow::anyhow!(error))
    }
}

/// Keys may be replaced after the removal of a member, and certificates after a change of its addresses. A join changes
/// nothing for the other members.
fn has_changed_members(known: &[ClusterMember], current: &[ClusterMember]) -> bool {
    known.iter().any(|member| !current.contains(member))
}

/// Describes the keys and certificates of this node.
pub fn key_report(cluster_keys: &ClusterKeys, credentials: &NodeCredentials) -> KeyReport {
    let are_keys_usable = cluster_keys.check_storage_keys().is_ok();
    KeyReport {
        // The leader gives a vote only to members that report the active key.
        storage_keys: if are_keys_usable { cluster_keys.storage_keys.get().ids() } else { Vec::new() },
        trusted_cas: pki::ca_ids(&credentials.trusted_cas),
        issuer: find_issuer(&credentials.certificates.node, &credentials.trusted_cas),
        tls_san: cluster_keys.tls_san.clone(),
    }
}

pub async fn read_response<T: DeserializeOwned>(response: Response<Body>) -> Result<T> {
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    ensure!(status.is_success(), "the leader refuses (HTTP {status}): {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice(&body)?)
}

/// Whether the leader's certificate was signed by a CA that this node does not trust.
pub(crate) fn is_unknown_ca(error: &anyhow::Error) -> bool {
    // `io::Error::source` skips the error that it wraps.
    let wrapped = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref());
    let mut tls_errors = wrapped.filter_map(|cause| cause.downcast_ref::<rustls::Error>());
    tls_errors.any(|error| *error == rustls::CertificateError::UnknownIssuer.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_become_rare_while_a_rotation_waits() {
        let mut state = SyncState::new(Vec::new());
        let mut pause = |has_progressed| state.next_pause(true, has_progressed).as_secs();
        assert_eq!([true, false, false, false, false, false].map(&mut pause), [2, 4, 8, 16, 20, 20]);
        assert_eq!(pause(true), 2);
        assert_eq!(state.next_pause(false, false), SYNC_INTERVAL);
    }

    #[test]
    fn join_of_another_node_causes_no_request() {
        let member = |id| ClusterMember {
            name: format!("node{id}"),
            id,
            addresses: Vec::new(),
            port: 6443,
            vote: true,
            key: String::new(),
            format: 0,
        };
        let moved = ClusterMember { addresses: vec![[192, 0, 2, 1].into()], ..member(2) };
        let known = [member(1), member(2)];
        assert!(!has_changed_members(&known, &[member(1), member(2), member(3)]));
        assert!(has_changed_members(&known, &[member(1), member(3)]));
        assert!(has_changed_members(&known, &[member(1), moved]));
    }
}
