//! Computes which elements of the sets change when a pod does.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use api_client::pod::{assigned_node, is_pod_finished};
use api_client::selector::Labels;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::ingress_peer::IngressPeer;
use crate::policy_table::{PolicyPod, PolicyTable, SetElement};

/// The addresses that pods of this node have, by the UID of the pod. The API knows them later.
pub(crate) type LocalAddresses = HashMap<String, Vec<IpAddr>>;

/// The objects of the cluster that decide about connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyObjects {
    /// They have the same order in each update.
    pub(crate) policies: Vec<Arc<NetworkPolicy>>,
    pub(crate) namespaces: Vec<Arc<Namespace>>,
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) ingress: IngressPeer,
}

/// What has to change in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TableChange {
    ReplaceTable,
    Elements { added: Vec<SetElement>, removed: Vec<SetElement> },
}

#[derive(Debug)]
struct TrackedPod {
    pod: Arc<Pod>,
    addresses: Vec<IpAddr>,
    elements: Vec<SetElement>,
}

/// The rules and the elements of their sets, as they should be in the kernel.
#[derive(Debug, Default)]
pub(crate) struct PolicyState {
    node_name: String,
    table: PolicyTable,
    policies: Vec<Arc<NetworkPolicy>>,
    namespaces: Vec<Arc<Namespace>>,
    namespace_labels: BTreeMap<String, Labels>,
    /// The pods by their UIDs.
    pods: HashMap<String, TrackedPod>,
    /// How many pods have an element. While a pod replaces another one, both can have the same address.
    elements: BTreeMap<SetElement, usize>,
}

impl PolicyState {
    pub(crate) fn new(node_name: &str) -> Self {
        Self { node_name: node_name.to_owned(), ..Self::default() }
    }

    pub(crate) fn node_name(&self) -> &str {
        &self.node_name
    }

    pub(crate) fn table(&self) -> &PolicyTable {
        &self.table
    }

    pub(crate) fn elements(&self) -> impl Iterator<Item = &SetElement> {
        self.elements.keys()
    }

    /// Whether a policy selects the pod with this UID.
    pub(crate) fn is_isolated(&self, uid: &str) -> bool {
        let isolates =
            |element: &SetElement| self.table.isolated_pods.values().any(|set| *set == element.set);
        self.pods.get(uid).is_some_and(|pod| pod.elements.iter().any(isolates))
    }

    /// Forgets all policies and pods.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(&self.node_name);
    }

    /// Changes the state to that of these objects. Objects that are the same as in the last call cost little.
    pub(crate) fn update(
        &mut self,
        mut objects: PolicyObjects,
        local_addresses: &LocalAddresses,
    ) -> TableChange {
        // The namespaces come in random order.
        objects.namespaces.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        let are_namespaces_changed = !are_same_objects(&self.namespaces, &objects.namespaces);
        if are_namespaces_changed {
            self.namespace_labels = namespace_labels(&objects.namespaces);
            self.namespaces = objects.namespaces;
        }
        if !are_same_objects(&self.policies, &objects.policies) || self.table.ingress != objects.ingress {
            self.table = PolicyTable::new(&objects.policies, objects.ingress);
            self.policies = objects.policies;
            self.pods.clear();
            self.elements =
                self.table.elements_of_ingress().into_iter().map(|element| (element, 1)).collect();
            self.update_pods(objects.pods, local_addresses, true);
            return TableChange::ReplaceTable;
        }
        self.update_pods(objects.pods, local_addresses, are_namespaces_changed)
    }

    fn update_pods(
        &mut self,
        pods: Vec<Arc<Pod>>,
        local_addresses: &LocalAddresses,
        are_selectors_changed: bool,
    ) -> TableChange {
        let mut changes = BTreeMap::new();
        let mut previous_pods = std::mem::take(&mut self.pods);
        for pod in pods {
            let uid = pod_uid(&pod).to_owned();
            let addresses = pod_addresses(&pod, local_addresses.get(&uid));
            let previous_pod = previous_pods.remove(&uid);
            let tracked_pod = match previous_pod {
                Some(previous_pod)
                    if !are_selectors_changed
                        && Arc::ptr_eq(&previous_pod.pod, &pod)
                        && previous_pod.addresses == addresses =>
                {
                    previous_pod
                }
                previous_pod => {
                    let elements = self.table.elements_of_pod(&PolicyPod {
                        pod: &pod,
                        namespace_labels: pod
                            .metadata
                            .namespace
                            .as_ref()
                            .and_then(|name| self.namespace_labels.get(name)),
                        addresses: &addresses,
                        is_local: assigned_node(&pod) == Some(&self.node_name),
                    });
                    elements.iter().for_each(|element| self.add_element(*element, &mut changes));
                    self.remove_elements(previous_pod, &mut changes);
                    TrackedPod { pod, addresses, elements }
                }
            };
            self.pods.insert(uid, tracked_pod);
        }
        self.remove_elements(previous_pods.into_values(), &mut changes);
        let changed = |is_added: bool| {
            changes.iter().filter(|(_, added)| **added == is_added).map(|(element, _)| *element).collect()
        };
        TableChange::Elements { added: changed(true), removed: changed(false) }
    }

    fn add_element(&mut self, element: SetElement, changes: &mut BTreeMap<SetElement, bool>) {
        let count = self.elements.entry(element).or_default();
        *count += 1;
        if *count == 1 {
            record_change(changes, element, true);
        }
    }

    fn remove_elements(
        &mut self,
        pods: impl IntoIterator<Item = TrackedPod>,
        changes: &mut BTreeMap<SetElement, bool>,
    ) {
        for element in pods.into_iter().flat_map(|pod| pod.elements) {
            let Some(count) = self.elements.get_mut(&element) else { continue };
            *count -= 1;
            if *count == 0 {
                self.elements.remove(&element);
                record_change(changes, element, false);
            }
        }
    }
}

/// Records that an element was added or removed. If the opposite has happened before, nothing has changed.
fn record_change(changes: &mut BTreeMap<SetElement, bool>, element: SetElement, is_added: bool) {
    if changes.remove(&element).is_none() {
        changes.insert(element, is_added);
    }
}

fn are_same_objects<T>(a: &[Arc<T>], b: &[Arc<T>]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| Arc::ptr_eq(a, b))
}

fn namespace_labels(namespaces: &[Arc<Namespace>]) -> BTreeMap<String, Labels> {
    let labels = |namespace: &Arc<Namespace>| {
        let metadata = &namespace.metadata;
        Some((metadata.name.clone()?, metadata.labels.clone().unwrap_or_default()))
    };
    namespaces.iter().filter_map(labels).collect()
}

pub(crate) fn pod_uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns nothing for pods without an address of their own: those that have ended, and those in the network namespace
/// of the node.
fn pod_addresses(pod: &Pod, local_addresses: Option<&Vec<IpAddr>>) -> Vec<IpAddr> {
    if pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) || is_pod_finished(pod) {
        return Vec::new();
    }
    if let Some(addresses) = local_addresses {
        return addresses.clone();
    }
    let Some(status) = &pod.status else { return Vec::new() };
    let pod_ips = status.pod_ips.iter().flatten().map(|pod_ip| &pod_ip.ip);
    let mut addresses: Vec<IpAddr> =
        pod_ips.chain(&status.pod_ip).filter_map(|address| address.parse().ok()).collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}
