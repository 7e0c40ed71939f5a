//! The copies and size limits that users ask for in a class or a claim.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use resources::rules::storage::{VOLUME_DURATION_SYNTAX, VolumeDefaults, parse_volume_duration};
use resources::values::quantity::ResourceQuantity;

/// The time between two copies. Both a claim and its volume can have this annotation.
pub const COPY_INTERVAL_ANNOTATION: &str = "bramble.io/copy-interval";
/// A volume has this annotation instead of [`COPY_INTERVAL_ANNOTATION`] if the interval is the cluster's.
pub const DEFAULT_COPY_INTERVAL_ANNOTATION: &str = "bramble.io/default-copy-interval";
/// The node that keeps the copy. Both a claim and its volume can have this annotation.
pub const COPY_NODE_ANNOTATION: &str = "bramble.io/copy-node";
/// Both a claim and its volume can have this annotation.
pub const RECOVER_AFTER_ANNOTATION: &str = "bramble.io/recover-after";
pub const ENFORCE_SIZE_ANNOTATION: &str = "bramble.io/enforce-size";
/// With the value `false`, the data is erased with its claim. The leader copies it from a class to its volumes. It is no
/// parameter, because the parameters of an existing class cannot be changed.
pub const KEEP_DELETED_ANNOTATION: &str = "bramble.io/keep-deleted";

const COPY_INTERVAL_PARAMETER: &str = "copyInterval";
const COPY_NODE_PARAMETER: &str = "copyNode";
const ENFORCE_SIZE_PARAMETER: &str = "enforceSize";
const RECOVER_AFTER_PARAMETER: &str = "recoverAfter";
pub const CLASS_PARAMETERS: [&str; 4] =
    [COPY_INTERVAL_PARAMETER, COPY_NODE_PARAMETER, ENFORCE_SIZE_PARAMETER, RECOVER_AFTER_PARAMETER];
const CLAIM_ANNOTATIONS: [&str; 3] =
    [COPY_INTERVAL_ANNOTATION, COPY_NODE_ANNOTATION, RECOVER_AFTER_ANNOTATION];
/// Annotations of a claim that begin like this are meant as settings.
const SETTING_PREFIXES: [&str; 4] =
    ["bramble.io/copy", KEEP_DELETED_ANNOTATION, "bramble.io/recover", "bramble.io/enforce"];

/// The text is shown in an event of the claim.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeSettingsError {
    #[error("{name} is {value:?}, but must be {VOLUME_DURATION_SYNTAX}")]
    InvalidDuration { name: &'static str, value: String },
    #[error("{name} is {value:?}, but must be true or false")]
    InvalidBoolean { name: &'static str, value: String },
    #[error("the annotation {0} is not known: a claim can have {known}", known = CLAIM_ANNOTATIONS.join(", "))]
    UnknownAnnotation(String),
}

/// What a claim, its class and the cluster ask for.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct VolumeSettings {
    pub copy_interval: Option<Duration>,
    /// True if neither the claim nor its class sets an interval.
    pub uses_default_interval: bool,
    pub copy_node: Option<String>,
    pub recover_after: Option<Duration>,
    pub enforces_size: bool,
    pub is_erased_with_claim: bool,
    /// A setting that has no effect, because there are no copies.
    pub unused_setting: Option<&'static str>,
}

pub(crate) fn find_value<'a>(
    map: Option<&'a BTreeMap<String, String>>,
    key: &'static str,
) -> Option<(&'static str, &'a str)> {
    Some((key, map?.get(key)?.trim()))
}

pub(crate) fn parse_duration(
    setting: Option<(&'static str, &str)>,
) -> Result<Option<Duration>, VolumeSettingsError> {
    let Some((name, value)) = setting else { return Ok(None) };
    parse_volume_duration(value)
        .ok_or_else(|| VolumeSettingsError::InvalidDuration { name, value: value.to_owned() })
}

fn parse_boolean(setting: Option<(&'static str, &str)>) -> Result<Option<bool>, VolumeSettingsError> {
    let Some((name, value)) = setting else { return Ok(None) };
    value.parse().map(Some).map_err(|_| VolumeSettingsError::InvalidBoolean { name, value: value.to_owned() })
}

/// The claim of a generic ephemeral volume is deleted with its pod.
pub fn is_ephemeral_claim(claim: &PersistentVolumeClaim) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && owner.kind == "Pod")
}

/// Whether a claim or a volume has the copy interval `off`, with which its owner accepts the loss of the data.
pub fn has_opted_out(metadata: &ObjectMeta) -> bool {
    let interval = find_value(metadata.annotations.as_ref(), COPY_INTERVAL_ANNOTATION);
    interval.is_some_and(|(_, value)| parse_volume_duration(value) == Some(None))
}

/// Returns the annotations of a claim that are meant as settings of a local volume.
pub fn list_setting_annotations(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &str> {
    let names = claim.metadata.annotations.iter().flatten().map(|(name, _)| name.as_str());
    names.filter(|name| SETTING_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}

impl VolumeSettings {
    pub fn parse(
        claim: &PersistentVolumeClaim,
        class: Option<&StorageClass>,
        defaults: VolumeDefaults,
    ) -> Result<Self, VolumeSettingsError> {
        if let Some(name) = list_setting_annotations(claim).find(|name| !CLAIM_ANNOTATIONS.contains(name)) {
            return Err(VolumeSettingsError::UnknownAnnotation(name.to_owned()));
        }
        let annotation = |name| find_value(claim.metadata.annotations.as_ref(), name);
        let parameter = |name| find_value(class.and_then(|class| class.parameters.as_ref()), name);
        let copy_node = annotation(COPY_NODE_ANNOTATION).or(parameter(COPY_NODE_PARAMETER));
        let (copy_interval, uses_default_interval) = Self::parse_interval(claim, class, defaults)?;
        // A claim may switch off the copies of its class.
        let settings_for_copies = [
            annotation(RECOVER_AFTER_ANNOTATION)
                .filter(|(_, value)| parse_volume_duration(value) != Some(None)),
            annotation(COPY_NODE_ANNOTATION),
            copy_node.filter(|_| uses_default_interval),
        ];
        let unused_setting = settings_for_copies.into_iter().flatten().find(|_| copy_interval.is_none());
        let class_annotations = class.and_then(|class| class.metadata.annotations.as_ref());
        let keeps_deleted = parse_boolean(find_value(class_annotations, KEEP_DELETED_ANNOTATION))?;
        Ok(Self {
            copy_interval,
            uses_default_interval,
            unused_setting: unused_setting.map(|(name, _)| name),
            copy_node: copy_node.map(|(_, node)| node.to_owned()),
            recover_after: Self::parse_recover_after(claim, class, defaults)?,
            enforces_size: parse_boolean(parameter(ENFORCE_SIZE_PARAMETER))?.unwrap_or(false),
            is_erased_with_claim: keeps_deleted == Some(false) || is_ephemeral_claim(claim),
        })
    }

    /// Also returns whether the interval is the cluster's.
    fn parse_interval(
        claim: &PersistentVolumeClaim,
        class: Option<&StorageClass>,
        defaults: VolumeDefaults,
    ) -> Result<(Option<Duration>, bool), VolumeSettingsError> {
        let parameter =
            find_value(class.and_then(|class| class.parameters.as_ref()), COPY_INTERVAL_PARAMETER);
        match find_value(claim.metadata.annotations.as_ref(), COPY_INTERVAL_ANNOTATION).or(parameter) {
            None if !is_ephemeral_claim(claim) => Ok((defaults.copy_interval, true)),
            setting => Ok((parse_duration(setting)?, false)),
        }
    }

    /// Reads only the time after which the volume is recovered, so that the other settings may be invalid. A claim
    /// without copies does not inherit that time.
    pub fn parse_recover_after(
        claim: &PersistentVolumeClaim,
        class: Option<&StorageClass>,
        defaults: VolumeDefaults,
    ) -> Result<Option<Duration>, VolumeSettingsError> {
        let parameter =
            find_value(class.and_then(|class| class.parameters.as_ref()), RECOVER_AFTER_PARAMETER);
        match find_value(claim.metadata.annotations.as_ref(), RECOVER_AFTER_ANNOTATION) {
            None if matches!(Self::parse_interval(claim, class, defaults), Ok((None, _))) => Ok(None),
            None if parameter.is_none() => Ok(defaults.recover_after),
            annotation => parse_duration(annotation.or(parameter)),
        }
    }
}

/// Chooses a node for the copy of a volume on `own_node`, where the volume's pods can also run. It is the same for all
/// volumes of a node, because a pod needs its volumes together: one of `preferred_nodes` if possible.
/// It is never a node that `joined_without_vote`, which is not trusted with the data of other nodes.
pub fn choose_copy_node<'a>(
    own_node: &str,
    nodes: &[&'a Node],
    preferred_nodes: &[String],
    joined_without_vote: impl Fn(&str) -> bool,
) -> Option<&'a str> {
    let name = |node: &'a Node| node.metadata.name.as_deref().unwrap_or_default();
    let architecture = |node: &'a Node| node.metadata.labels.as_ref()?.get("kubernetes.io/arch");
    let disk_bytes = |node: &Node| {
        let size = node.status.as_ref()?.capacity.as_ref()?.get("ephemeral-storage")?;
        Some(ResourceQuantity::parse(&size.0).ok()?.value())
    };
    let own = nodes.iter().copied().find(|node| name(node) == own_node);
    let accepts_pods = |node: &Node| {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
            && taints.all(|taint| taint.effect == "PreferNoSchedule")
    };
    let is_eligible = |name: &str| name != own_node && !joined_without_vote(name);
    let candidates = nodes.iter().copied().filter(|node| is_eligible(name(node)) && accepts_pods(node));
    let rank = |node: &&'a Node| {
        let is_preferred = preferred_nodes.iter().any(|preferred| preferred == name(node));
        let has_small_disk = disk_bytes(node) < own.and_then(disk_bytes).map(|bytes| bytes / 3);
        // The next name in the alphabet spreads the copies over the nodes.
        (
            !is_preferred,
            architecture(node) != own.and_then(architecture),
            has_small_disk,
            name(node) < own_node,
            name(node),
        )
    };
    candidates.min_by_key(rank).map(name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn parse(annotations: Value, parameters: Value) -> Result<VolumeSettings, String> {
        let claim = from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        let class = from_value(json!({"metadata": {}, "provisioner": "", "parameters": parameters})).unwrap();
        VolumeSettings::parse(&claim, Some(&class), VolumeDefaults::default())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn claim_overrides_its_class() {
        let class = json!({"copyInterval": "1h", "enforceSize": "true"});
        let interval =
            |annotations| parse(annotations, class.clone()).unwrap().copy_interval.map(|time| time.as_secs());
        assert_eq!(interval(json!({})), Some(3600));
        assert_eq!(interval(json!({COPY_INTERVAL_ANNOTATION: " 1m30s\n"})), Some(90));
        assert_eq!(interval(json!({COPY_INTERVAL_ANNOTATION: "off"})), None);
        assert!(parse(json!({}), class).unwrap().enforces_size);
    }

    #[test]
    fn class_overrides_the_cluster_and_ephemeral_claims_get_no_default() {
        let defaults = VolumeDefaults { recover_after: Some(Duration::from_secs(60)), ..Default::default() };
        let owners =
            json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]);
        for (metadata, parameters, expected) in [
            (json!({}), json!({}), (Some(900), true, Some(60))),
            (json!({}), json!({"copyInterval": "1h", "recoverAfter": "2m"}), (Some(3600), false, Some(120))),
            (json!({}), json!({"copyInterval": "OFF"}), (None, false, None)),
            (
                json!({"annotations": {RECOVER_AFTER_ANNOTATION: "off"}}),
                json!({"recoverAfter": "2m"}),
                (Some(900), true, None),
            ),
            (json!({"ownerReferences": owners}), json!({}), (None, false, None)),
        ] {
            let claim = from_value(json!({"metadata": metadata})).unwrap();
            let class =
                from_value(json!({"metadata": {}, "provisioner": "", "parameters": parameters})).unwrap();
            let settings = VolumeSettings::parse(&claim, Some(&class), defaults).unwrap();
            let [interval, recovery] =
                [settings.copy_interval, settings.recover_after].map(|time| Some(time?.as_secs()));
            assert_eq!(
                (interval, settings.uses_default_interval, recovery),
                expected,
                "{metadata} {parameters}"
            );
        }
    }

    #[test]
    fn copy_of_a_large_disk_goes_to_another_large_disk() {
        let nodes = [("a", "1Ti"), ("b", "29Gi"), ("c", "500Gi")].map(|(name, size)| -> Node {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "capacity": {"ephemeral-storage": size}});
            from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
        });
        let choose = |own| choose_copy_node(own, &nodes.each_ref(), &[], |_| false).unwrap();
        assert_eq!(["a", "b", "c"].map(choose), ["c", "c", "a"]);
    }

    #[test]
    fn mistakes_are_named() {
        for (annotations, parameters, expected) in [
            (json!({COPY_INTERVAL_ANNOTATION: "5"}), json!({}), "must be a duration"),
            (json!({}), json!({"copyInterval": "-1h"}), "copyInterval is \"-1h\""),
            (json!({"bramble.io/copy-intervall": "1h"}), json!({}), "is not known"),
            (json!({}), json!({"enforceSize": "yes"}), "true or false"),
        ] {
            assert!(parse(annotations, parameters).unwrap_err().contains(expected), "{expected}");
        }
    }

    #[test]
    fn settings_that_need_copies_are_reported() {
        let unused = |annotations, parameters| parse(annotations, parameters).unwrap().unused_setting;
        let off = json!({RECOVER_AFTER_ANNOTATION: "5m", COPY_INTERVAL_ANNOTATION: "off"});
        assert_eq!(unused(off, json!({})), Some(RECOVER_AFTER_ANNOTATION));
        assert_eq!(unused(json!({}), json!({"copyNode": "a"})), None);
        let class = json!({"copyNode": "a", "copyInterval": "1h"});
        assert_eq!(unused(json!({COPY_INTERVAL_ANNOTATION: "off"}), class.clone()), None);
        assert_eq!(unused(json!({RECOVER_AFTER_ANNOTATION: "5m"}), class), None);
    }

    #[test]
    fn copy_goes_to_the_next_node_that_can_run_the_pods() {
        let node = |name: &str, architecture: &str, ready: &str| -> Node {
            let metadata = json!({"name": name, "labels": {"kubernetes.io/arch": architecture}});
            from_value(
                json!({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": ready}]}}),
            )
            .unwrap()
        };
        let nodes = [
            node("a", "arm64", "True"),
            node("b", "arm64", "True"),
            node("c", "arm", "True"),
            node("d", "arm64", "Unknown"),
        ];
        let nodes: Vec<&Node> = nodes.iter().collect();
        assert_eq!(
            ["a", "b", "c"].map(|own| choose_copy_node(own, &nodes, &[], |_| false).unwrap()),
            ["b", "a", "a"]
        );
        assert_eq!(choose_copy_node("a", &nodes, &["c".to_owned(), "d".to_owned()], |_| false), Some("c"));
        assert_eq!(choose_copy_node("a", &nodes[..1], &[], |_| false), None);
        assert_eq!(choose_copy_node("a", &nodes, &["b".to_owned()], |name| name == "b"), Some("c"));
        assert_eq!(choose_copy_node("a", &nodes, &[], |name| name != "a"), None);
    }
}
