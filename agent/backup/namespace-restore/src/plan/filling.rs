//! Plans a restore into objects that come from Git. Only the data and its passwords come from the backup.

use resources::{array_at, pod_references_object};
use serde_json::{Value, json};

use super::claims::{RestorableVolumes, is_hand_made, is_local_claim, parse_local_volume};
use super::{MANIFEST_ANNOTATION, NamespacePlan, SYSTEM_NAMESPACES};
use crate::error::{NamespaceRestoreError, Result};
use crate::object::{CLAIMS, PODS, RESTORED_ANNOTATION, SECRETS, StateObject, StoredKey, VOLUMES};
use crate::saved::SavedNamespace;
use crate::state::ClusterObjects;

const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The field managers with which kubectl, Flux and Argo CD apply the owner's files on the server.
const FILE_MANAGERS: [&str; 3] = ["kubectl", "kustomize-controller", "argocd-controller"];

fn is_from_files(object: &StateObject) -> bool {
    let applies_files = |entry: &Value| {
        entry["operation"] == "Apply" && FILE_MANAGERS.iter().any(|name| entry["manager"] == *name)
    };
    [MANIFEST_ANNOTATION, LAST_APPLIED_ANNOTATION].iter().any(|name| object.annotation(name).is_some())
        || array_at(&object.value, "/metadata/managedFields").iter().any(applies_files)
}

/// The owner may have changed passwords since an earlier restore. A later restore therefore writes only the Secrets that pods
/// use together with claims that are still to be filled.
fn may_restore_secret(secret: &StoredKey, state: &ClusterObjects) -> bool {
    let select =
        |resource| state.select(move |key| key.namespace == secret.namespace && key.resource() == resource);
    let (filled, unfilled): (Vec<_>, Vec<_>) =
        select(CLAIMS).partition(|claim| claim.annotation(RESTORED_ANNOTATION).is_some());
    let is_used_with = |claims: &[StateObject]| {
        select(PODS).any(|pod| {
            let uses = |plural, name| pod_references_object(&pod.value["spec"], plural, name);
            uses("secrets", &secret.name)
                && claims.iter().any(|claim| uses("persistentvolumeclaims", &claim.key.name))
        })
    };
    filled.is_empty() || (is_used_with(&unfilled) && !is_used_with(&filled))
}

/// A StatefulSet creates the claims of a replica only after the earlier replicas have become ready.
fn is_claim_of_replica(claim: &StateObject, state: &ClusterObjects) -> bool {
    let Some((prefix, ordinal)) = claim.key.name.rsplit_once('-') else { return false };
    let mut sets = state
        .select(|key| key.resource() == ("apps", "statefulsets") && key.namespace == claim.key.namespace);
    sets.any(|set| {
        let has_prefix = |template: &Value| {
            template["metadata"]["name"]
                .as_str()
                .is_some_and(|name| prefix == format!("{name}-{}", set.key.name))
        };
        let replicas = set.value["spec"]["replicas"].as_u64().unwrap_or(1);
        ordinal.parse().is_ok_and(|ordinal: u64| ordinal < replicas)
            && array_at(&set.value, "/spec/volumeClaimTemplates").iter().any(has_prefix)
    })
}

impl NamespacePlan {
    /// The plan has no changes if all claims have been restored before.
    pub fn fill_claims(
        saved: &SavedNamespace,
        present: &ClusterObjects,
        sources: &RestorableVolumes<'_>,
    ) -> Result<Self> {
        let mut plan = Self::begin(&saved.name, present)?;
        // This plan would let pods start with objects that are only partly restored.
        if plan.marker.as_ref().is_some_and(|marker| marker.blocks_pods && !marker.fills_claims) {
            return Err(NamespaceRestoreError::OtherRestoreUnfinished(saved.name.clone()));
        }
        for claim in saved.objects.iter().filter(|object| object.is(CLAIMS)) {
            plan.add_data(claim, saved, present, sources);
        }
        if plan.has_changes() {
            for secret in saved.objects.iter().filter(|object| object.is(SECRETS)) {
                plan.add_secret(secret, present);
            }
            plan.add_pods_without_controller(saved, present);
        }
        Ok(plan.into_sorted())
    }

    fn add_data(
        &mut self,
        claim: &StateObject,
        saved: &SavedNamespace,
        state: &ClusterObjects,
        sources: &RestorableVolumes<'_>,
    ) {
        let volume_name = claim.text("/spec/volumeName");
        let Some(volume) = saved.volumes.iter().find(|volume| volume.key.name == volume_name) else { return };
        let Some(snapshot) = sources.find_current_snapshot(claim, volume) else {
            return self.add_step("keep", claim, "the backup lacks its data");
        };
        // The cluster's own pods would have to stop.
        if SYSTEM_NAMESPACES.contains(&saved.name.as_str()) {
            let command = format!("kube-config volume restore {} --key FILE", snapshot.claim);
            return self.add_step("skip", claim, &format!("`{command}` restores it"));
        }
        let former_node = parse_local_volume(volume).map(|local| local.placement.node);
        let Some(present) = state.get(&claim.key) else {
            if former_node.is_none() || !is_claim_of_replica(claim, state) {
                return self.add_step(
                    "skip",
                    claim,
                    "this cluster lacks the claim: create it, and repeat the command",
                );
            }
            self.add_write(claim, claim.to_manifest(), None, "for a replica that has not started yet");
            return self.add_volume(claim, snapshot, former_node, saved, state);
        };
        // A claim that waits for its first pod will get the hand-made volume that it had before.
        let present_volume = Some(present.text("/spec/volumeName")).filter(|name| !name.is_empty());
        match state.find(VOLUMES, "", present_volume.unwrap_or(volume_name)).filter(is_hand_made) {
            _ if present.annotation(RESTORED_ANNOTATION).is_some() => {
                self.add_step("done", claim, "it has been restored before, and keeps its present files")
            }
            Some(volume) => self.add_hand_made_volume(claim, &volume, Some(snapshot), state),
            None if is_local_claim(&present, state) => {
                self.add_volume(claim, snapshot, former_node, saved, state)
            }
            None => {
                self.add_step("skip", claim, "it has another kind of volume, which cannot get the backup")
            }
        }
    }

    /// A chart or an operator has generated new passwords, but the restored data needs the saved passwords.
    fn add_secret(&mut self, saved: &StateObject, state: &ClusterObjects) {
        if saved.is_account_token()
            || saved.text("/type") == "helm.sh/release.v1"
            || !may_restore_secret(&saved.key, state)
        {
            return;
        }
        let Some(present) = state.get(&saved.key) else {
            return self.add_write(saved, saved.to_manifest(), None, "");
        };
        // A newer chart can have added entries.
        let mut manifest = present.to_manifest();
        for (name, value) in saved.value["data"].as_object().into_iter().flatten() {
            manifest["data"][name] = value.clone();
        }
        // The issuer of a certificate has also told its clients which CA to trust.
        if present.matches_manifest(&manifest) || present.text("/type") == "kubernetes.io/tls" {
            return;
        }
        if is_from_files(&present) {
            return self.add_step(
                "keep",
                saved,
                "it comes from your files, but the data may need its saved values",
            );
        }
        self.add_copy_of_secret(&present, state);
        self.add_write(saved, manifest, Some(&present), "the data may need its saved values");
    }

    /// The files that the restore puts aside need the present passwords, and a new cluster has no backup of them.
    fn add_copy_of_secret(&mut self, present: &StateObject, state: &ClusterObjects) {
        let StoredKey { namespace, name, .. } = &present.key;
        let mut keys = (1..)
            .map(|number: u32| StoredKey::new(SECRETS, namespace, &format!("{name:.220}-replaced-{number}")));
        let Some(key) = keys.find(|key| state.get(key).is_none()) else { return };
        let metadata = json!({"name": key.name, "namespace": namespace});
        let value = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": present.value["data"]});
        let copy = StateObject { key, value };
        self.add_write(&copy, copy.value.clone(), None, "with the present values");
    }

    /// The restore deletes all pods. After an interruption, only the backup still has those without a controller.
    fn add_pods_without_controller(&mut self, saved: &SavedNamespace, state: &ClusterObjects) {
        let present = state.select(|key| key.namespace == saved.name && key.resource() == PODS);
        let was_interrupted = self.marker.as_ref().is_some_and(|marker| marker.blocks_pods);
        let deleted = saved
            .objects
            .iter()
            .filter(|pod| was_interrupted && pod.is(PODS) && state.get(&pod.key).is_none());
        for pod in present.chain(deleted.cloned()).filter(|pod| !state.is_derived(pod) && !pod.is_finished())
        {
            self.add_write(&pod, pod.to_manifest(), state.get(&pod.key).as_ref(), "");
        }
    }
}
