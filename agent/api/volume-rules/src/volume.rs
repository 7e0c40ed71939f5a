//! What the PersistentVolume of a local volume says.

use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::jiff::Timestamp;
use resources::rules::storage::{
    EPOCH_ANNOTATION, PROVISIONED_BY_ANNOTATION, is_local_provisioner, storage_bytes,
};
use resources::validation::names::validate_dns_subdomain;

use crate::settings::{
    COPY_INTERVAL_ANNOTATION, COPY_NODE_ANNOTATION, DEFAULT_COPY_INTERVAL_ANNOTATION,
    ENFORCE_SIZE_ANNOTATION, KEEP_DELETED_ANNOTATION, RECOVER_AFTER_ANNOTATION, find_value, parse_duration,
};
use crate::transfer::{TransferKind, TransferStep, TransferredVolume, VolumePlacement, VolumeTransfer};

/// A [`VolumeTransfer`] as JSON.
pub const TRANSFER_ANNOTATION: &str = "bramble.io/transfer";
/// See [`initial_revision`].
pub const INITIAL_REVISION_ANNOTATION: &str = "bramble.io/initial-revision";
/// Why the last transfer was given up, why it does not advance, or which files it has lost.
pub(crate) const TRANSFER_ERROR_ANNOTATION: &str = "bramble.io/transfer-error";
/// What the user has to know about the last transfer, although it has succeeded.
pub(crate) const TRANSFER_WARNING_ANNOTATION: &str = "bramble.io/transfer-warning";
/// With the value `off`, automatic backups leave out a claim.
pub const BACKUP_ANNOTATION: &str = "bramble.io/backup";
/// When the newest automatic backup of a volume began, in RFC 3339.
pub const BACKUP_TIME_ANNOTATION: &str = "bramble.io/backup-time";
/// A nightly backup is overdue at this age.
pub const MAX_BACKUP_AGE: Duration = Duration::from_secs(36 * 3600);
pub const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The reason in the status of a Released volume if its claim was deleted in this cluster.
pub const CLAIM_DELETED_REASON: &str = "ClaimDeleted";

/// Returns the revision of a volume before it was first annotated for copies or a transfer. A node compares it with the
/// revision at which it joined, to tell a new volume from one that was on an earlier card.
pub fn initial_revision(volume: &PersistentVolume) -> u64 {
    let annotation = find_value(volume.metadata.annotations.as_ref(), INITIAL_REVISION_ANNOTATION);
    let text = annotation.map(|(_, value)| value).or(volume.metadata.resource_version.as_deref());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub fn read_backup_time(volume: &PersistentVolume) -> Option<Timestamp> {
    find_value(volume.metadata.annotations.as_ref(), BACKUP_TIME_ANNOTATION)?.1.parse().ok()
}

/// Whether a volume is deleted with its data, and not only its object.
pub fn is_reclaimed(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.reason.as_deref()) == Some(CLAIM_DELETED_REASON)
        && volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref())
            == Some("Delete")
}

/// A volume that Bramble has provisioned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalVolume {
    pub name: String,
    /// `NAMESPACE/NAME`, or empty. The API accepts any text in a `claimRef`, but this has only valid names, which are safe
    /// in a printed command.
    pub claim: String,
    pub path: PathBuf,
    pub placement: VolumePlacement,
    pub copy_interval: Option<Duration>,
    /// True if the interval is the cluster's. Such a copy uses only spare time and space.
    pub has_default_copy: bool,
    pub copy_node: Option<String>,
    pub recover_after: Option<Duration>,
    pub claimed_bytes: u64,
    pub size_limit: Option<u64>,
    /// True if the data is not kept after the deletion of the claim.
    pub is_erased_with_claim: bool,
    pub transfer: Option<VolumeTransfer>,
    pub transfer_error: Option<String>,
    pub transfer_warning: Option<String>,
}

impl LocalVolume {
    /// For work on a node's files when the PersistentVolume is deleted or unavailable. The volume has no transfer.
    pub fn from_name(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Returns `None` for other volumes.
    pub fn parse(volume: &PersistentVolume) -> Option<Self> {
        let annotation = |name| find_value(volume.metadata.annotations.as_ref(), name);
        let value = |name| annotation(name).map(|(_, value)| value);
        let name = volume.metadata.name.clone().filter(|name| name.starts_with("pvc-"))?;
        let spec = volume
            .spec
            .as_ref()
            .filter(|_| value(PROVISIONED_BY_ANNOTATION).is_some_and(is_local_provisioner))?;
        let terms = &spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
        let requirements = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
        let node =
            requirements.filter(|r| r.key == HOSTNAME_LABEL).find_map(|r| r.values.as_ref()?.first())?;
        let epoch = value(EPOCH_ANNOTATION).and_then(|text| text.parse().ok()).unwrap_or(0);
        let placement = VolumePlacement { node: node.clone(), epoch };
        let transfer = value(TRANSFER_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
        let claim =
            spec.claim_ref.as_ref().and_then(|claim| claim.namespace.as_ref().zip(claim.name.as_ref()));
        let is_name = |name: &str| validate_dns_subdomain(name).is_empty();
        let claim = claim.filter(|(namespace, name)| is_name(namespace) && is_name(name));
        let duration = |name| parse_duration(annotation(name)).ok().flatten();
        let (interval, default_interval) =
            (duration(COPY_INTERVAL_ANNOTATION), duration(DEFAULT_COPY_INTERVAL_ANNOTATION));
        let claimed_bytes = storage_bytes(spec.capacity.as_ref()).unsigned_abs();
        Some(Self {
            claim: claim.map(|(namespace, name)| format!("{namespace}/{name}")).unwrap_or_default(),
            path: spec.local.as_ref()?.path.clone().into(),
            copy_interval: interval.or(default_interval),
            has_default_copy: interval.is_none() && default_interval.is_some(),
            recover_after: duration(RECOVER_AFTER_ANNOTATION),
            claimed_bytes,
            copy_node: value(COPY_NODE_ANNOTATION).map(str::to_owned),
            size_limit: value(ENFORCE_SIZE_ANNOTATION).map(|_| claimed_bytes),
            is_erased_with_claim: value(KEEP_DELETED_ANNOTATION) == Some("false"),
            transfer: transfer.map(|transfer| complete_legacy_transfer(transfer, &name, &placement)),
            transfer_error: value(TRANSFER_ERROR_ANNOTATION).map(str::to_owned),
            transfer_warning: value(TRANSFER_WARNING_ANNOTATION).map(str::to_owned),
            name,
            placement,
        })
    }

    /// Returns this volume's part of its transfer.
    pub fn transferred(&self) -> Option<&TransferredVolume> {
        self.transfer.as_ref()?.volumes.iter().find(|volume| volume.name == self.name)
    }

    /// Returns this volume's part of a move that the new node has not confirmed. The old node has all data meanwhile.
    pub fn unconfirmed_move(&self) -> Option<&TransferredVolume> {
        let transfer = self.transfer.as_ref()?;
        self.transferred().filter(|part| {
            transfer.changes(part)
                && transfer.kind == TransferKind::Move
                && transfer.step == TransferStep::Activate
        })
    }

    /// Whether no pod may begin to use the volume.
    pub fn is_stopped(&self) -> bool {
        let step = self.transfer.as_ref().map(|transfer| transfer.step);
        matches!(step, Some(TransferStep::Stop | TransferStep::Activate))
            || self.transferred().is_some_and(|part| part.interrupted.is_some())
            || self.former_volume().is_some()
    }

    /// Returns the ID of the data that this volume is taking over. Pods that use the present directory then have to end,
    /// also on the new node.
    pub fn former_volume(&self) -> Option<&str> {
        self.transferred()?.former_volume.as_deref()
    }

    /// Returns this volume's activation without the other volumes.
    pub(crate) fn own_activation(&self) -> Option<VolumeTransfer> {
        let transfer = self.transfer.as_ref().filter(|transfer| transfer.step == TransferStep::Activate)?;
        Some(VolumeTransfer { volumes: vec![self.transferred()?.clone()], ..transfer.clone() })
    }

    /// Whether the volume's node sends copies at their interval.
    pub fn allows_regular_copies(&self) -> bool {
        self.transfer.as_ref().is_none_or(|transfer| transfer.step == TransferStep::Release)
    }

    /// Whether the volume should be copied, but the leader has found no node for the copy.
    pub fn lacks_copy_node(&self) -> bool {
        self.copy_interval.is_some() && self.copy_node.is_none()
    }

    /// Returns the node that may receive a copy now.
    pub fn expected_receiver(&self) -> Option<&str> {
        match &self.transfer {
            Some(transfer) if matches!(transfer.step, TransferStep::Copy | TransferStep::Stop) => {
                Some(&transfer.node)
            }
            _ => self.copy_node.as_deref().filter(|_| self.allows_regular_copies()),
        }
    }
}

/// Earlier versions transfer one volume at a time, and do not list it. A move that has not yet changed the volume's node
/// stays without the list, so the leader begins it again.
fn complete_legacy_transfer(
    transfer: VolumeTransfer,
    name: &str,
    placement: &VolumePlacement,
) -> VolumeTransfer {
    let kind = match (transfer.step, &transfer.moved_from) {
        _ if !transfer.volumes.is_empty() => return transfer,
        (TransferStep::Recover | TransferStep::Activate, None) => TransferKind::Recovery,
        (TransferStep::Activate | TransferStep::Release, Some(_)) => TransferKind::Move,
        _ => return transfer,
    };
    let from = transfer.moved_from.clone().unwrap_or_else(|| placement.clone());
    let volume =
        TransferredVolume { name: name.to_owned(), from, epoch: placement.epoch, ..Default::default() };
    VolumeTransfer { kind, volumes: vec![volume], ..transfer }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn parse_volume(transfer: &str, claim_name: &str) -> LocalVolume {
        let annotations = json!({PROVISIONED_BY_ANNOTATION: "rancher.io/local-path", EPOCH_ANNOTATION: "9",
            TRANSFER_ANNOTATION: transfer});
        let term = json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": ["b"]}]});
        let spec = json!({"local": {"path": "/v"}, "claimRef": {"namespace": "home", "name": claim_name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        let object = json!({"metadata": {"name": "pvc-1", "annotations": annotations}, "spec": spec});
        LocalVolume::parse(&from_value(object).unwrap()).unwrap()
    }

    #[test]
    fn reference_that_no_claim_can_match_names_no_claim() {
        assert_eq!(parse_volume("", "db.data-0").claim, "home/db.data-0");
        assert_eq!(parse_volume("", "$(reboot)").claim, "");
    }

    #[test]
    fn transfers_of_f4480a1e_are_understood() {
        let parse = |transfer: &str| parse_volume(transfer, "db");
        let moved = parse(r#"{"id":"1","step":"Activate","node":"b","movedFrom":{"node":"a","epoch":3}}"#);
        let part = moved.unconfirmed_move().unwrap();
        assert_eq!((part.from.node.as_str(), part.epoch, &part.history), ("a", 9, &None));
        let recovered = parse(r#"{"id":"1","step":"Activate","node":"b"}"#);
        assert!(recovered.transferred().is_some() && recovered.unconfirmed_move().is_none());
        let stopped = parse(r#"{"id":"1","step":"Stop","node":"c"}"#);
        assert!(stopped.is_stopped() && stopped.transferred().is_none());
    }
}
