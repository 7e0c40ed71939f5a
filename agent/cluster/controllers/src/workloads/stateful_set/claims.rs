//! Creates the PersistentVolumeClaims of a stateful set's pods, and sets their owners by the claim retention
//! policy.

use api_client::ApiEvent;
use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, Pod},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use serde_json::json;

use super::{COMPONENT, StatefulSetView, is_terminating};
use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, TargetObject};
use crate::pod;
use crate::workloads::shared::ownership::owner_reference;

pub(super) fn claim_name(
    view: &StatefulSetView<'_>,
    template: &PersistentVolumeClaim,
    ordinal: i64,
) -> String {
    format!("{}-{}-{ordinal}", template.metadata.name.as_deref().unwrap_or_default(), view.set_name())
}

fn claim_templates<'a>(view: &StatefulSetView<'a>) -> &'a [PersistentVolumeClaim] {
    view.spec.volume_claim_templates.as_deref().unwrap_or_default()
}

fn set_namespace<'a>(view: &StatefulSetView<'a>) -> &'a str {
    view.set.metadata.namespace.as_deref().unwrap_or_default()
}

/// Whether the claims are deleted with the stateful set, and whether they are deleted when their pod is
/// scaled down.
fn deleted_with_set_and_pod(view: &StatefulSetView<'_>) -> (bool, bool) {
    let policy = view.spec.persistent_volume_claim_retention_policy.as_ref();
    let deletes = |value: Option<&String>| value.map(String::as_str) == Some("Delete");
    (
        deletes(policy.and_then(|p| p.when_deleted.as_ref())),
        deletes(policy.and_then(|p| p.when_scaled.as_ref())),
    )
}

/// Creates the claims of a pod that do not exist yet.
pub(super) fn create_missing_claims(
    view: &StatefulSetView<'_>,
    ordinal: i64,
    cluster: &ClusterState,
) -> Vec<ApiWrite> {
    let is_missing = |t: &&PersistentVolumeClaim| {
        cluster.persistent_volume_claims.get(set_namespace(view), &claim_name(view, t, ordinal)).is_none()
    };
    claim_templates(view).iter().filter(is_missing).map(|t| create_claim(view, t, ordinal)).collect()
}

fn create_claim(view: &StatefulSetView<'_>, template: &PersistentVolumeClaim, ordinal: i64) -> ApiWrite {
    let name = claim_name(view, template, ordinal);
    let mut labels = template.metadata.labels.clone().unwrap_or_default();
    labels.extend(view.spec.selector.match_labels.clone().unwrap_or_default());
    let claim = PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: view.set.metadata.namespace.clone(),
            labels: Some(labels).filter(|map| !map.is_empty()),
            annotations: template.metadata.annotations.clone(),
            owner_references: deleted_with_set_and_pod(view).0.then(|| vec![set_owner_reference(view)]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    };
    let set = view.set_name();
    let success_message = format!("create Claim {name} Pod {set}-{ordinal} in StatefulSet {set} success");
    let failure_message =
        format!("create Claim {name} Pod {set}-{ordinal} in StatefulSet {set} failed error: ");
    ApiWrite::Create {
        object: claim.wrap(),
        success_event: Some(ApiEvent::normal(COMPONENT, view.set, "SuccessfulCreate", success_message)),
        failure_event: Some(ApiEvent::warning(COMPONENT, view.set, "FailedCreate", failure_message)),
    }
}

fn set_owner_reference(view: &StatefulSetView<'_>) -> OwnerReference {
    OwnerReference { block_owner_deletion: Some(true), ..owner_reference(view.set) }
}

/// Whether a claim still belongs to a pod that a scale-down has deleted. A new pod has to wait for the garbage collector,
/// which would otherwise delete the claim that the pod uses.
pub(super) fn has_stale_claim(view: &StatefulSetView<'_>, ordinal: i64, cluster: &ClusterState) -> bool {
    let pod_name = format!("{}-{ordinal}", view.set_name());
    deleted_with_set_and_pod(view).1
        && claim_templates(view)
            .iter()
            .filter_map(|t| {
                cluster.persistent_volume_claims.get(set_namespace(view), &claim_name(view, t, ordinal))
            })
            .flat_map(|claim| claim.metadata.owner_references.iter().flatten())
            .any(|owner| owner.kind == "Pod" && owner.name == pod_name)
}

/// Updates the owners of all claims. This must happen before a pod is scaled down, so that its claims are
/// deleted with it. With OrderedReady, a claim gets a new owner only when its pod has its turn.
pub(super) fn update_claim_owners(view: &StatefulSetView<'_>, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let cluster = cx.cluster;
    let awaited_ordinal =
        view.ordinals().find(|ordinal| !view.has_available_pod(*ordinal, cx)).filter(|_| view.is_ordered());
    let writes = view.pods.iter().flat_map(|(ordinal, p)| {
        let has_turn = awaited_ordinal.is_none_or(|awaited| {
            (view.first_ordinal..awaited).contains(ordinal)
                || (*ordinal == awaited && pod::pod_phase(p) == "Pending")
        });
        claim_templates(view).iter().filter_map(move |t| {
            let claim =
                cluster.persistent_volume_claims.get(set_namespace(view), &claim_name(view, t, *ordinal))?;
            update_owners_of_claim(view, *ordinal, p, claim, has_turn)
        })
    });
    writes.collect()
}

fn update_owners_of_claim(
    view: &StatefulSetView<'_>,
    ordinal: i64,
    p: &Pod,
    claim: &PersistentVolumeClaim,
    has_turn: bool,
) -> Option<ApiWrite> {
    let (deleted_with_set, deleted_with_pod) = deleted_with_set_and_pod(view);
    let is_owned_by_pod = deleted_with_pod && !view.includes_ordinal(ordinal);
    if claim.metadata.deletion_timestamp.is_some() || (is_owned_by_pod && is_terminating(p)) {
        return None;
    }
    let set_uid = view.set.metadata.uid.as_deref().unwrap_or_default();
    let old_owners = claim.metadata.owner_references.clone().unwrap_or_default();
    let is_managed = |o: &OwnerReference| {
        o.uid == set_uid || (o.kind == "Pod" && Some(o.name.as_str()) == p.metadata.name.as_deref())
    };
    // An owner that would delete the claim against the policy is removed at once.
    let is_allowed = |o: &OwnerReference| if o.uid == set_uid { deleted_with_set } else { is_owned_by_pod };
    if !has_turn && old_owners.iter().filter(|o| is_managed(o)).all(is_allowed) {
        return None;
    }
    let mut owners: Vec<OwnerReference> = old_owners.iter().filter(|o| !is_managed(o)).cloned().collect();
    if owners.iter().any(|o| o.controller == Some(true)) {
        // The claim belongs to another controller, such as an operator, so the retention policy does not apply.
    } else if is_owned_by_pod {
        owners.push(OwnerReference { block_owner_deletion: None, ..owner_reference(p) });
    } else if deleted_with_set {
        owners.push(set_owner_reference(view));
    }
    let is_old_owner = |owner: &OwnerReference| {
        old_owners.iter().any(|old| (&old.uid, old.controller) == (&owner.uid, owner.controller))
    };
    let is_unchanged = owners.len() == old_owners.len() && owners.iter().all(is_old_owner);
    let version = claim.metadata.resource_version.as_deref();
    (!is_unchanged).then(|| {
        ApiWrite::patch_metadata(
            TargetObject::from_object(claim),
            version,
            json!({ "ownerReferences": owners }),
        )
    })
}
