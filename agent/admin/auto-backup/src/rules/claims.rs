//! Decides which claims a backup includes.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube_core::ResourceExt;
use resources::rules::storage::bound_volume_name;
use volume_rules::{BACKUP_ANNOTATION, LocalVolume, is_ephemeral_claim, read_backup_time};

use super::failure::FailureCause;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClaimDecision {
    Save {
        volume: String,
        node: String,
    },
    LeaveOut(&'static str),
    /// The user has to be told that the claim has no backup.
    Report(FailureCause),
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

fn decide(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> ClaimDecision {
    for (name, value) in claim.annotations().iter().filter(|(name, _)| name.starts_with(BACKUP_ANNOTATION)) {
        match (name.as_str(), value.trim()) {
            (BACKUP_ANNOTATION, "on" | "true") => {}
            (BACKUP_ANNOTATION, "off" | "false") => {
                return ClaimDecision::LeaveOut("the claim has opted out");
            }
            _ => return ClaimDecision::Report(FailureCause::InvalidAnnotation),
        }
    }
    let is_on_node =
        volume.spec.as_ref().is_some_and(|spec| spec.local.is_some() || spec.host_path.is_some());
    match LocalVolume::parse(volume) {
        _ if is_ephemeral_claim(claim) => ClaimDecision::LeaveOut("the claim is deleted with its pod"),
        Some(local) => ClaimDecision::Save { volume: local.name, node: local.placement.node },
        None if is_on_node => ClaimDecision::Report(FailureCause::UnsupportedVolume),
        None => ClaimDecision::LeaveOut("a server or a CSI driver stores the volume"),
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
        let by_hand = json!({"spec": {"hostPath": {"path": "/srv"}}});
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
        assert_eq!(decide(json!({}), &by_hand), ClaimDecision::Report(FailureCause::UnsupportedVolume));
        for volume in [&local, &by_hand] {
            assert!(matches!(
                decide(json!({"bramble.io/backup": "off"}), volume),
                ClaimDecision::LeaveOut(_)
            ));
        }
        for mistake in [json!({"bramble.io/backup": "of"}), json!({"bramble.io/backups": "off"})] {
            assert_eq!(decide(mistake, &local), ClaimDecision::Report(FailureCause::InvalidAnnotation));
        }
    }
}
