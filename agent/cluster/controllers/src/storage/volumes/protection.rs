//! The finalizers that keep a claim while a pod uses it, and a volume while a claim is bound to it.

use std::sync::Arc;

use api_client::{ApiClient, ResourceApi};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube_core::ResourceExt;
use resources::rules::storage::pod_claim_names;
use scheduler::CLAIM_DELETION_ANNOTATION;
use serde_json::json;
use volume_rules::is_ephemeral_claim;

use super::claim_reference;
use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::executor::any_object;
use crate::framework::write::{ApiWrite, ReconcileAction, TargetObject};
use crate::framework::write_error::ApiWriteError;
use crate::pod;

pub(super) const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";
pub(super) const PV_PROTECTION_FINALIZER: &str = "kubernetes.io/pv-protection";

/// Adds a finalizer that is missing. The API server sets it on new objects, but older objects do not have it, and a
/// replacement of the whole object drops it.
pub(super) fn add_finalizer<K: TypedKind>(object: &K, finalizer: &str) -> Option<ApiWrite> {
    let mut finalizers = object.meta().finalizers.clone().unwrap_or_default();
    if object.meta().deletion_timestamp.is_some() || finalizers.iter().any(|name| name == finalizer) {
        return None;
    }
    finalizers.push(finalizer.to_owned());
    Some(set_finalizers(object, &finalizers))
}

pub(super) fn remove_finalizer<K: TypedKind>(object: &K, finalizer: &str) -> Option<ApiWrite> {
    let mut finalizers = object.meta().finalizers.clone()?;
    finalizers.remove(finalizers.iter().position(|name| name == finalizer)?);
    Some(set_finalizers(object, &finalizers))
}

fn set_finalizers<K: TypedKind>(object: &K, finalizers: &[String]) -> ApiWrite {
    let version = object.meta().resource_version.as_deref();
    ApiWrite::patch_metadata(TargetObject::from_object(object), version, json!({"finalizers": finalizers}))
}

/// Completes the deletion of a claim if no pod uses it.
pub(super) fn unprotect_claim(claim: &PersistentVolumeClaim, cluster: &ClusterState) -> Vec<ApiWrite> {
    let is_in_use = protecting_pods(claim, cluster).next().is_some();
    match remove_finalizer(claim, PVC_PROTECTION_FINALIZER).filter(|_| !is_in_use) {
        Some(write) => vec![ApiWrite::Perform(Arc::new(RequireClaimUnused(claim.clone()))), write],
        None => Vec::new(),
    }
}

/// Completes the deletion of a volume that is not bound according to the cache.
pub(super) fn unprotect_volume(volume: &PersistentVolume, cluster: &ClusterState) -> Vec<ApiWrite> {
    let Some(write) = remove_finalizer(volume, PV_PROTECTION_FINALIZER) else { return Vec::new() };
    confirm_claim(volume, cluster).into_iter().chain([write]).collect()
}

/// Asks the API whether the cache is right about the claim to which a volume refers.
pub(super) fn confirm_claim(volume: &PersistentVolume, cluster: &ClusterState) -> Option<ApiWrite> {
    let reference = claim_reference(volume)?;
    let (namespace, name) = (reference.namespace.as_deref()?, reference.name.as_deref()?);
    Some(ApiWrite::confirm_cached(cluster, PersistentVolumeClaim::KIND, namespace, name))
}

/// Returns the pods that keep a deleted claim.
pub(super) fn protecting_pods<'a>(
    claim: &'a PersistentVolumeClaim,
    cluster: &'a ClusterState,
) -> impl Iterator<Item = &'a Pod> {
    let pods = cluster.pods.in_namespace(claim.metadata.namespace.as_deref().unwrap_or_default());
    pods.filter(move |p| protects_claim(p, claim))
}

/// A pod without a node does not use the claim yet, but waits for it.
fn protects_claim(p: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let has_released_claim = if is_ephemeral_claim(claim) {
        // In a foreground deletion, the pod waits for its ephemeral claims.
        p.metadata.deletion_timestamp.is_some()
            && (pod::is_pod_finished(p) || p.metadata.deletion_grace_period_seconds == Some(0))
    } else {
        // Once the claim has the annotation, its value decides whether the deletion continues.
        pod::is_pod_finished(p) && claim.annotations().contains_key(CLAIM_DELETION_ANNOTATION)
    };
    !has_released_claim
        && pod::assigned_node(p).is_some()
        && pod_claim_names(p).any(|name| Some(name) == claim.metadata.name.as_deref())
}

/// Fails if the API has a pod that uses the claim, so that the writes that follow are skipped.
#[derive(Debug)]
struct RequireClaimUnused(PersistentVolumeClaim);

impl ReconcileAction for RequireClaimUnused {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let pods =
                ResourceApi::<Pod>::namespaced(client.clone(), &self.0.namespace().unwrap_or_default());
            let is_user = |p: &mut Pod| {
                // This adds the claims of ephemeral volumes.
                resources::trim_pod_for_cache(p);
                protects_claim(p, &self.0)
            };
            if any_object(&pods, is_user).await.map_err(ApiWriteError::Api)? {
                return Err(ApiWriteError::OutdatedCache(format!(
                    "a pod with the claim {}",
                    self.0.name_any()
                )));
            }
            Ok(None)
        })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let is_user =
            |p: &Pod| p.metadata.namespace == self.0.metadata.namespace && protects_claim(p, &self.0);
        if api.all::<Pod>().iter().any(is_user) { Err((409, "InUse")) } else { Ok(None) }
    }
}
