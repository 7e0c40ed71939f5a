//! An index of cached objects by what they belong to. Without it, the time of a reconcile would grow with the cluster.

use std::collections::{BTreeSet, HashMap};

use api_client::endpoint_slice::service_name;
use api_client::watch::namespaced_name;

use crate::cache::kind::Object;
use crate::pod;

/// Selects objects of one kind.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Relation {
    SliceOfService { namespace: String, name: String },
    PodOfController { namespace: String, uid: String },
    PodWithoutController { namespace: String },
    PodOnNode(String),
}

/// The namespaces and names of the objects in each relation.
#[derive(Default)]
pub(super) struct RelationIndex(HashMap<Relation, BTreeSet<(String, String)>>);

impl RelationIndex {
    pub(super) fn get(&self, relation: &Relation) -> Option<&BTreeSet<(String, String)>> {
        self.0.get(relation)
    }

    pub(super) fn add(&mut self, object: &Object) {
        for relation in relations_of(object) {
            self.0.entry(relation).or_default().insert(namespaced_name(object.meta()));
        }
    }

    /// `object` must be the version that was added.
    pub(super) fn remove(&mut self, object: &Object) {
        for relation in relations_of(object) {
            let Some(names) = self.0.get_mut(&relation) else { continue };
            names.remove(&namespaced_name(object.meta()));
            if names.is_empty() {
                self.0.remove(&relation);
            }
        }
    }
}

fn relations_of(object: &Object) -> Vec<Relation> {
    let namespace = || object.meta().namespace.clone().unwrap_or_default();
    match object {
        Object::EndpointSlice(slice) => Vec::from_iter(
            service_name(slice)
                .map(|name| Relation::SliceOfService { namespace: namespace(), name: name.to_owned() }),
        ),
        Object::Pod(p) => {
            let ownership = match pod::controller_of(&p.metadata) {
                Some(owner) => Relation::PodOfController { namespace: namespace(), uid: owner.uid.clone() },
                None => Relation::PodWithoutController { namespace: namespace() },
            };
            let placement = pod::assigned_node(p).map(|node| Relation::PodOnNode(node.to_owned()));
            [ownership].into_iter().chain(placement).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;
    use crate::cache::cluster_state::{Change, ClusterState};
    use crate::cache::kind::TypedKind;
    use crate::testing::parse_object;

    fn pod_version(uid: &str, version: u32, controller: &str, node: &str) -> Object {
        let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "set", "uid": controller, "controller": true });
        let metadata = json!({
            "namespace": "ns", "name": "web", "uid": uid, "resourceVersion": version.to_string(), "ownerReferences": [owner],
        });
        parse_object(
            Pod::KIND,
            json!({ "metadata": metadata, "spec": { "nodeName": node, "containers": [] } }),
        )
    }

    #[test]
    fn removed_pod_leaves_no_entry() {
        let (mut index, pod) = (RelationIndex::default(), pod_version("1", 1, "a", "pi"));
        index.add(&pod);
        assert_eq!(index.0.len(), 2);
        index.remove(&pod);
        assert!(index.0.is_empty());
    }

    #[test]
    fn index_follows_the_cached_version_of_a_pod() {
        let mut cluster = ClusterState::default();
        let mut counts_after = |change| {
            cluster.apply(change, Instant::now());
            assert_eq!(cluster.pods_of_controller("other", "a").count(), 0);
            let [a, b] = ["a", "b"].map(|uid| cluster.pods_of_controller("ns", uid).count());
            (a, b, cluster.pods_on_node("pi").count())
        };
        assert_eq!(counts_after(Change::Applied(pod_version("1", 1, "a", ""))), (1, 0, 0));
        assert_eq!(counts_after(Change::Applied(pod_version("1", 2, "b", "pi"))), (0, 1, 1));
        // The response to the creation of a successor arrives before the deletion.
        assert_eq!(counts_after(Change::Applied(pod_version("2", 4, "b", "pi"))), (0, 1, 1));
        assert_eq!(counts_after(Change::Deleted(pod_version("1", 3, "b", "pi"))), (0, 1, 1));
        // A deletion can report a version that was never cached.
        assert_eq!(counts_after(Change::Deleted(pod_version("2", 5, "a", "pi"))), (0, 0, 0));
        assert_eq!(counts_after(Change::Applied(pod_version("3", 6, "a", ""))), (1, 0, 0));
    }
}
