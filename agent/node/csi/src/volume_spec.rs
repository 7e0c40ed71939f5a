//! Derives the parameters of a driver's calls from a pod, its volume and the CSIDriver. Does no I/O.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolume, PersistentVolumeClaimVolumeSource, Pod,
    SecretReference, Volume,
};
use k8s_openapi::api::storage::v1::CSIDriver;
use kube_core::ResourceExt;
use resources::rules::storage::{CsiVolumeId, ephemeral_volume_claim, is_attachment_required, sha256_hex};

use crate::drivers::driver::CsiDriver;
use crate::error::CsiError;
use crate::messages::{AccessMode, EnumValue, MountVolume, NodeCapability, StringMap, VolumeCapability};
use crate::mounts::record::{MountRecord, PodReference, VolumeMode};

/// Returns the claim that a volume of a pod names, or the claim of a generic ephemeral volume.
pub fn claim_of_volume(pod: &Pod, volume: &Volume) -> Option<PersistentVolumeClaimVolumeSource> {
    let ephemeral_claim =
        volume.ephemeral.as_ref().map(|_| ephemeral_volume_claim(&pod.name_any(), &volume.name));
    volume.persistent_volume_claim.clone().or(ephemeral_claim)
}

/// The volumes of a pod that have the same claim share one mount, which is read-only only if all of them are.
fn is_claim_read_only(pod: &Pod, volume_name: &str) -> bool {
    let volumes = || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claim =
        volumes().find(|volume| volume.name == volume_name).and_then(|volume| claim_of_volume(pod, volume));
    claim.is_some_and(|claim| {
        let mut claims = volumes().filter_map(|volume| claim_of_volume(pod, volume));
        claims.all(|other| other.claim_name != claim.claim_name || other.read_only == Some(true))
    })
}

/// A CSI volume of a pod, inline or persistent.
#[derive(Clone, Debug)]
pub struct PodVolume<'a> {
    pub(crate) pod: &'a Pod,
    name: &'a str,
    /// `None` for an inline volume.
    persistent_volume: Option<&'a PersistentVolume>,
    pub(crate) source: CSIPersistentVolumeSource,
    pub(crate) is_read_only: bool,
}

impl<'a> PodVolume<'a> {
    pub fn inline(pod: &'a Pod, name: &'a str, source: &CSIVolumeSource) -> Self {
        let secret = source.node_publish_secret_ref.as_ref();
        let source = CSIPersistentVolumeSource {
            driver: source.driver.clone(),
            volume_handle: format!("csi-{}", sha256_hex(&format!("{}{name}", pod.uid().unwrap_or_default()))),
            fs_type: source.fs_type.clone(),
            read_only: source.read_only,
            volume_attributes: source.volume_attributes.clone(),
            node_publish_secret_ref: secret.map(|secret| SecretReference {
                name: Some(secret.name.clone()),
                namespace: pod.namespace(),
            }),
            ..CSIPersistentVolumeSource::default()
        };
        Self { pod, name, persistent_volume: None, is_read_only: source.read_only == Some(true), source }
    }

    /// Returns `None` if the volume is not that of a CSI driver.
    pub fn persistent(pod: &'a Pod, name: &'a str, volume: &'a PersistentVolume) -> Option<Self> {
        let source = volume.spec.as_ref()?.csi.clone()?;
        let is_read_only = is_claim_read_only(pod, name) || source.read_only == Some(true);
        Some(Self { pod, name, persistent_volume: Some(volume), source, is_read_only })
    }

    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    pub(crate) fn is_inline(&self) -> bool {
        self.persistent_volume.is_none()
    }

    pub(crate) fn id(&self) -> CsiVolumeId {
        CsiVolumeId { driver: self.source.driver.clone(), handle: self.source.volume_handle.clone() }
    }

    fn volume_mode(&self) -> VolumeMode {
        match self.persistent_volume.and_then(|volume| volume.spec.as_ref()?.volume_mode.as_deref()) {
            Some("Block") => VolumeMode::Block,
            _ => VolumeMode::Filesystem,
        }
    }

    fn access_modes(&self) -> &[String] {
        self.persistent_volume
            .and_then(|volume| volume.spec.as_ref()?.access_modes.as_deref())
            .unwrap_or_default()
    }

    fn fs_group(&self) -> Option<i64> {
        self.pod.spec.as_ref()?.security_context.as_ref()?.fs_group
    }

    /// A driver without a CSIDriver has only persistent volumes.
    pub(crate) fn check_lifecycle_mode(&self, object: Option<&CSIDriver>) -> Result<(), CsiError> {
        let mode = if self.is_inline() { "Ephemeral" } else { "Persistent" };
        let modes = object.and_then(|object| object.spec.volume_lifecycle_modes.as_ref());
        if modes.map_or(!self.is_inline(), |modes| modes.iter().any(|other| other == mode)) {
            return Ok(());
        }
        Err(CsiError::UnsupportedLifecycleMode { driver: self.source.driver.clone(), mode })
    }

    /// The record of the volume when it is published for the pod.
    pub(crate) fn to_record(&self, object: Option<&CSIDriver>, node: &str) -> MountRecord {
        let needs_attachment = !self.is_inline() && is_attachment_required(object);
        MountRecord {
            driver_name: self.source.driver.clone(),
            volume_handle: self.source.volume_handle.clone(),
            spec_name: self.persistent_volume.map_or_else(|| self.name.to_owned(), ResourceExt::name_any),
            attachment: needs_attachment.then(|| self.id().attachment_name(node)),
            volume_mode: self.volume_mode(),
            pod: Some(PodReference { uid: self.pod.uid().unwrap_or_default(), volume: self.name.to_owned() }),
        }
    }

    /// As upstream, only the first access mode counts.
    fn access_mode(&self, driver: &CsiDriver) -> AccessMode {
        match self.access_modes().first().map(String::as_str) {
            Some("ReadOnlyMany") => AccessMode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => AccessMode::MultiNodeMultiWriter,
            _ if !driver.has_capability(NodeCapability::SingleNodeMultiWriter) => {
                AccessMode::SingleNodeWriter
            }
            Some("ReadWriteOncePod") => AccessMode::SingleNodeSingleWriter,
            _ => AccessMode::SingleNodeMultiWriter,
        }
    }

    pub(crate) fn capability(&self, driver: &CsiDriver) -> VolumeCapability {
        let group = self.fs_group().filter(|_| driver.has_capability(NodeCapability::VolumeMountGroup));
        let options = self.persistent_volume.and_then(|volume| volume.spec.as_ref()?.mount_options.clone());
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: options.unwrap_or_default(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        let is_block = self.volume_mode() == VolumeMode::Block;
        VolumeCapability {
            block: is_block.then_some(()),
            mount: (!is_block).then_some(mount),
            access_mode: Some(EnumValue { value: self.access_mode(driver) as i32 }),
        }
    }

    /// The `volume_context` of `NodePublishVolume`.
    pub(crate) fn publish_attributes(&self, object: Option<&CSIDriver>) -> StringMap {
        let mut attributes = self.source.volume_attributes.clone().unwrap_or_default();
        // Drivers trust these keys, and the author of a pod chooses the attributes of an inline volume.
        attributes.retain(|key, _| !self.is_inline() || !key.starts_with("csi.storage.k8s.io/"));
        if object.is_some_and(|object| object.spec.pod_info_on_mount == Some(true)) {
            let account = self.pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
            let pod_info = [
                ("pod.name", self.pod.name_any()),
                ("pod.namespace", self.pod.namespace().unwrap_or_default()),
                ("pod.uid", self.pod.uid().unwrap_or_default()),
                ("serviceAccount.name", account.unwrap_or_default()),
                ("ephemeral", self.is_inline().to_string()),
            ];
            attributes.extend(pod_info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value)));
        }
        attributes
    }

    /// Whether the kubelet gives the files to the pod's `fsGroup`.
    pub(crate) fn needs_fs_group(&self, driver: &CsiDriver, object: Option<&CSIDriver>) -> bool {
        let is_single_node =
            self.is_inline() || self.access_modes().iter().any(|mode| mode.starts_with("ReadWriteOnce"));
        let is_allowed = match object.and_then(|object| object.spec.fs_group_policy.as_deref()) {
            Some("File") => true,
            Some("None") => false,
            _ => is_single_node && self.source.fs_type.as_ref().is_some_and(|name| !name.is_empty()),
        };
        is_allowed
            && !self.is_read_only
            && self.volume_mode() == VolumeMode::Filesystem
            && !driver.has_capability(NodeCapability::VolumeMountGroup)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pod() -> Pod {
        let volumes = [("v", "a", false), ("read-only", "b", true), ("shared", "a", true)].map(|(name, claim, is_read_only)| {
            json!({"name": name, "persistentVolumeClaim": {"claimName": claim, "readOnly": is_read_only}})
        });
        let spec = json!({"containers": [], "securityContext": {"fsGroup": 7}, "volumes": volumes});
        from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec})).unwrap()
    }

    fn volume(access_mode: &str, fs_type: &str) -> PersistentVolume {
        let source = json!({"driver": "d", "volumeHandle": "h", "fsType": fs_type});
        from_value(json!({"metadata": {}, "spec": {"accessModes": [access_mode], "csi": source}})).unwrap()
    }

    fn driver_object(spec: Value) -> CSIDriver {
        from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    }

    fn driver_with(capability: NodeCapability) -> CsiDriver {
        CsiDriver { capabilities: vec![capability as i32], ..CsiDriver::default() }
    }

    #[test]
    fn fs_group_follows_the_policy_of_the_driver() {
        let (pod, driver) = (pod(), CsiDriver::default());
        for (policy, access_mode, fs_type, expected) in [
            ("ReadWriteOnceWithFSType", "ReadWriteOncePod", "ext4", true),
            ("ReadWriteOnceWithFSType", "ReadWriteOnce", "", false),
            ("ReadWriteOnceWithFSType", "ReadWriteMany", "nfs", false),
            ("File", "ReadWriteMany", "", true),
            ("None", "ReadWriteOnce", "ext4", false),
        ] {
            let (volume, object) =
                (volume(access_mode, fs_type), driver_object(json!({"fsGroupPolicy": policy})));
            let pod_volume = |name| PodVolume::persistent(&pod, name, &volume).unwrap();
            assert_eq!(
                pod_volume("v").needs_fs_group(&driver, Some(&object)),
                expected,
                "{policy} {access_mode}"
            );
            assert!(!pod_volume("read-only").needs_fs_group(&driver, Some(&object)));
            let own_driver = driver_with(NodeCapability::VolumeMountGroup);
            assert!(!pod_volume("v").needs_fs_group(&own_driver, Some(&object)));
            assert_eq!(pod_volume("v").capability(&own_driver).mount.unwrap().volume_mount_group, "7");
        }
    }

    #[test]
    fn claim_is_published_read_only_if_all_its_volumes_are() {
        let (pod, volume) = (pod(), volume("ReadWriteOnce", ""));
        let is_read_only = |name| PodVolume::persistent(&pod, name, &volume).unwrap().is_read_only();
        assert_eq!(["v", "read-only", "shared"].map(is_read_only), [false, true, false]);
    }

    #[test]
    fn only_newer_drivers_get_the_newer_access_modes() {
        let (pod, volume) = (pod(), volume("ReadWriteOncePod", ""));
        let volume = PodVolume::persistent(&pod, "v", &volume).unwrap();
        assert_eq!(volume.access_mode(&CsiDriver::default()), AccessMode::SingleNodeWriter);
        let driver = driver_with(NodeCapability::SingleNodeMultiWriter);
        assert_eq!(volume.access_mode(&driver), AccessMode::SingleNodeSingleWriter);
    }

    #[test]
    fn inline_volume_needs_the_consent_of_the_driver_and_cannot_name_another_pod() {
        let attributes = json!({"size": "1", "csi.storage.k8s.io/pod.namespace": "kube-system"});
        let (pod, source) =
            (pod(), from_value(json!({"driver": "d", "volumeAttributes": attributes})).unwrap());
        let volume = PodVolume::inline(&pod, "v", &source);
        let object =
            |mode: &str| driver_object(json!({"volumeLifecycleModes": [mode], "podInfoOnMount": true}));
        assert!(volume.check_lifecycle_mode(None).is_err());
        assert!(volume.check_lifecycle_mode(Some(&object("Persistent"))).is_err());
        volume.check_lifecycle_mode(Some(&object("Ephemeral"))).unwrap();
        assert_eq!(json!(volume.publish_attributes(None)), json!({"size": "1"}));
        assert_eq!(
            volume.publish_attributes(Some(&object("Ephemeral")))["csi.storage.k8s.io/pod.namespace"],
            "n"
        );
    }
}
