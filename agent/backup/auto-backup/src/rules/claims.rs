//! Decides which claims a backup includes.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube_core::ResourceExt;
use local_volumes::is_application_path;
use resources::rules::storage::bound_volume_name;
use volume_rules::{
    BACKUP_ANNOTATION, BACKUP_TIME_ANNOTATION, LocalVolume, is_ephemeral_claim, read_backup_time,
};

use super::failure::{BackupFailure, FailureCause};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClaimDecision {
    Save {
        volume: String,
        node: String,
    },
    SaveHandMade {
        volume: String,
        path: PathBuf,
    },
    LeaveOut(&'static str),
    /// The user has to be told that the claim has no backup.
    Report(BackupFailure),
}

pub(crate) struct PlannedClaim {
    /// `NAMESPACE/NAME`.
    pub name: String,
    pub saved_at: Option<Timestamp>,
    pub decision: ClaimDecision,
}

/// Returns the claims that have a volume.
pub(crate) fn plan_claims(
    claims: &[PersistentVolumeClaim],
    volumes: &[PersistentVolume],
) -> Vec<PlannedClaim> {
    let plan = |claim: &PersistentVolumeClaim| {
        let volume =
            volumes.iter().find(|volume| volume.metadata.name.as_deref() == bound_volume_name(claim))?;
        let name = format!("{}/{}", claim.namespace()?, claim.name_any());
        Some(PlannedClaim { name, saved_at: read_backup_time(volume), decision: decide(claim, volume) })
    };
    claims.iter().filter_map(plan).collect()
}

/// Returns the path of a `local` or `hostPath` volume that Bramble has not provisioned.
pub(crate) fn hand_made_path(volume: &PersistentVolume) -> Option<&Path> {
    let spec = volume.spec.as_ref().filter(|_| LocalVolume::parse(volume).is_none())?;
    spec.local
        .as_ref()
        .map(|local| &local.path)
        .or(spec.host_path.as_ref().map(|host| &host.path))
        .map(Path::new)
}

/// The annotation of a claim is not enough, because a user of one namespace must not make root read and write a path of
/// the node.
pub(crate) fn is_included_by_annotation(volume: &PersistentVolume) -> bool {
    parse_annotation(volume) == Ok(Some(true))
}

fn parse_annotation(object: &impl ResourceExt) -> Result<Option<bool>, FailureCause> {
    let mut is_on = None;
    for (name, value) in object.annotations().iter().filter(|(name, _)| name.starts_with(BACKUP_ANNOTATION)) {
        match (name.as_str(), value.trim()) {
            (BACKUP_ANNOTATION, "on" | "true") => is_on = Some(true),
            (BACKUP_ANNOTATION, "off" | "false") => return Ok(Some(false)),
            (BACKUP_TIME_ANNOTATION, _) if object.namespace().is_none() => {}
            _ => return Err(FailureCause::InvalidAnnotation),
        }
    }
    Ok(is_on)
}

fn decide(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> ClaimDecision {
    match parse_annotation(claim) {
        Err(cause) => return ClaimDecision::Report(cause.with_detail("")),
        Ok(Some(false)) => return ClaimDecision::LeaveOut("the claim has opted out"),
        Ok(_) if is_ephemeral_claim(claim) => {
            return ClaimDecision::LeaveOut("the claim is deleted with its pod");
        }
        Ok(_) => {}
    }
    if let Some(local) = LocalVolume::parse(volume) {
        return ClaimDecision::Save { volume: local.name, node: local.placement.node };
    }
    let Some(path) = hand_made_path(volume) else {
        return ClaimDecision::LeaveOut("a server or a CSI driver stores the volume");
    };
    match parse_annotation(volume) {
        Err(cause) => ClaimDecision::Report(cause.with_detail("")),
        Ok(Some(false)) => ClaimDecision::LeaveOut("the volume has opted out"),
        Ok(_) if !is_application_path(path) => {
            ClaimDecision::Report(FailureCause::SystemPath.with_detail(""))
        }
        Ok(Some(true)) => ClaimDecision::SaveHandMade { volume: volume.name_any(), path: path.to_owned() },
        Ok(None) => ClaimDecision::Report(FailureCause::UnsupportedVolume.with_detail(volume.name_any())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn data_on_a_node_is_saved_or_reported_unless_its_claim_opts_out() {
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["a"]}]});
        let local = json!({"metadata": {"name": "pvc-1", "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
            "spec": {"local": {"path": "/mnt/ssd/v"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        let by_hand = json!({"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": "/srv"}}});
        let decide = |annotations: Value, volume: &Value| {
            decide(
                &from_value(json!({"metadata": {"annotations": annotations}})).unwrap(),
                &from_value(volume.clone()).unwrap(),
            )
        };
        assert_eq!(
            decide(json!({}), &local),
            ClaimDecision::Save { volume: "pvc-1".into(), node: "a".into() }
        );
        assert_eq!(
            decide(json!({}), &by_hand),
            ClaimDecision::Report(FailureCause::UnsupportedVolume.with_detail("pv"))
        );
        let on = json!({"bramble.io/backup": "on"});
        let annotated = |path| json!({"metadata": {"name": "v", "annotations": on}, "spec": {"hostPath": {"path": path}}});
        assert_eq!(
            decide(on.clone(), &by_hand),
            ClaimDecision::Report(FailureCause::UnsupportedVolume.with_detail("pv"))
        );
        assert_eq!(
            decide(json!({}), &annotated("/etc/")),
            ClaimDecision::Report(FailureCause::SystemPath.with_detail(""))
        );
        assert_eq!(
            decide(json!({}), &annotated("/srv")),
            ClaimDecision::SaveHandMade { volume: "v".into(), path: "/srv".into() }
        );
        for volume in [&local, &by_hand] {
            assert!(matches!(
                decide(json!({"bramble.io/backup": "off"}), volume),
                ClaimDecision::LeaveOut(_)
            ));
        }
        for mistake in [json!({"bramble.io/backup": "of"}), json!({"bramble.io/backups": "off"})] {
            assert_eq!(
                decide(mistake, &local),
                ClaimDecision::Report(FailureCause::InvalidAnnotation.with_detail(""))
            );
        }
    }
}
