//! Users change the owners of objects in ways that must keep these objects. A controller that trusts its cache deletes
//! them.

use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Endpoints, Pod, Service},
};
use rand::RngExt;
use serde_json::{Value, json};

use super::ClusterSimulation;
use crate::cache::kind::TypedKind;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::workloads::shared::ownership::owner_reference;

/// The namespace of these objects. Its pods are never scheduled.
const NAMESPACE: &str = "kept";

impl ClusterSimulation {
    pub(super) fn change_random_owner(&mut self) {
        let name = format!("o{}", self.fixture.sim.revision);
        match self.rng.random_range(0..4) {
            0 => {
                let (first_owner, second_owner) =
                    (self.add_owner(&format!("{name}-a")), self.add_owner(&name));
                self.add_kept::<Endpoints>(json!({"metadata": owned_metadata(&name, &first_owner)}));
                let references = json!([owner_reference(&second_owner)]);
                self.fixture
                    .sim
                    .edit::<Endpoints>(NAMESPACE, &name, |v| v["metadata"]["ownerReferences"] = references);
                self.delete_owner(&first_owner, DeletionPropagation::Background);
            }
            1 => {
                let owner = self.add_owner(&name);
                self.add_kept::<Endpoints>(json!({"metadata": owned_metadata(&name, &owner)}));
                self.delete_owner(&owner, DeletionPropagation::Orphan);
            }
            2 => {
                let owners = [self.add_owner(&format!("{name}-a")), self.add_owner(&name)];
                let mut metadata = owned_metadata(&name, &owners[0]);
                metadata["ownerReferences"] = json!(owners.each_ref().map(owner_reference));
                self.add_kept::<Endpoints>(json!({"metadata": metadata}));
                self.delete_owner(&owners[0], DeletionPropagation::Foreground);
            }
            _ => self.create_pod_after_its_owner(&name),
        }
    }

    /// Deletes the ReplicaSet of the previous call, and then creates a pod that matches its selector. The ReplicaSet
    /// must not adopt this pod.
    fn create_pod_after_its_owner(&mut self, name: &str) {
        let mut sets = self.fixture.sim.all::<ReplicaSet>().into_iter();
        let is_previous = |set: &ReplicaSet| {
            set.metadata.namespace.as_deref() == Some(NAMESPACE) && set.metadata.deletion_timestamp.is_none()
        };
        if let Some(set) = sets.find(is_previous) {
            self.delete_owner(&set, DeletionPropagation::Background);
            let metadata =
                json!({"name": name, "namespace": NAMESPACE, "labels": {"kept": set.metadata.name}});
            self.add_kept::<Pod>(
                json!({"metadata": metadata, "spec": {"schedulerName": "none", "containers": []}}),
            );
        }
        self.fixture.sim.add::<ReplicaSet>(json!({"metadata": {"name": name, "namespace": NAMESPACE},
            "spec": {"replicas": 0, "selector": {"matchLabels": {"kept": name}}}}));
    }

    fn add_owner(&mut self, name: &str) -> Service {
        self.fixture.sim.add(json!({"metadata": {"name": name, "namespace": NAMESPACE}}))
    }

    fn delete_owner(&mut self, owner: &impl TypedKind, propagation: DeletionPropagation) {
        self.fixture.sim.delete(&TargetObject::from_object(owner), None, propagation).unwrap();
    }

    fn add_kept<K: TypedKind>(&mut self, object: Value) {
        let name = self.fixture.sim.add::<K>(object).meta().name.clone().unwrap();
        self.kept_objects.push((K::KIND, NAMESPACE.to_owned(), name));
    }
}

fn owned_metadata(name: &str, owner: &Service) -> Value {
    json!({"name": name, "namespace": NAMESPACE, "ownerReferences": [owner_reference(owner)]})
}
