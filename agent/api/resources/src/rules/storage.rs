//! Rules for persistent volumes that the controllers, the scheduler and the kubelet share. The built-in
//! provisioner creates a volume as a directory on the node of the first pod that uses it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod,
};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::selectors::label_selector::Selector;

/// Begins the error about a local volume without its directory. The status page finds it in the event `FailedMount`.
pub const MISSING_DIRECTORY_PREFIX: &str = "the volume's directory";

/// The storage class that every cluster has. It has the name of k3s' class.
pub const LOCAL_PATH_CLASS: &str = "local-path";
/// The provisioner of the class `local-path`. It has the name of k3s' provisioner, so that manifests for k3s
/// work.
pub const LOCAL_PATH_PROVISIONER: &str = "rancher.io/local-path";
/// The name of the local-path provisioner in classes and volumes that earlier versions of Bramble created.
pub const LEGACY_PROVISIONER: &str = "bramble.io/local-path";
/// The directory on each node that holds local volumes, each in a directory with the volume's name.
pub const LOCAL_VOLUMES_DIR: &str = "/var/lib/bramble/volumes";
/// The annotation by which older claims and volumes name their class, instead of `spec.storageClassName`.
pub const STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The annotation of a claim with the node that the scheduler chose for the first pod that uses it.
pub const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
pub const PROVISIONED_BY_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// Marks a `claimRef` or a `volumeName` that the cluster has set, and not a user.
pub const BOUND_BY_CONTROLLER_ANNOTATION: &str = "pv.kubernetes.io/bound-by-controller";
pub const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
/// A number that grows whenever a local volume changes its node.
pub const EPOCH_ANNOTATION: &str = "bramble.io/epoch";
/// Pods and backups try these versions in this order. With 4.2, NFS-Ganesha before 6.2 returns zeros instead of the data.
pub const NFS_VERSIONS: [&str; 4] = ["4.1", "4.0", "4.2", "3"];

/// Returns the name of the newest class that the annotation marks as the default. So a new default can be set before the
/// old default is removed. IngressClasses follow the same rule.
pub fn newest_default_class<'a>(
    classes: impl IntoIterator<Item = &'a ObjectMeta>,
    annotation: &str,
) -> Option<&'a str> {
    let defaults = classes.into_iter().filter(|class| {
        class.annotations.as_ref().and_then(|all| all.get(annotation)).is_some_and(|value| value == "true")
    });
    defaults.max_by_key(|class| (&class.creation_timestamp, Reverse(&class.name)))?.name.as_deref()
}

pub fn pod_claim_names(pod: &Pod) -> impl Iterator<Item = &str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some(volume.persistent_volume_claim.as_ref()?.claim_name.as_str()))
}

/// Returns a volume source for the claim that is created for a generic ephemeral volume of a pod.
pub fn ephemeral_volume_claim(pod: &str, volume: &str) -> PersistentVolumeClaimVolumeSource {
    PersistentVolumeClaimVolumeSource { claim_name: format!("{pod}-{volume}"), read_only: None }
}

/// A claim has the name that a pod's generic ephemeral volume needs, but was not created for the pod.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("PVC {claim} was not created for pod {pod} (pod is not owner)")]
pub struct ClaimNotOwnedByPod {
    claim: String,
    pod: String,
}

/// Checks that the claim of a generic ephemeral volume was created for this pod.
pub fn check_claim_belongs_to_pod(
    claim: &PersistentVolumeClaim,
    pod: &Pod,
) -> Result<(), ClaimNotOwnedByPod> {
    let (claim, pod) = (&claim.metadata, &pod.metadata);
    let mut owners = claim.owner_references.iter().flatten();
    if owners.any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.uid.as_ref()) {
        return Ok(());
    }
    let name = |meta: &ObjectMeta| {
        let [namespace, name] = [&meta.namespace, &meta.name].map(|text| text.as_deref().unwrap_or_default());
        format!("{namespace}/{name}")
    };
    Err(ClaimNotOwnedByPod { claim: name(claim), pod: name(pod) })
}

/// Whether Bramble creates the volumes of this class, as directories on the node of the first pod that uses
/// them.
pub fn is_locally_provisioned(class: Option<&StorageClass>) -> bool {
    class.is_some_and(|class| is_local_provisioner(&class.provisioner))
}

/// Whether this is the name of Bramble's own provisioner, now or in earlier versions.
pub fn is_local_provisioner(name: &str) -> bool {
    [LOCAL_PATH_PROVISIONER, LEGACY_PROVISIONER].contains(&name)
}

/// Whether a volume is a directory that this cluster provisioned.
pub fn is_local_path(volume: &PersistentVolume) -> bool {
    let provisioner = volume.metadata.annotations.as_ref().and_then(|map| map.get(PROVISIONED_BY_ANNOTATION));
    provisioner.is_some_and(|provisioner| is_local_provisioner(provisioner))
}

/// Whether a claim of this class gets its volume only after the first pod that uses it was scheduled.
pub fn waits_for_first_consumer(class: Option<&StorageClass>) -> bool {
    let mode = class.and_then(|class| class.volume_binding_mode.as_deref());
    mode == Some("WaitForFirstConsumer") || is_locally_provisioned(class)
}

/// Whether the `claimRef` of a volume names this claim. A `claimRef` without uid reserves the volume for a
/// claim of that name.
pub fn is_volume_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let meta = &claim.metadata;
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).is_some_and(|reference| {
        reference.name == meta.name
            && reference.namespace == meta.namespace
            && reference.uid.as_ref().is_none_or(|uid| uid.is_empty() || Some(uid) == meta.uid.as_ref())
    })
}

/// Whether a volume is reserved for a claim and has the size and modes that the claim requests. A reservation overrides
/// the claim's class and selector. A `local-path` volume can grow, so recovered data also reaches a larger claim.
pub fn reserved_volume_satisfies_claim(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    is_volume_reserved_for(volume, claim) && (is_local_path(volume) || can_serve_claim(volume, claim))
}

/// Whether a volume is free and has the class, modes, size and labels that a claim requests. The volume's
/// node affinity is not checked.
pub fn volume_satisfies_claim(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else { return false };
    volume_spec.claim_ref.is_none()
        && volume_spec.storage_class_name.as_deref().unwrap_or_default() == storage_class_name(claim)
        && can_serve_claim(volume, claim)
        && claim_spec.selector.as_ref().is_none_or(|selector| {
            let labels = json!(volume.metadata.labels);
            Selector::from_label_selector(&json!(selector)).is_ok_and(|s| s.matches(Some(&labels)))
        })
}

fn can_serve_claim(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else { return false };
    let modes = volume_spec.access_modes.as_deref().unwrap_or_default();
    let volume_mode_or_default =
        |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    volume.metadata.deletion_timestamp.is_none()
        && volume_spec.volume_attributes_class_name.as_deref().unwrap_or_default()
            == claim_spec.volume_attributes_class_name.as_deref().unwrap_or_default()
        && claim_spec.access_modes.iter().flatten().all(|mode| modes.contains(mode))
        && volume_mode_or_default(&volume_spec.volume_mode) == volume_mode_or_default(&claim_spec.volume_mode)
        && storage_bytes(volume_spec.capacity.as_ref()) >= requested_storage_bytes(claim)
}

pub fn requested_storage_bytes(claim: &PersistentVolumeClaim) -> i64 {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    storage_bytes(resources.and_then(|resources| resources.requests.as_ref()))
}

/// Returns the quantity `storage` of a resource list in bytes, or 0 if it has none.
pub fn storage_bytes(amounts: Option<&BTreeMap<String, Quantity>>) -> i64 {
    let amount = amounts.and_then(|amounts| amounts.get("storage"));
    amount
        .and_then(|amount| crate::values::quantity::ResourceQuantity::parse(&amount.0).ok())
        .map_or(0, |q| q.value())
}

/// Identifies a volume of a CSI driver. Several PersistentVolumes can refer to the same one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CsiVolumeId {
    pub driver: String,
    pub handle: String,
}

const CSI_VOLUME_NAME_PREFIX: &str = "kubernetes.io/csi/";

impl CsiVolumeId {
    pub fn of_volume(volume: &PersistentVolume) -> Option<Self> {
        let source = volume.spec.as_ref()?.csi.as_ref()?;
        Some(Self { driver: source.driver.clone(), handle: source.volume_handle.clone() })
    }

    /// The name in `volumesInUse` and `volumesAttached` of a Node.
    pub fn unique_name(&self) -> String {
        format!("{CSI_VOLUME_NAME_PREFIX}{}^{}", self.driver, self.handle)
    }

    pub fn from_unique_name(name: &str) -> Option<Self> {
        let (driver, handle) = name.strip_prefix(CSI_VOLUME_NAME_PREFIX)?.split_once('^')?;
        Some(Self { driver: driver.to_owned(), handle: handle.to_owned() })
    }

    /// The name of the volume's VolumeAttachment for a node.
    pub fn attachment_name(&self, node: &str) -> String {
        format!("csi-{}", sha256_hex(&format!("{}{}{node}", self.handle, self.driver)))
    }
}

/// The hash in upstream's names for CSI volumes.
pub fn sha256_hex(text: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

/// Whether the volumes of a driver need a VolumeAttachment. They do if the driver has no CSIDriver object.
pub fn is_attachment_required(driver: Option<&CSIDriver>) -> bool {
    driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

/// Whether several nodes may use a volume at the same time.
pub fn is_multi_node_volume(volume: &PersistentVolume) -> bool {
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Returns the node that the scheduler chose for a claim.
pub fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotations = claim.metadata.annotations.as_ref()?;
    annotations.get(SELECTED_NODE_ANNOTATION).map(String::as_str).filter(|node| !node.is_empty())
}

/// Returns the name of the volume that a claim is bound to.
pub fn bound_volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the name of a claim's storage class, which may be empty.
pub fn storage_class_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default()
}

/// The values that [`parse_volume_duration`] accepts, for messages.
pub const VOLUME_DURATION_SYNTAX: &str = "a duration between 5s and a year, such as 10m or 24h, or off";

/// Parses the time between two copies, or until a recovery. Returns `None` for an invalid text, and `Some(None)` for `off`.
pub fn parse_volume_duration(text: &str) -> Option<Option<Duration>> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Some(None);
    }
    let duration = Duration::try_from(crate::values::time::parse_go_duration(text.trim())?).ok()?;
    (Duration::from_secs(5)..=Duration::from_secs(365 * 24 * 3600))
        .contains(&duration)
        .then_some(Some(duration))
}

/// The settings of the local volumes whose claim and class have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeDefaults {
    pub copy_interval: Option<Duration>,
    pub recover_after: Option<Duration>,
}

impl Default for VolumeDefaults {
    fn default() -> Self {
        Self { copy_interval: Some(Duration::from_secs(15 * 60)), recover_after: None }
    }
}
