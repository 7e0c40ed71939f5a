//! Decides where each claim gets its data.

use agent_socket::BackupSnapshot;
use api_client::convert_json;
use resources::rules::storage::is_local_provisioner;
use serde_json::Value;
use volume_rules::{BACKUP_ANNOTATION, LocalVolume, add_related_claims};

use super::NamespacePlan;
use crate::error::{NamespaceRestoreError, Result};
use crate::manifest::remove_fields;
use crate::object::{CLAIMS, STORAGE_CLASSES, StateObject, VOLUMES};
use crate::saved::SavedNamespace;
use crate::state::ClusterObjects;

const RESTORED_NOTE: &str = "the interrupted restore has brought back its data";

pub struct RestorableVolumes<'a> {
    /// Returns the snapshot of a PersistentVolume that belongs to the restored state.
    pub find_snapshot: &'a (dyn Fn(&str) -> Option<BackupSnapshot> + Sync),
    pub allows_empty_volumes: bool,
}

impl RestorableVolumes<'_> {
    pub(super) fn find_current_snapshot(
        &self,
        claim: &StateObject,
        volume: &StateObject,
    ) -> Option<BackupSnapshot> {
        let is_left_out =
            has_opted_out(claim) || (parse_local_volume(volume).is_none() && has_opted_out(volume));
        (self.find_snapshot)(&volume.key.name).filter(|_| !is_left_out)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct PlannedVolume {
    pub claim: String,
    pub snapshot: BackupSnapshot,
    /// True if the claim is bound to a volume, which a backup for undoing can save.
    pub replaces_data: bool,
    /// True if the claim will bind to a volume that `kube-config volume undelete` has reserved for it.
    pub replaces_reserved_data: bool,
    /// The other claims of the same pods.
    pub related_claims: Vec<String>,
    /// The volume's node in the backup. `None` if a present volume determines the node.
    pub former_node: Option<String>,
}

/// A `local` or `hostPath` volume whose directory may have been emptied. The state does not tell.
#[derive(Debug, PartialEq, Eq)]
pub struct PlannedHostVolume {
    pub claim: String,
    /// The PersistentVolume.
    pub volume: Value,
    pub snapshot: Option<BackupSnapshot>,
}

pub(super) fn parse_local_volume(volume: &StateObject) -> Option<LocalVolume> {
    LocalVolume::parse(&convert_json(&volume.value).ok()?)
}

pub(super) fn is_hand_made(volume: &StateObject) -> bool {
    let has_path = ["local", "hostPath"].iter().any(|source| volume.value["spec"][source].is_object());
    has_path && parse_local_volume(volume).is_none()
}

/// The last snapshot before an opt-out is never deleted, and can be months old.
fn has_opted_out(object: &StateObject) -> bool {
    matches!(object.annotation(BACKUP_ANNOTATION).map(str::trim), Some("off" | "false"))
}

fn is_retained(volume: &StateObject) -> bool {
    volume.text("/spec/persistentVolumeReclaimPolicy") == "Retain" && !volume.is_being_deleted()
}

/// Whether a claim has a local volume, or will get one.
pub(super) fn is_local_claim(claim: &StateObject, state: &ClusterObjects) -> bool {
    match claim.text("/spec/volumeName") {
        "" => (state.find(STORAGE_CLASSES, "", claim.text("/spec/storageClassName")))
            .is_none_or(|class| is_local_provisioner(class.text("/provisioner"))),
        name => state.find(VOLUMES, "", name).as_ref().and_then(parse_local_volume).is_some(),
    }
}

fn list_related_claims(saved: &SavedNamespace, claim: &str) -> Vec<String> {
    let mut claims = vec![claim.to_owned()];
    add_related_claims(&mut claims, &Vec::from_iter(saved.claim_groups.iter().cloned()));
    claims.split_off(1)
}

impl NamespacePlan {
    pub(super) fn add_claims(
        &mut self,
        saved: &SavedNamespace,
        state: &ClusterObjects,
        sources: &RestorableVolumes<'_>,
    ) -> Result<()> {
        let mut lost_claims = Vec::new();
        for claim in saved.objects.iter().filter(|object| object.is(CLAIMS)) {
            let (present, mut manifest) = (state.get(&claim.key), claim.to_manifest());
            let full_name = format!("{}/{}", saved.name, claim.key.name);
            let Some(volume) =
                saved.volumes.iter().find(|volume| volume.key.name == claim.text("/spec/volumeName"))
            else {
                self.add_write(claim, manifest, present.as_ref(), "it had no volume");
                continue;
            };
            remove_fields(&mut manifest, "/spec", &["volumeName", "dataSource", "dataSourceRef"]);
            let mut note = String::new();
            let local = parse_local_volume(volume);
            let snapshot = sources.find_current_snapshot(claim, volume);
            let present_volume = present.as_ref().map_or("", |claim| claim.text("/spec/volumeName"));
            if let Some((local, snapshot)) = local.zip(snapshot.clone()) {
                if present.as_ref().is_some_and(|claim| !is_local_claim(claim, state)) {
                    return Err(NamespaceRestoreError::UnsuitableClaim(full_name));
                }
                self.add_volume(claim, snapshot, Some(local.placement.node), saved, state);
            } else if present_volume == volume.key.name && snapshot.is_some() {
                self.add_hand_made_volume(claim, volume, snapshot, state);
            } else if !present_volume.is_empty() {
                self.add_step("keep", claim, "its volume keeps its present data");
            } else if let Some(name) = self.reuse_volume(claim, volume, state) {
                note = format!(
                    "with {}the volume {name}",
                    if snapshot.is_some() { "" } else { "the present data of " }
                );
                if name == volume.key.name && (snapshot.is_some() || !sources.allows_empty_volumes) {
                    self.add_hand_made_volume(claim, volume, snapshot, state);
                }
                manifest["spec"]["volumeName"] = name.into();
            } else {
                note = "with an empty volume".to_owned();
                lost_claims.push(full_name);
            }
            self.add_write(claim, manifest, present.as_ref(), &note);
        }
        match lost_claims.is_empty() || sources.allows_empty_volumes {
            true => Ok(()),
            false => Err(NamespaceRestoreError::DataLost(lost_claims)),
        }
    }

    pub(super) fn add_volume(
        &mut self,
        claim: &StateObject,
        snapshot: BackupSnapshot,
        former_node: Option<String>,
        saved: &SavedNamespace,
        state: &ClusterObjects,
    ) {
        let has_local_volume = |name: &String| {
            let claim = state.find(CLAIMS, &saved.name, name);
            claim.is_some_and(|claim| {
                !claim.text("/spec/volumeName").is_empty() && is_local_claim(&claim, state)
            })
        };
        let name = &claim.key.name;
        let (replaces_data, related_claims) = (has_local_volume(name), list_related_claims(saved, name));
        if replaces_data && self.is_restored(claim, &snapshot) {
            return self.add_step("done", claim, RESTORED_NOTE);
        }
        let replaces_reserved_data = !replaces_data && find_reserved_volume(claim, state).is_some();
        let is_placed =
            replaces_data || replaces_reserved_data || related_claims.iter().any(has_local_volume);
        let former_node = former_node.filter(|_| !is_placed);
        self.volumes.push(PlannedVolume {
            claim: name.clone(),
            snapshot,
            replaces_data,
            replaces_reserved_data,
            related_claims,
            former_node,
        });
    }

    pub(super) fn add_hand_made_volume(
        &mut self,
        claim: &StateObject,
        saved: &StateObject,
        snapshot: Option<BackupSnapshot>,
        state: &ClusterObjects,
    ) {
        let volume = state.get(&saved.key).unwrap_or_else(|| saved.clone());
        if !is_hand_made(&volume) {
            return;
        }
        match &snapshot {
            Some(snapshot) if self.is_restored(claim, snapshot) => {
                return self.add_step("done", claim, RESTORED_NOTE);
            }
            Some(_) => {
                self.add_step("download", &volume, "only if its directory is on this node and has no files")
            }
            None => {}
        }
        self.host_volumes.push(PlannedHostVolume {
            claim: claim.key.name.clone(),
            volume: volume.value,
            snapshot,
        });
    }

    fn is_restored(&self, claim: &StateObject, snapshot: &BackupSnapshot) -> bool {
        self.marker.as_ref().is_some_and(|marker| {
            marker.blocks_pods && marker.restored_claims.get(&claim.key.name) == Some(&snapshot.id)
        })
    }

    /// Returns the name of a volume whose data has outlived the claim.
    fn reuse_volume(
        &mut self,
        claim: &StateObject,
        saved: &StateObject,
        state: &ClusterObjects,
    ) -> Option<String> {
        if let Some(reserved) = find_reserved_volume(claim, state) {
            return Some(reserved.key.name);
        }
        match state.get(&saved.key) {
            Some(volume) if volume.value["spec"]["claimRef"].is_null() => {}
            Some(volume) if is_retained(&volume) && refers_to_claim(&volume, claim) => {
                self.released_volumes.push(volume)
            }
            None if is_retained(saved) && parse_local_volume(saved).is_none() => {
                self.add_write(saved, saved.to_manifest(), None, "outside of the namespace")
            }
            _ => return None,
        }
        Some(saved.key.name.clone())
    }
}

fn refers_to_claim(volume: &StateObject, claim: &StateObject) -> bool {
    volume.text("/spec/claimRef/namespace") == claim.key.namespace
        && volume.text("/spec/claimRef/name") == claim.key.name
}

/// `kube-config volume undelete` creates such a volume.
fn find_reserved_volume(claim: &StateObject, state: &ClusterObjects) -> Option<StateObject> {
    let mut volumes = state.select(|key| key.resource() == VOLUMES);
    volumes.find(|volume| refers_to_claim(volume, claim) && volume.text("/spec/claimRef/uid").is_empty())
}
