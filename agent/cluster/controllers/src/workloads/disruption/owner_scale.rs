//! Finds out how many replicas the controllers of a budget's pods should have.

use std::collections::BTreeMap;

use api_client::ApiClient;
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    autoscaling::v1::Scale,
    core::v1::{Pod, ReplicationController},
};
use kube_core::{ApiResource, DynamicObject, Resource, ResourceExt};

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::{TYPED_KIND_COUNT, TypedKind};
use crate::cache::metadata_index::MetadataEntry;
use crate::framework::discovery::get_json;
use crate::framework::write::TargetObject;
use crate::pod;

#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum OwnerScaleError {
    #[error("the controller of pod {pod} does not exist")]
    MissingOwner { pod: String },
    #[error("{kind} has no scale subresource: set minAvailable to a number")]
    NotScalable { kind: String },
    #[error("cannot read the scale of {kind} {name}")]
    Unreadable { kind: String, name: String },
}

/// The controllers of some pods, by uid.
#[derive(Debug, Default)]
pub(super) struct OwnerScales {
    pub(super) cached: BTreeMap<String, Result<i32, OwnerScaleError>>,
    pub(super) custom: BTreeMap<String, CustomOwner>,
}

/// A controller whose scale only the API knows.
#[derive(Debug)]
pub(super) struct CustomOwner {
    resource: ApiResource,
    target: TargetObject,
}

impl OwnerScales {
    pub(super) fn find(pods: &[&Pod], cluster: &ClusterState) -> Self {
        let mut owners = Self::default();
        for p in pods {
            owners.add_controller_of(p, cluster);
        }
        owners
    }

    fn add_controller_of(&mut self, p: &Pod, cluster: &ClusterState) {
        let (Some(owner), Some(kinds)) = (pod::controller_of(&p.metadata), &cluster.kinds) else { return };
        let not_scalable = || Err(OwnerScaleError::NotScalable { kind: owner.kind.clone() });
        let kind = kinds.find(&owner.api_version, &owner.kind).and_then(|id| kinds.get(id));
        let entry = cluster
            .metadata
            .get(&owner.uid)
            .filter(|entry| Some(&entry.namespace) == p.metadata.namespace.as_ref());
        let (uid, scale) = match (kind.filter(|kind| kind.namespaced), entry) {
            (None, _) => (&owner.uid, not_scalable()),
            // A pod that remains of a deleted workload must not block the drain of other nodes.
            (_, None) if !pod::is_pod_active(p) => return,
            (_, None) => (&owner.uid, Err(OwnerScaleError::MissingOwner { pod: p.name_any() })),
            (Some(kind), Some(entry)) if entry.kind.0 >= TYPED_KIND_COUNT => {
                let custom_owner =
                    CustomOwner { resource: kind.resource.clone(), target: TargetObject::from_entry(entry) };
                self.custom.insert(owner.uid.clone(), custom_owner);
                return;
            }
            (_, Some(entry)) => match find_cached_scale(entry, cluster) {
                Some((uid, replicas)) => (uid, Ok(replicas)),
                None => (&owner.uid, not_scalable()),
            },
        };
        self.cached.insert(uid.clone(), scale);
    }
}

/// Returns the uid and the replicas of a workload. All ReplicaSets of a rollout lead to the same Deployment.
fn find_cached_scale<'a>(owner: &'a MetadataEntry, cluster: &'a ClusterState) -> Option<(&'a String, i32)> {
    let (namespace, name) = (&owner.namespace, &owner.name);
    let replicas = match owner.kind {
        ReplicaSet::KIND => {
            let set = cluster.replica_sets.get(namespace, name)?;
            if let Some(reference) = pod::controller_of(&set.metadata)
                && let Some(deployment) = cluster.deployments.get(namespace, &reference.name)
                && deployment.metadata.uid.as_ref() == Some(&reference.uid)
            {
                return Some((&reference.uid, deployment.spec.as_ref()?.replicas?));
            }
            set.spec.as_ref()?.replicas
        }
        ReplicationController::KIND => {
            cluster.replication_controllers.get(namespace, name)?.spec.as_ref()?.replicas
        }
        StatefulSet::KIND => cluster.stateful_sets.get(namespace, name)?.spec.as_ref()?.replicas,
        _ => None,
    };
    Some((&owner.uid, replicas?))
}

/// Controllers without a scale are ignored if there are other controllers. The Job of a chart often has the labels of the
/// chart's Deployment, and would otherwise block every drain.
pub(super) fn sum_scales(
    scales: impl IntoIterator<Item = Result<i32, OwnerScaleError>>,
) -> Result<i32, OwnerScaleError> {
    let (not_scalable, others): (Vec<_>, Vec<_>) =
        scales.into_iter().partition(|scale| matches!(scale, Err(OwnerScaleError::NotScalable { .. })));
    let scales = if others.is_empty() { not_scalable } else { others };
    scales.into_iter().try_fold(0_i32, |sum, scale| Ok(sum.saturating_add(scale?)))
}

impl CustomOwner {
    pub(super) async fn read_scale(&self, client: &ApiClient) -> Result<i32, OwnerScaleError> {
        let (kind, name) = (self.resource.kind.clone(), self.target.name.clone());
        let collection = DynamicObject::url_path(&self.resource, Some(&self.target.namespace));
        let path = format!("{collection}/{name}/scale");
        match get_json::<Scale>(client, &path).await {
            Ok(scale) => Ok(scale.spec.and_then(|spec| spec.replicas).unwrap_or(0)),
            Err(error) if error.status_code() == Some(404) => Err(OwnerScaleError::NotScalable { kind }),
            Err(error) => {
                tracing::debug!(%error, path, "reading scale failed, will retry");
                Err(OwnerScaleError::Unreadable { kind, name })
            }
        }
    }

    #[cfg(test)]
    pub(super) fn simulate_scale(&self, api: &crate::testing::SimulatedApi) -> Result<i32, OwnerScaleError> {
        let object =
            &api.objects[&(self.target.kind, self.target.namespace.clone(), self.target.name.clone())];
        serde_json::from_value(object["spec"]["replicas"].clone())
            .map_err(|_| OwnerScaleError::NotScalable { kind: self.resource.kind.clone() })
    }
}
