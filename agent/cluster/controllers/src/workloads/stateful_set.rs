//! The stateful set controller: runs pods with stable names and their own volumes, and creates and updates
//! them in order.

mod claims;
mod pod_writes;
mod status;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec},
    core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec},
};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::pod;
use crate::workloads::shared::ownership::{
    self, count_name_collision, duration_from_seconds, is_namespace_terminating, owner_reference,
};
use crate::workloads::shared::pending_limit::PendingPodBudget;
use crate::workloads::shared::revision::{
    self, RevisionAction, RevisionHistory, RevisionManager, revision_name,
};

const COMPONENT: &str = "statefulset-controller";
/// The label in which the revisions of stateful sets store their hash. The label of their pods contains the
/// revision's name instead.
const REVISION_HASH_LABEL: &str = "controller.kubernetes.io/hash";
const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// A stateful set with its pods and revisions.
struct StatefulSetView<'a> {
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    first_ordinal: i64,
    replica_count: i64,
    /// The name and the template of the revision that was current before the running update.
    current_revision: &'a str,
    current_template: PodTemplateSpec,
    /// The name of the revision with the current template.
    update_revision: &'a str,
    /// The pods by their ordinal.
    pods: BTreeMap<i64, &'a Pod>,
    min_ready: Duration,
}

impl StatefulSetView<'_> {
    fn set_name(&self) -> &str {
        self.set.metadata.name.as_deref().unwrap_or_default()
    }

    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    fn is_rolling_update(&self) -> bool {
        self.spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref()) != Some("OnDelete")
    }

    /// Pods with a lower ordinal keep the old revision.
    fn partition_ordinal(&self) -> i64 {
        let rolling_update = self.spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
        self.first_ordinal.saturating_add(i64::from(rolling_update.and_then(|r| r.partition).unwrap_or(0)))
    }

    fn ordinals(&self) -> Range<i64> {
        self.first_ordinal..self.first_ordinal.saturating_add(self.replica_count)
    }

    fn includes_ordinal(&self, ordinal: i64) -> bool {
        self.ordinals().contains(&ordinal)
    }

    fn has_available_pod(&self, ordinal: i64, cx: &ReconcileContext<'_>) -> bool {
        self.pods.get(&ordinal).is_some_and(|p| !is_terminating(p) && self.is_available(p, cx))
    }

    fn is_available(&self, p: &Pod, cx: &ReconcileContext<'_>) -> bool {
        is_running_and_ready(p) && ownership::time_until_available(p, self.min_ready, cx).is_zero()
    }
}

fn is_running_and_ready(p: &Pod) -> bool {
    pod::pod_phase(p) == "Running" && pod::is_pod_ready(p)
}

fn is_terminating(p: &Pod) -> bool {
    p.metadata.deletion_timestamp.is_some()
}

/// Returns the ordinal in a pod's name.
fn pod_ordinal(set: &str, p: &Pod) -> Option<i64> {
    let text = p.metadata.name.as_deref()?.strip_prefix(set)?.strip_prefix('-')?;
    let number: u32 = text.parse().ok()?;
    (number.to_string() == text).then_some(i64::from(number))
}

pub(crate) static STATEFUL_SET_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: reconcile_stateful_set,
    kind: Some(StatefulSet::KIND),
    owns: &[Pod::KIND, ControllerRevision::KIND],
    watches: &[
        &Watch(ownership::find_adopters::<StatefulSet, Pod>),
        &Watch(ownership::find_adopters::<StatefulSet, ControllerRevision>),
        &Watch(stateful_sets_of_claim),
    ],
};

/// Returns the stateful sets to which a claim may belong. The names of their claims are
/// `TEMPLATE-SET-ORDINAL`.
fn stateful_sets_of_claim(change: &ObjectChange<'_, PersistentVolumeClaim>) -> Vec<ObjectName> {
    let meta = &change.object.metadata;
    let Some((prefix, _)) = meta.name.as_deref().and_then(|name| name.rsplit_once('-')) else {
        return Vec::new();
    };
    let sets = change.cluster.stateful_sets.in_namespace(meta.namespace.as_deref().unwrap_or_default());
    names_of(sets.filter(|set| {
        let name = set.metadata.name.as_deref().unwrap_or_default();
        prefix.strip_suffix(name).is_some_and(|template| template.ends_with('-'))
    }))
}

fn reconcile_stateful_set(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(set) = cx.cluster.stateful_sets.get(namespace, name) else { return ReconcileOutcome::default() };
    let Some(spec) = &set.spec else { return ReconcileOutcome::default() };
    if set.metadata.deletion_timestamp.is_some() || is_namespace_terminating(cx.cluster, namespace) {
        return ReconcileOutcome::default();
    }
    let revision_manager = RevisionManager {
        object: set,
        template: &spec.template,
        selector: &spec.selector,
        collision_count: set.status.as_ref().and_then(|s| s.collision_count).unwrap_or(0),
        history_limit: spec.revision_history_limit,
        counts_used_revisions: false,
        hash_label: REVISION_HASH_LABEL,
    };
    let owner = owner_reference(set);
    let pods = cx.cluster.claimable_pods(namespace, &owner.uid);
    let can_adopt = |p: &Pod| pod_ordinal(name, p).is_some();
    let mut claims = ownership::claim_objects(pods, &spec.selector, &owner, can_adopt);
    claims.extend(revision_manager.adopt_revisions(cx.cluster));
    if !claims.is_empty() {
        return ReconcileOutcome::new(claims);
    }
    let history = revision_manager.history(cx.cluster);
    match revision_manager.next_action(&history, cx.cluster) {
        RevisionAction::UpToDate => {}
        RevisionAction::Write(write) => return ReconcileOutcome::new(vec![*write]),
        RevisionAction::NameCollision => {
            let write =
                count_name_collision(set, |set| &mut set.status.get_or_insert_default().collision_count);
            return ReconcileOutcome::new(vec![write]);
        }
    }
    let Some(update_revision) = history.current else { return ReconcileOutcome::default() };
    let view = build_stateful_set_view(set, spec, &history, update_revision, cx);
    sync_stateful_set(&view, &revision_manager, &history, cx)
}

fn sync_stateful_set(
    view: &StatefulSetView<'_>,
    revision_manager: &RevisionManager<'_, StatefulSet>,
    history: &RevisionHistory<'_>,
    cx: &ReconcileContext<'_>,
) -> ReconcileOutcome {
    let mut outcome = ReconcileOutcome::default();
    let mut budget = PendingPodBudget::new(view.set, cx.cluster);
    let mut writes = pod_writes::next_pod_writes(view, &mut budget, cx);
    if writes.is_empty() {
        let is_used = |r: &ControllerRevision| {
            let has_revision = |p: &&Pod| revision::revision_label(&p.metadata) == Some(revision_name(r));
            revision_name(r) == view.current_revision || view.pods.values().any(has_revision)
        };
        writes = revision_manager.delete_old_revisions(history, &is_used);
    }
    // The status must contain both revisions before any pod is updated.
    let status = status::stateful_set_status(view, cx);
    let old_status = view.set.status.as_ref();
    let is_revision_changed = old_status.is_none_or(|s| {
        (&s.current_revision, &s.update_revision) != (&status.current_revision, &status.update_revision)
    });
    let can_write_status = writes.is_empty() || cx.last_failure.is_some() || is_revision_changed;
    if can_write_status && old_status != Some(&status) {
        let set = StatefulSet { status: Some(status), ..view.set.clone() };
        outcome.writes.push(ApiWrite::update_status(set));
    }
    outcome.writes.extend(writes);
    outcome.writes.extend(budget.warning(COMPONENT, view.set));
    let ready_pods = view.pods.values().filter(|p| is_running_and_ready(p));
    let availability_waits = ready_pods
        .map(|p| ownership::time_until_available(p, view.min_ready, cx))
        .filter(|wait| !wait.is_zero());
    let rejection_backoff =
        Some(ownership::rejection_backoff(cx, view.set.metadata.uid.as_deref())).filter(|w| !w.is_zero());
    if let Some(wait) = availability_waits.chain(rejection_backoff).min() {
        outcome.requeue_within(wait);
    }
    outcome
}

fn build_stateful_set_view<'a>(
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    history: &RevisionHistory<'a>,
    update_revision: &'a ControllerRevision,
    cx: &ReconcileContext<'a>,
) -> StatefulSetView<'a> {
    let name = set.metadata.name.as_deref().unwrap_or_default();
    let uid = set.metadata.uid.as_deref().unwrap_or_default();
    let set_pods = cx.cluster.pods_of_controller(set.metadata.namespace.as_deref().unwrap_or_default(), uid);
    let stored_name = set.status.as_ref().and_then(|s| s.current_revision.as_deref());
    let current_revision = stored_name.and_then(|current_name| {
        history.revisions.iter().copied().find(|r| revision_name(r) == current_name)
    });
    let current_revision = current_revision.unwrap_or(update_revision);
    StatefulSetView {
        set,
        spec,
        first_ordinal: i64::from(spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0)),
        replica_count: i64::from(spec.replicas.unwrap_or(1).max(0)),
        current_revision: revision_name(current_revision),
        current_template: revision::revision_template(current_revision)
            .unwrap_or_else(|| spec.template.clone()),
        update_revision: revision_name(update_revision),
        pods: set_pods.filter_map(|p| Some((pod_ordinal(name, p)?, p))).collect(),
        min_ready: duration_from_seconds(spec.min_ready_seconds),
    }
}
