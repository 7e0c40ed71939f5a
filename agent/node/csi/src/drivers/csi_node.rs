//! Publishes the registered drivers: in the node's CSINode, and as labels and an annotation of its Node.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use serde_json::json;
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::drivers::driver::CsiDriver;

/// Attachers and provisioners that are older than CSINodes read the IDs from this annotation.
const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// The time that drivers have to register again after a start of the agent. Their entries stay meanwhile.
const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(120);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Debug, thiserror::Error)]
enum PublishDriverError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the driver {driver} reports the topology {key}={value}, but the node's label has another value")]
    LabelConflict { driver: String, key: String, value: String },
}

/// Follows the drivers. A new UID of the Node means that the garbage collector has deleted the CSINode.
pub(crate) async fn publish_drivers(
    client: &ApiClient,
    node_name: &str,
    mut drivers: watch::Receiver<Vec<Arc<CsiDriver>>>,
    mut node_uid: watch::Receiver<Option<String>>,
) -> Infallible {
    let (grace_end, mut backoff, mut last_error) =
        (Instant::now() + REGISTRATION_GRACE_PERIOD, RETRY_BACKOFF, None);
    loop {
        node_uid.mark_unchanged();
        let by_name =
            drivers.borrow_and_update().iter().map(|driver| (driver.name.clone(), driver.clone())).collect();
        let keeps_others = Instant::now() < grace_end;
        let error = publish_once(client, node_name, &by_name, keeps_others).await.err();
        let is_unavailable = matches!(&error, Some(PublishDriverError::Api(error)) if error.status_code().is_none_or(|code| code >= 500));
        let error = error.map(|error| error.to_string());
        match &error {
            None => backoff.reset(),
            Some(_) if is_unavailable || error == last_error => {}
            Some(error) => tracing::warn!(error, "failed to publish CSI drivers"),
        }
        last_error = error;
        tokio::select! {
            Ok(()) = drivers.changed() => {}
            Ok(()) = node_uid.changed() => {}
            () = sleep_until(grace_end), if keeps_others => {}
            () = async { backoff.wait().await }, if last_error.is_some() => {}
            else => std::future::pending().await,
        }
    }
}

async fn publish_once(
    client: &ApiClient,
    node_name: &str,
    drivers: &BTreeMap<String, Arc<CsiDriver>>,
    keeps_others: bool,
) -> Result<(), PublishDriverError> {
    if drivers.is_empty() && keeps_others {
        return Ok(());
    }
    let (nodes, csi_nodes) =
        (ResourceApi::<Node>::all(client.clone()), ResourceApi::<CSINode>::all(client.clone()));
    let old_csi_node = csi_nodes.get_opt(node_name).await?;
    if drivers.is_empty() && old_csi_node.is_none() {
        return Ok(());
    }
    let (node, mut csi_node) = (nodes.get(node_name).await?, old_csi_node.clone().unwrap_or_default());
    let mut entries = csi_node.spec.drivers.clone();
    entries.retain(|entry| keeps_others && !drivers.contains_key(&entry.name));
    // One driver with a wrong topology does not affect the others.
    let (mut labels, mut result) = (BTreeMap::new(), Ok(()));
    for driver in drivers.values() {
        let segments = driver.info.accessible_topology.clone().unwrap_or_default().segments;
        match segments.iter().find(|(key, value)| node.labels().get(*key).is_some_and(|old| old != *value)) {
            Some((key, value)) => {
                result = Err(PublishDriverError::LabelConflict {
                    driver: driver.name.clone(),
                    key: key.clone(),
                    value: value.clone(),
                });
            }
            None => {
                labels.extend(segments.into_iter().filter(|(key, _)| !node.labels().contains_key(key)));
                entries.push(to_entry(driver));
            }
        }
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    let ids: BTreeMap<_, _> = entries.iter().map(|entry| (&entry.name, &entry.node_id)).collect();
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    if !labels.is_empty() || node.annotations().get(NODE_IDS_ANNOTATION) != ids.as_ref() {
        let patch = json!({"metadata": {"labels": labels, "annotations": {NODE_IDS_ANNOTATION: ids}}});
        nodes.patch(node_name, &Patch::Merge(patch)).await?;
    }
    // Entries are immutable, so a changed one is removed first.
    let is_changed = |old: &CSINodeDriver| entries.iter().any(|new| new.name == old.name && new != old);
    if csi_node.spec.drivers.iter().any(is_changed) {
        csi_node.spec.drivers.retain(|old| !is_changed(old));
        csi_node = csi_nodes.replace(node_name, &csi_node).await?;
    }
    csi_node.spec.drivers = entries;
    csi_node.metadata.name = Some(node_name.to_owned());
    csi_node.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node_name.to_owned(),
        uid: node.uid().unwrap_or_default(),
        ..OwnerReference::default()
    }]);
    match old_csi_node {
        None => drop(csi_nodes.create(&csi_node).await?),
        Some(old) if old != csi_node => drop(csi_nodes.replace(node_name, &csi_node).await?),
        Some(_) => {}
    }
    result
}

fn to_entry(driver: &CsiDriver) -> CSINodeDriver {
    let segments = driver.info.accessible_topology.iter().flat_map(|topology| topology.segments.keys());
    let limit = Some(driver.info.max_volumes_per_node).filter(|limit| *limit > 0);
    CSINodeDriver {
        name: driver.name.clone(),
        node_id: driver.info.node_id.clone(),
        topology_keys: Some(segments.cloned().collect::<Vec<_>>()).filter(|keys| !keys.is_empty()),
        allocatable: limit
            .map(|limit| VolumeNodeResources { count: Some(i32::try_from(limit).unwrap_or(i32::MAX)) }),
    }
}
