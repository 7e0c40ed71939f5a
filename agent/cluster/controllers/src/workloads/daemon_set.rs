//! The daemon set controller: runs one pod on every eligible node. Each pod requires its node by name, and
//! the scheduler binds it.

mod manage;
mod node_placement;
mod rolling;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus},
    core::v1::{Node, Pod, PodSpec},
};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::pod;
use crate::workloads::shared::ownership::{
    self, count_name_collision, count_to_i32, duration_from_seconds, is_namespace_terminating, omit_zero,
    owner_reference, scale_int_or_percent,
};
use crate::workloads::shared::revision::{
    self, CONTROLLER_REVISION_HASH_LABEL, RevisionAction, RevisionManager,
};
use node_placement::DaemonPlacement;

const COMPONENT: &str = "daemonset-controller";

/// A daemon set with its nodes and pods.
struct DaemonSetView<'a> {
    set: &'a DaemonSet,
    spec: &'a DaemonSetSpec,
    /// The revision hash of the current template.
    revision_hash: &'a str,
    nodes: BTreeMap<&'a str, DaemonNode<'a>>,
    /// Pods whose node does not exist.
    pods_without_node: Vec<&'a Pod>,
    min_ready: Duration,
}

/// A node with its pods of the daemon set.
struct DaemonNode<'a> {
    placement: DaemonPlacement,
    is_down: bool,
    /// Bound pods come first, and among these the oldest.
    pods: Vec<&'a Pod>,
}

impl<'a> DaemonNode<'a> {
    fn active_pods(&self) -> impl Iterator<Item = &'a Pod> {
        self.pods.iter().copied().filter(|p| pod::is_pod_active(p))
    }
}

impl DaemonSetView<'_> {
    fn is_updated(&self, p: &Pod) -> bool {
        revision::revision_label(&p.metadata) == Some(self.revision_hash)
    }

    fn is_available(&self, p: &Pod, cx: &ReconcileContext<'_>) -> bool {
        pod::is_pod_ready(p) && ownership::time_until_available(p, self.min_ready, cx).is_zero()
    }

    fn desired_pod_count(&self) -> usize {
        self.nodes.values().filter(|node| node.placement == DaemonPlacement::MustRun).count()
    }

    fn is_rolling_update(&self) -> bool {
        self.spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref()) != Some("OnDelete")
    }

    fn allows_surge(&self) -> bool {
        self.is_rolling_update() && self.surge_and_unavailable(1).0 > 0
    }

    /// Returns maxSurge and maxUnavailable as numbers. Both can be zero only if no node needs a pod.
    fn surge_and_unavailable(&self, node_count: usize) -> (usize, usize) {
        let rolling = self.spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
        let total = count_to_i32(node_count);
        let resolve = |value: Option<&_>| {
            usize::try_from(value.map_or(0, |value| scale_int_or_percent(value, total, true))).unwrap_or(0)
        };
        let surge = resolve(rolling.and_then(|r| r.max_surge.as_ref()));
        let unavailable = resolve(rolling.and_then(|r| r.max_unavailable.as_ref()));
        if surge == 0 && unavailable == 0 { (0, node_count.min(1)) } else { (surge, unavailable) }
    }
}

pub(crate) static DAEMON_SET_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: reconcile_daemon_set,
    kind: Some(DaemonSet::KIND),
    owns: &[Pod::KIND, ControllerRevision::KIND],
    watches: &[
        &Watch(ownership::find_adopters::<DaemonSet, Pod>),
        &Watch(ownership::find_adopters::<DaemonSet, ControllerRevision>),
        &Watch(all_daemon_sets),
    ],
};

fn all_daemon_sets(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    names_of(change.cluster.daemon_sets.all())
}

fn reconcile_daemon_set(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(set) = cx.cluster.daemon_sets.get(namespace, name) else { return ReconcileOutcome::default() };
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
        counts_used_revisions: true,
        hash_label: CONTROLLER_REVISION_HASH_LABEL,
    };
    let owner = owner_reference(set);
    let pods = cx.cluster.claimable_pods(namespace, &owner.uid);
    let mut claims = ownership::claim_objects(pods, &spec.selector, &owner, |_| true);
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
    let Some(current) = history.current else { return ReconcileOutcome::default() };
    let view = build_daemon_set_view(set, spec, current, cx);
    let mut outcome = ReconcileOutcome::default();
    let mut writes = manage::manage_daemon_pods(&view, cx, &mut outcome);
    if writes.is_empty() && view.is_rolling_update() {
        writes = rolling::next_update_writes(&view, cx);
    }
    if writes.is_empty() {
        let pods = || view.nodes.values().flat_map(|s| &s.pods);
        let is_revision_used =
            |hash: &str| pods().any(|p| revision::revision_label(&p.metadata) == Some(hash));
        writes = revision_manager.delete_old_revisions(&history, &|r| {
            revision::revision_label(&r.metadata).is_some_and(is_revision_used)
        });
    }
    // Write the status once nothing is left to do. After a failure, write it at once, so that it shows the
    // failure before the next attempt.
    if writes.is_empty() || cx.last_failure.is_some() {
        outcome.writes.extend(sync_daemon_set_status(&view, cx));
    }
    outcome.writes.extend(writes);
    if let Some(wait) = time_until_next_available(&view, cx) {
        outcome.requeue_within(wait);
    }
    outcome
}

/// Returns the time until the next ready pod counts as available.
fn time_until_next_available(view: &DaemonSetView<'_>, cx: &ReconcileContext<'_>) -> Option<Duration> {
    let ready_pods = view.nodes.values().flat_map(|s| &s.pods).filter(|p| pod::is_pod_ready(p));
    ready_pods
        .map(|p| ownership::time_until_available(p, view.min_ready, cx))
        .filter(|wait| !wait.is_zero())
        .min()
}

fn build_daemon_set_view<'a>(
    set: &'a DaemonSet,
    spec: &'a DaemonSetSpec,
    current: &'a ControllerRevision,
    cx: &ReconcileContext<'a>,
) -> DaemonSetView<'a> {
    let uid = set.metadata.uid.as_deref().unwrap_or_default();
    let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
    let default_spec = PodSpec::default();
    let template = spec.template.spec.as_ref().unwrap_or(&default_spec);
    let tolerations = node_placement::daemon_tolerations(template);
    let mut nodes: BTreeMap<&str, DaemonNode<'_>> = BTreeMap::new();
    for node in cx.cluster.nodes.all() {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let placement = node_placement::place_on_node(template, &tolerations, node);
        nodes.insert(
            name,
            DaemonNode { placement, is_down: node_placement::is_node_down(node), pods: Vec::new() },
        );
    }
    let mut own_pods: Vec<&Pod> = cx.cluster.pods_of_controller(namespace, uid).collect();
    // A finalizer of a deleted pod that has ended must not delay its replacement.
    own_pods.retain(|p| p.metadata.deletion_timestamp.is_none() || !pod::is_pod_finished(p));
    own_pods
        .sort_by_key(|p| (pod::assigned_node(p).is_none(), &p.metadata.creation_timestamp, &p.metadata.name));
    let mut pods_without_node = Vec::new();
    for p in own_pods {
        match node_placement::target_node(p).and_then(|name| nodes.get_mut(name)) {
            Some(daemon_node) => daemon_node.pods.push(p),
            None => pods_without_node.push(p),
        }
    }
    DaemonSetView {
        set,
        spec,
        revision_hash: revision::revision_label(&current.metadata).unwrap_or_default(),
        nodes,
        pods_without_node,
        min_ready: duration_from_seconds(spec.min_ready_seconds),
    }
}

/// Returns a write of the status if it has changed.
fn sync_daemon_set_status(view: &DaemonSetView<'_>, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let old_status = view.set.status.as_ref();
    let (mut current_count, mut ready_count, mut available_count, mut updated_count, mut misscheduled_count) =
        (0, 0, 0, 0, 0);
    for node in view.nodes.values().filter(|node| !node.pods.is_empty()) {
        if node.placement != DaemonPlacement::MustRun {
            misscheduled_count += 1;
            continue;
        }
        current_count += 1;
        // During an update with surge there are two pods. The status then describes the older one.
        let Some(p) = node.pods.first() else { continue };
        updated_count += i32::from(view.is_updated(p));
        ready_count += i32::from(pod::is_pod_ready(p));
        available_count += i32::from(view.is_available(p, cx));
    }
    let desired_count = count_to_i32(view.desired_pod_count());
    let status = DaemonSetStatus {
        collision_count: old_status.and_then(|s| s.collision_count),
        conditions: old_status.and_then(|s| s.conditions.clone()),
        current_number_scheduled: current_count,
        desired_number_scheduled: desired_count,
        number_available: omit_zero(available_count),
        number_misscheduled: misscheduled_count,
        number_ready: ready_count,
        number_unavailable: omit_zero(desired_count - available_count),
        observed_generation: view.set.metadata.generation,
        updated_number_scheduled: omit_zero(updated_count),
    };
    (old_status != Some(&status))
        .then(|| ApiWrite::update_status(DaemonSet { status: Some(status), ..view.set.clone() }))
}
