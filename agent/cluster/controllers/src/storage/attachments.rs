//! Creates a VolumeAttachment for each node whose pods need a CSI volume, and deletes it when the node has unmounted
//! the volume. The driver's attacher acts on them.
//!
//! Two lists in the status of a Node keep a mounted volume attached. The kubelet adds a volume to `volumesInUse`, and
//! mounts it only if `volumesAttached` has it too. This controller removes it from `volumesAttached` before it detaches,
//! and only from a version of the Node that does not have it in use.
//!
//! Unlike upstream, no timeout detaches a volume from a silent node, which may still write to it.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::ApiEvent;
use api_client::node::is_node_ready;
use k8s_openapi::api::core::v1::{AttachedVolume, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{
    CSIDriver, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::ResourceExt;
use resources::rules::storage::{
    CsiVolumeId, bound_volume_name, is_attachment_required, is_multi_node_volume, pod_claim_names,
};

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::nodes::conditions::{OUT_OF_SERVICE_TAINT, is_out_of_service};
use crate::pod;

const COMPONENT: &str = "attachdetach-controller";
/// A node that still runs registers again within this time after its Node was deleted, and reports its volumes.
const NODE_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Keys contain the unique name of a volume, so all decisions about one volume are made in turn.
pub(crate) static ATTACH_DETACH_CONTROLLER: Controller = Controller {
    name: "persistentvolume-attach-detach-controller",
    reconcile: |_, name, cx| reconcile_attachments(name, cx),
    kind: None,
    owns: &[],
    watches: &[
        &Watch::<PersistentVolume>(|change| keys_of([change.object])),
        &Watch::<CSIDriver>(|change| keys_of(change.cluster.persistent_volumes.all())),
        &Watch::<PersistentVolumeClaim>(|change| keys_of(volume_of_claim(change.object, change.cluster))),
        &Watch::<VolumeAttachment>(|change| keys_of(volume_of_attachment(change.object, change.cluster))),
        &Watch(volumes_of_pod),
        &Watch(volumes_of_node),
    ],
};

fn keys_of<'a>(volumes: impl IntoIterator<Item = &'a PersistentVolume>) -> Vec<ObjectName> {
    volumes
        .into_iter()
        .filter_map(CsiVolumeId::of_volume)
        .map(|id| ObjectName::new("", &id.unique_name()))
        .collect()
}

fn volume_of_claim<'a>(
    claim: &PersistentVolumeClaim,
    cluster: &'a ClusterState,
) -> Option<&'a PersistentVolume> {
    cluster.persistent_volumes.get("", bound_volume_name(claim)?)
}

fn volume_of_attachment<'a>(
    attachment: &VolumeAttachment,
    cluster: &'a ClusterState,
) -> Option<&'a PersistentVolume> {
    cluster.persistent_volumes.get("", attachment.spec.source.persistent_volume_name.as_ref()?)
}

fn volumes_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let (namespace, cluster) =
        (change.object.metadata.namespace.as_deref().unwrap_or_default(), change.cluster);
    let claims = pod_claim_names(change.object);
    keys_of(
        claims.filter_map(|name| {
            volume_of_claim(cluster.persistent_volume_claims.get(namespace, name)?, cluster)
        }),
    )
}

fn volumes_of_node(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    let (cluster, node) = (change.cluster, change.object.metadata.name.as_ref());
    let attachments =
        cluster.volume_attachments.all().filter(|attachment| Some(&attachment.spec.node_name) == node);
    let mut keys = match change.other_version {
        Some(_) => keys_of(attachments.filter_map(|attachment| volume_of_attachment(attachment, cluster))),
        // Pods may already be bound to a new node, so any volume may need an attachment to it.
        None => keys_of(cluster.persistent_volumes.all()),
    };
    keys.extend(attached_volumes(change.object).iter().map(|volume| ObjectName::new("", &volume.name)));
    keys
}

fn attached_volumes(node: &Node) -> &[AttachedVolume] {
    node.status.as_ref().and_then(|status| status.volumes_attached.as_deref()).unwrap_or_default()
}

/// The pods of one node that need a volume.
struct VolumeDemand<'a> {
    volume: &'a PersistentVolume,
    pods: Vec<&'a Pod>,
}

/// Returns the nodes that need an attachment of a volume.
fn find_demand<'a>(id: &CsiVolumeId, cluster: &'a ClusterState) -> BTreeMap<&'a str, VolumeDemand<'a>> {
    let mut demand = BTreeMap::new();
    if !is_attachment_required(cluster.csi_drivers.get("", &id.driver)) {
        return demand;
    }
    for volume in
        cluster.persistent_volumes.all().filter(|volume| CsiVolumeId::of_volume(volume).as_ref() == Some(id))
    {
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let Some((namespace, name)) =
            reference.and_then(|claim| claim.namespace.as_ref().zip(claim.name.as_ref()))
        else {
            continue;
        };
        let claim = cluster.persistent_volume_claims.get(namespace, name);
        if claim.and_then(bound_volume_name) != volume.metadata.name.as_deref() {
            continue;
        }
        for p in
            cluster.pods.in_namespace(namespace).filter(|p| pod_claim_names(p).any(|claim| claim == name))
        {
            if let Some(node) = pod::assigned_node(p).filter(|_| !pod::is_pod_finished(p)) {
                demand.entry(node).or_insert(VolumeDemand { volume, pods: Vec::new() }).pods.push(p);
            }
        }
    }
    demand
}

fn reconcile_attachments(unique_name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(id) = CsiVolumeId::from_unique_name(unique_name) else { return ReconcileOutcome::default() };
    let (cluster, mut outcome) = (cx.cluster, ReconcileOutcome::default());
    let demand = find_demand(&id, cluster);
    // Attachments with other names belong to other clients.
    let attachments = cluster.volume_attachments.all().filter(|attachment| {
        attachment.spec.attacher == id.driver
            && attachment.name_any() == id.attachment_name(&attachment.spec.node_name)
    });
    let attachments: Vec<&VolumeAttachment> = attachments.collect();
    let live_attachments =
        attachments.iter().copied().filter(|attachment| attachment.metadata.deletion_timestamp.is_none());
    let (needed_attachments, unused_attachments): (Vec<_>, Vec<_>) =
        live_attachments.partition(|attachment| {
            let node = attachment.spec.node_name.as_str();
            demand.contains_key(node) || may_use_volume(node, unique_name, cx, &mut outcome)
        });
    for node in cluster.nodes.all() {
        let is_attached = needed_attachments.iter().any(|attachment| {
            Some(&attachment.spec.node_name) == node.metadata.name.as_ref()
                && attachment.status.as_ref().is_some_and(|status| status.attached)
        });
        outcome.writes.extend(update_attached_volumes(node, unique_name, is_attached));
    }
    // The attachments can wait, because the updates of the nodes cause another reconcile.
    if !outcome.writes.is_empty() {
        return outcome;
    }
    for attachment in unused_attachments {
        outcome.writes.push(ApiWrite::confirm_cached(cluster, Node::KIND, "", &attachment.spec.node_name));
        outcome.writes.push(ApiWrite::delete(TargetObject::from_object(attachment)));
    }
    let mut attached_nodes: Vec<&str> =
        attachments.iter().map(|attachment| attachment.spec.node_name.as_str()).collect();
    for (node, demand) in demand.iter().filter(|(node, _)| cluster.nodes.get("", node).is_some()) {
        match attached_nodes.first() {
            _ if attached_nodes.contains(node) => {}
            Some(other_node) if !is_multi_node_volume(demand.volume) => {
                outcome.writes.extend(report_multi_attach(demand, other_node, cluster));
            }
            _ => {
                outcome.writes.extend(attach_volume(&id, demand.volume, node, cluster));
                attached_nodes.push(node);
            }
        }
    }
    outcome
}

/// Whether a node has the volume mounted, or it is unknown.
fn may_use_volume(
    node: &str,
    unique_name: &str,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> bool {
    let Some(node) = cx.cluster.nodes.get("", node) else {
        let deadline = cx.cluster.last_node_deletion.unwrap_or(cx.now) + NODE_REGISTRATION_TIMEOUT;
        if cx.now < deadline {
            outcome.requeue_within(deadline - cx.now);
        }
        return cx.now < deadline;
    };
    if is_out_of_service(node) && !is_node_ready(node) {
        return false;
    }
    // Only the kubelet reports addresses, together with its volumes.
    let status = node.status.as_ref().filter(|status| status.addresses.is_some());
    status.is_none_or(|status| status.volumes_in_use.iter().flatten().any(|name| name == unique_name))
}

fn update_attached_volumes(node: &Node, unique_name: &str, is_attached: bool) -> Option<ApiWrite> {
    if attached_volumes(node).iter().any(|volume| volume.name == unique_name) == is_attached {
        return None;
    }
    let mut volumes = attached_volumes(node).to_vec();
    volumes.retain(|volume| volume.name != unique_name);
    volumes.extend(
        is_attached.then(|| AttachedVolume { name: unique_name.to_owned(), device_path: String::new() }),
    );
    let mut node = node.clone();
    node.status.get_or_insert_default().volumes_attached =
        Some(volumes).filter(|volumes| !volumes.is_empty());
    Some(ApiWrite::update_status(node))
}

fn attach_volume(
    id: &CsiVolumeId,
    volume: &PersistentVolume,
    node: &str,
    cluster: &ClusterState,
) -> Vec<ApiWrite> {
    // The cache lacks an attachment if the response to its creation was lost and the watch lags.
    let other_nodes = cluster.nodes.all().map(ResourceExt::name_any).filter(|other| other != node);
    let checks = other_nodes.filter(|_| !is_multi_node_volume(volume)).map(|other| ApiWrite::RequireAbsent {
        target: TargetObject::named(VolumeAttachment::KIND, "", &id.attachment_name(&other)),
    });
    let attachment = VolumeAttachment {
        metadata: ObjectMeta { name: Some(id.attachment_name(node)), ..ObjectMeta::default() },
        spec: VolumeAttachmentSpec {
            attacher: id.driver.clone(),
            node_name: node.to_owned(),
            source: VolumeAttachmentSource {
                persistent_volume_name: volume.metadata.name.clone(),
                inline_volume_spec: None,
            },
        },
        status: None,
    };
    checks.chain([ApiWrite::create(attachment)]).collect()
}

fn report_multi_attach(demand: &VolumeDemand<'_>, other_node: &str, cluster: &ClusterState) -> Vec<ApiWrite> {
    let volume = demand.volume.name_any();
    let mut message =
        format!("Multi-Attach error for volume {volume:?}: it is still attached to {other_node}");
    if cluster.nodes.get("", other_node).is_some_and(|node| !is_node_ready(node) && !is_out_of_service(node))
    {
        message += &format!(
            ". If that node is off, type: kubectl taint node {other_node} {OUT_OF_SERVICE_TAINT}:NoExecute"
        );
    }
    let events =
        demand.pods.iter().map(|p| ApiEvent::warning(COMPONENT, *p, "FailedAttachVolume", message.clone()));
    events.map(ApiWrite::RecordEvent).collect()
}

#[cfg(test)]
mod tests;
