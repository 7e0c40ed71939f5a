//! Watches the API and keeps the rules in the kernel up to date.

use std::collections::HashSet;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ApiEvent, EventRecorder, ResourceApi};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{
    Container, ContainerPort, Namespace, Node, NodeStatus, Pod, PodSpec, PodStatus,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::ResourceExt;
use network::filtering::nft::{RulesetNotifications, wait_for_ruleset_change};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::ingress_peer::{IngressPeer, SitePorts};
use crate::nft_table::{self, remove_policy_rules};
use crate::policy_state::{LocalAddresses, PolicyObjects, PolicyState, TableChange, pod_uid};

const COMPONENT_NAME: &str = "bramble-network-policy";
/// How long a pod waits for its rules before the kubelet tries again. Normally, they exist within milliseconds.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the rules are installed again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Programs usually change several nf_tables rules at once. The rules are checked after their last change.
const RULE_CHECK_DELAY: Duration = Duration::from_millis(200);

/// The rules of a new pod did not exist in time.
#[derive(Debug, thiserror::Error)]
#[error(
    "the NetworkPolicies of the pod are not in effect yet: `kube-config info` shows if its node cannot enforce them"
)]
pub struct EnforcementTimeout;

/// A pod of this node that has an address, and whose containers have not started yet.
#[derive(Debug)]
struct StartingPod {
    uid: String,
    addresses: Vec<IpAddr>,
    enforced: oneshot::Sender<()>,
}

/// Lets new pods wait until they are isolated.
#[derive(Clone, Debug)]
pub struct PolicyEnforcerHandle {
    starting_pods: mpsc::Sender<StartingPod>,
    problem: watch::Receiver<Option<String>>,
}

impl PolicyEnforcerHandle {
    /// Waits until the kernel has the rules for a new pod.
    pub async fn wait_until_enforced(
        &self,
        pod_uid: &str,
        addresses: Vec<IpAddr>,
    ) -> Result<(), EnforcementTimeout> {
        let (enforced, is_enforced) = oneshot::channel();
        let pod = StartingPod { uid: pod_uid.to_owned(), addresses, enforced };
        let wait = async {
            // These fail only while the node shuts down.
            self.starting_pods.send(pod).await.map_err(drop)?;
            is_enforced.await.map_err(drop)
        };
        matches!(timeout(ENFORCEMENT_TIMEOUT, wait).await, Ok(Ok(()))).then_some(()).ok_or(EnforcementTimeout)
    }

    /// Why policies have no effect on this node. `None` if they have.
    pub fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

/// Enforces the policies of the cluster on this node.
#[derive(Debug)]
pub struct PolicyEnforcer {
    cluster_cidrs: Vec<IpNet>,
    cluster_dns: IpAddr,
    /// Stands for the DNS server.
    dns_pod: Arc<Pod>,
    state: PolicyState,
    policies: ObjectStore<NetworkPolicy>,
    requests: mpsc::Receiver<StartingPod>,
    starting_pods: Vec<StartingPod>,
    local_addresses: LocalAddresses,
    /// Whether the kernel has the rules of `state`. Unknown after the start, and after an error.
    are_rules_current: bool,
    problem: watch::Sender<Option<String>>,
    /// When the rules should be installed or checked again.
    next_check: Option<Instant>,
}

/// The pods, namespaces and nodes of the cluster. They are only watched while there are policies.
struct PeerWatches {
    pods: ObjectStore<Pod>,
    namespaces: ObjectStore<Namespace>,
    nodes: ObjectStore<Node>,
    changes: BoxStream<'static, ()>,
}

impl PolicyEnforcer {
    /// `cluster_dns` is the address of the cluster's DNS server, which the agent of each node serves.
    pub fn new(
        node_name: &str,
        cluster_cidrs: Vec<IpNet>,
        cluster_dns: IpAddr,
    ) -> (Self, PolicyEnforcerHandle) {
        let (request_sender, requests) = mpsc::channel(16);
        let problem = watch::Sender::new(None);
        let handle = PolicyEnforcerHandle { starting_pods: request_sender, problem: problem.subscribe() };
        let enforcer = Self {
            cluster_cidrs,
            cluster_dns,
            dns_pod: Arc::new(dns_server_pod(cluster_dns)),
            state: PolicyState::new(node_name),
            policies: ObjectStore::default(),
            requests,
            starting_pods: Vec::new(),
            local_addresses: LocalAddresses::new(),
            are_rules_current: false,
            problem,
            next_check: None,
        };
        (enforcer, handle)
    }

    /// Adds the addresses of the pods from before a restart, by their UIDs. The containers of a pod can already run while
    /// its status has no address.
    pub fn add_existing_pods(&mut self, addresses: Vec<(String, Vec<IpAddr>)>) {
        self.local_addresses.extend(addresses);
    }

    /// Runs until the future is dropped. The rules remain in the kernel.
    pub async fn run(mut self, client: ApiClient, mut site_ports: watch::Receiver<SitePorts>) {
        let policy_watch = ListWatch::<NetworkPolicy>::new(ResourceApi::all(client.clone()));
        let mut policy_changes = pin!(policy_watch.store_in(&self.policies));
        let mut ruleset_changes = RulesetNotifications::subscribe()
            .inspect_err(|error| tracing::debug!(%error, "cannot watch nf_tables rules"))
            .ok();
        let (events, event_writer) = EventRecorder::new(client.clone());
        let mut event_writer = pin!(event_writer.fuse());
        let mut peers = None;
        loop {
            tokio::select! {
                Some(()) = policy_changes.next() => while policy_changes.next().now_or_never().flatten().is_some() {},
                () = wait_for_peer_change(&mut peers) => {}
                () = client.progress().wait_until_checkpoint_is_due() => self.check_rules().await,
                Ok(()) = site_ports.changed() => {}
                Some(pod) = self.requests.recv() => self.add_starting_pod(pod),
                () = sys::sleep_until_deadline(self.next_check) => {
                    self.next_check = None;
                    self.check_rules().await;
                }
                result = wait_for_ruleset_change(ruleset_changes.as_ref()) => {
                    if result.is_err() {
                        ruleset_changes = None;
                    }
                    self.next_check.get_or_insert(Instant::now() + RULE_CHECK_DELAY);
                    continue;
                }
                () = &mut event_writer => continue,
            }
            let checkpoint = client.progress().checkpoint();
            let ports = site_ports.borrow_and_update().clone();
            if self.synchronize(&client, &mut peers, ports, &events).await {
                checkpoint.mark_applied();
            }
        }
    }

    fn add_starting_pod(&mut self, pod: StartingPod) {
        // The kubelet no longer waits after a timeout. It tries again, unless the pod was deleted.
        self.starting_pods.retain(|pod| !pod.enforced.is_closed());
        self.local_addresses.insert(pod.uid.clone(), pod.addresses.clone());
        self.starting_pods.push(pod);
    }

    async fn check_rules(&mut self) {
        let networks = if self.policies.state().is_empty() { &[] } else { &self.cluster_cidrs[..] };
        self.are_rules_current &= nft_table::are_tables_intact(networks).await.unwrap_or(false);
    }

    /// Installs what has changed. Returns whether the kernel has the rules of all known policies.
    async fn synchronize(
        &mut self,
        client: &ApiClient,
        peers: &mut Option<PeerWatches>,
        site_ports: SitePorts,
        events: &EventRecorder,
    ) -> bool {
        // Until the policies are known, the rules from before a restart remain.
        if !self.policies.is_ready() {
            return false;
        }
        let mut policies = self.policies.state();
        policies.sort_by_cached_key(|policy| (policy.namespace(), policy.name_any()));
        if policies.is_empty() {
            let had_policies = peers.take().is_some();
            self.state.clear();
            self.local_addresses.clear();
            if had_policies || !self.are_rules_current {
                let result = remove_policy_rules().await;
                self.finish(result, &policies, events);
            }
            self.starting_pods.drain(..).for_each(StartingPod::start);
            return self.are_rules_current;
        }
        let peers = peers.get_or_insert_with(|| {
            // The next change replaces the table.
            self.are_rules_current = false;
            PeerWatches::start(client)
        });
        if !peers.pods.is_ready() || !peers.namespaces.is_ready() || !peers.nodes.is_ready() {
            return false;
        }
        let namespaces = peers.namespaces.state();
        let (change, known_pods) = self.update_state(PolicyObjects {
            policies: policies.clone(),
            ingress: IngressPeer::new(self.state.node_name(), &peers.nodes.state(), &namespaces, site_ports),
            namespaces,
            pods: peers.pods.state(),
        });
        // After an error, changes of pods do not cause another attempt.
        let is_retry_scheduled = !self.are_rules_current && self.next_check.is_some();
        if change == TableChange::ReplaceTable || !is_retry_scheduled {
            let result = self.install(change).await;
            self.finish(result, &policies, events);
        }
        self.start_protected_pods(known_pods);
        self.are_rules_current
    }

    /// Without current rules, the pods that a policy selects wait for the next attempt.
    fn start_protected_pods(&mut self, pods: Vec<StartingPod>) {
        for pod in pods {
            if self.are_rules_current || !self.state.is_isolated(&pod.uid) {
                pod.start();
            } else {
                self.starting_pods.push(pod);
            }
        }
    }

    /// Returns what has to change in the kernel, and the pods that can start after that.
    fn update_state(&mut self, mut objects: PolicyObjects) -> (TableChange, Vec<StartingPod>) {
        let uids: HashSet<&str> = objects.pods.iter().map(|pod| pod_uid(pod)).collect();
        let waiting_uids: HashSet<&str> = self.starting_pods.iter().map(|pod| pod.uid.as_str()).collect();
        self.local_addresses
            .retain(|uid, _| uids.contains(uid.as_str()) || waiting_uids.contains(uid.as_str()));
        let (known_pods, unknown_pods): (Vec<_>, Vec<_>) = std::mem::take(&mut self.starting_pods)
            .into_iter()
            .partition(|pod| uids.contains(pod.uid.as_str()));
        self.starting_pods = unknown_pods;
        objects.pods.push(self.dns_pod.clone());
        (self.state.update(objects, &self.local_addresses), known_pods)
    }

    async fn install(&self, change: TableChange) -> io::Result<()> {
        let table = self.state.table();
        if let TableChange::Elements { added, removed } = change
            && self.are_rules_current
        {
            if added.is_empty() && removed.is_empty() {
                return Ok(());
            }
            match nft_table::change_elements(&self.cluster_cidrs, table, &added, &removed).commit().await {
                Ok(()) => return Ok(()),
                // Another program may have removed the table.
                Err(error) => tracing::debug!(%error, "cannot change the pods of network policies"),
            }
        }
        nft_table::replace_rules(&self.cluster_cidrs, self.cluster_dns, table, self.state.elements())
            .commit()
            .await?;
        nft_table::remove_other_tables(&self.cluster_cidrs).await
    }

    fn finish(&mut self, result: io::Result<()>, policies: &[Arc<NetworkPolicy>], events: &EventRecorder) {
        match result {
            Ok(()) => {
                self.are_rules_current = true;
                self.problem.send_if_modified(|problem| problem.take().is_some());
            }
            Err(error) => {
                self.are_rules_current = false;
                self.next_check = Some(Instant::now() + RETRY_DELAY);
                let message = format!("cannot install the rules of network policies: {error}");
                let is_new = self
                    .problem
                    .send_if_modified(|problem| problem.replace(message.clone()).as_ref() != Some(&message));
                if is_new {
                    tracing::warn!(%error, "cannot install the rules of network policies");
                    for policy in policies {
                        let reason = "NetworkPolicyNotEnforced";
                        events.record(ApiEvent::warning(COMPONENT_NAME, &**policy, reason, message.clone()));
                    }
                }
            }
        }
    }
}

impl StartingPod {
    fn start(self) {
        // The kubelet may no longer wait.
        let _ = self.enforced.send(());
    }
}

impl PeerWatches {
    fn start(client: &ApiClient) -> Self {
        let (pods, namespaces, nodes) =
            (ObjectStore::default(), ObjectStore::default(), ObjectStore::default());
        let pod_watch =
            ListWatch::<Pod>::new(ResourceApi::all(client.clone())).with_transform(remove_unused_fields);
        let namespace_watch = ListWatch::<Namespace>::new(ResourceApi::all(client.clone()));
        let node_watch =
            ListWatch::<Node>::new(ResourceApi::all(client.clone())).with_transform(keep_addresses);
        let changes = futures::stream::select_all([
            pod_watch.store_in(&pods).boxed(),
            namespace_watch.store_in(&namespaces).boxed(),
            node_watch.store_in(&nodes).boxed(),
        ]);
        Self { pods, namespaces, nodes, changes: changes.boxed() }
    }
}

/// Waits for a change of a pod, namespace or node, and combines a burst of changes. Never completes without policies.
async fn wait_for_peer_change(peers: &mut Option<PeerWatches>) {
    match peers {
        Some(peers) => {
            peers.changes.next().await;
            while let Some(Some(())) = peers.changes.next().now_or_never() {}
        }
        None => std::future::pending().await,
    }
}

/// Policies allow connections to DNS by selecting the pods of CoreDNS. Here, the agent is the DNS server, so it gets the
/// labels and ports of these pods.
fn dns_server_pod(address: IpAddr) -> Pod {
    let port = |name: &str, protocol: &str| ContainerPort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: 53,
        ..ContainerPort::default()
    };
    let container =
        Container { ports: Some(vec![port("dns", "UDP"), port("dns-tcp", "TCP")]), ..Container::default() };
    Pod {
        metadata: ObjectMeta {
            namespace: Some("kube-system".to_owned()),
            uid: Some("cluster-dns".to_owned()),
            labels: Some([("k8s-app".to_owned(), "kube-dns".to_owned())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec { containers: vec![container], ..PodSpec::default() }),
        status: Some(PodStatus { pod_ip: Some(address.to_string()), ..PodStatus::default() }),
    }
}

/// Each node has a copy of all pods, so it keeps only what policies refer to.
fn remove_unused_fields(pod: &mut Pod) {
    pod.metadata.owner_references = None;
    pod.metadata.annotations = None;
    let keep_ports = |container: Container| Container {
        name: container.name,
        ports: container.ports,
        restart_policy: container.restart_policy,
        ..Container::default()
    };
    pod.spec = pod.spec.take().map(|spec| PodSpec {
        node_name: spec.node_name,
        host_network: spec.host_network,
        containers: spec.containers.into_iter().map(keep_ports).collect(),
        init_containers: spec.init_containers.map(|all| all.into_iter().map(keep_ports).collect()),
        ..PodSpec::default()
    });
    pod.status = pod.status.take().map(|status| PodStatus {
        phase: status.phase,
        pod_ip: status.pod_ip,
        pod_ips: status.pod_ips,
        ..PodStatus::default()
    });
}

fn keep_addresses(node: &mut Node) {
    node.status =
        node.status.take().map(|status| NodeStatus { addresses: status.addresses, ..NodeStatus::default() });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy_table::{Direction, SetElement};
    use serde_json::{from_value, json};

    #[test]
    fn existing_pod_is_isolated_before_its_status_has_an_address() {
        let (mut enforcer, _handle) = PolicyEnforcer::new("node1", Vec::new(), IpAddr::from([10, 0, 0, 10]));
        let address = IpAddr::from([10, 1, 0, 2]);
        enforcer.add_existing_pods(vec![
            ("running".into(), vec![address]),
            ("deleted".into(), vec![IpAddr::from([10, 1, 0, 3])]),
        ]);
        let policy = json!({
            "metadata": {"namespace": "default", "name": "deny-all"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress"]},
        });
        let pod = json!({
            "metadata": {"namespace": "default", "name": "web", "uid": "running"},
            "spec": {"nodeName": "node1", "containers": []},
        });
        enforcer.update_state(PolicyObjects {
            policies: vec![Arc::new(from_value(policy).unwrap())],
            pods: vec![Arc::new(from_value(pod).unwrap())],
            ..PolicyObjects::default()
        });
        let set = enforcer.state.table().isolated_pods[&Direction::Ingress];
        assert!(enforcer.state.elements().any(|element| *element == SetElement { set, address, port: None }));
        assert!(!enforcer.local_addresses.contains_key("deleted"));
    }

    #[test]
    fn pods_for_which_the_kubelet_no_longer_waits_are_forgotten() {
        let (mut enforcer, _handle) = PolicyEnforcer::new("node1", Vec::new(), IpAddr::from([10, 0, 0, 10]));
        let mut add_pod = |uid: &str| {
            let (enforced, is_enforced) = oneshot::channel();
            enforcer.add_starting_pod(StartingPod { uid: uid.into(), addresses: Vec::new(), enforced });
            (is_enforced, enforcer.starting_pods.len())
        };
        let (waiting_kubelet, _) = add_pod("a");
        // The kubelet no longer waits for this pod.
        assert_eq!(add_pod("b").1, 2);
        assert_eq!(add_pod("c").1, 2);
        drop(waiting_kubelet);
        assert_eq!(add_pod("d").1, 1);
    }

    #[test]
    fn selected_pod_does_not_start_without_its_rules() {
        let (mut enforcer, _handle) = PolicyEnforcer::new("node1", Vec::new(), IpAddr::from([10, 0, 0, 10]));
        let policy = json!({
            "metadata": {"namespace": "closed", "name": "deny-all"},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"]},
        });
        let mut objects = PolicyObjects {
            policies: vec![Arc::new(from_value(policy).unwrap())],
            ..PolicyObjects::default()
        };
        let [mut selected_pod, mut other_pod] = [("closed", 2), ("open", 3)].map(|(name, host)| {
            let pod = json!({
                "metadata": {"namespace": name, "name": name, "uid": name},
                "spec": {"nodeName": "node1", "containers": []},
            });
            objects.pods.push(Arc::new(from_value(pod).unwrap()));
            let (enforced, is_enforced) = oneshot::channel();
            let addresses = vec![IpAddr::from([10, 1, 0, host])];
            enforcer.add_starting_pod(StartingPod { uid: name.into(), addresses, enforced });
            is_enforced
        });
        let mut synchronize = |are_rules_current| {
            let (_, known_pods) = enforcer.update_state(objects.clone());
            enforcer.are_rules_current = are_rules_current;
            enforcer.start_protected_pods(known_pods);
        };
        synchronize(false);
        assert!(selected_pod.try_recv().is_err() && other_pod.try_recv().is_ok());
        synchronize(true);
        assert!(selected_pod.try_recv().is_ok());
    }
}
