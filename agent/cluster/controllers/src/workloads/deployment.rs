//! The deployment controller: creates, scales and deletes the ReplicaSets of deployments.

mod rolling;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use api_client::ApiEvent;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, DeploymentSpec, ReplicaSet, ReplicaSetSpec},
        core::v1::{Pod, PodTemplateSpec},
    },
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, ObjectMeta},
        util::intstr::IntOrString,
    },
};
use serde_json::json;

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::pod;
use crate::workloads::shared::generated_names::pod_template_hash;
use crate::workloads::shared::ownership::{
    self, count_name_collision, creation_time, is_namespace_terminating, omit_zero, owner_reference,
};
use crate::workloads::shared::pod_template;

pub(crate) const POD_TEMPLATE_HASH_LABEL: &str = "pod-template-hash";
pub(crate) const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY_ANNOTATION: &str = "deployment.kubernetes.io/revision-history";
const DESIRED_REPLICAS_ANNOTATION: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS_ANNOTATION: &str = "deployment.kubernetes.io/max-replicas";
pub(crate) const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
const COMPONENT: &str = "deployment-controller";

/// A deployment and its replica sets, divided by whether they have the current template.
struct Rollout<'a> {
    deployment: &'a Deployment,
    spec: &'a DeploymentSpec,
    desired_replicas: i32,
    max_surge: i32,
    max_unavailable: i32,
    current_replica_set: Option<&'a ReplicaSet>,
    /// The oldest first.
    old_replica_sets: Vec<&'a ReplicaSet>,
}

impl<'a> Rollout<'a> {
    fn is_recreate(&self) -> bool {
        self.spec.strategy.as_ref().and_then(|s| s.type_.as_deref()) == Some("Recreate")
    }

    fn is_paused(&self) -> bool {
        self.spec.paused == Some(true)
    }

    /// Whether exactly the desired pods exist, are available and have the current template.
    fn is_complete(&self) -> bool {
        let counts = self.current_replica_set.map(|rs| [actual_replicas(rs), available_replicas(rs)]);
        counts.unwrap_or_default() == [self.desired_replicas; 2] && !self.has_old_replicas()
    }

    fn has_old_replicas(&self) -> bool {
        self.old_replica_sets.iter().any(|rs| actual_replicas(rs) > 0)
    }

    fn replica_sets(&self) -> impl Iterator<Item = &'a ReplicaSet> {
        self.old_replica_sets.iter().copied().chain(self.current_replica_set)
    }

    /// The maximum number of pods during a rolling update.
    fn max_pods(&self) -> i32 {
        self.desired_replicas.saturating_add(self.max_surge)
    }

    /// The minimum number of available pods during a rolling update.
    fn min_available(&self) -> i32 {
        self.desired_replicas - self.max_unavailable
    }
}

pub(crate) static DEPLOYMENT_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: reconcile_deployment,
    kind: Some(Deployment::KIND),
    owns: &[ReplicaSet::KIND],
    watches: &[&Watch(ownership::find_adopters::<Deployment, ReplicaSet>), &Watch(deployments_of_pod)],
};

/// Returns the deployments whose replica sets own a pod. With the strategy Recreate, they wait for the last old
/// pod to end.
fn deployments_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let set = ObjectName::of_managing_controller(&change.object.metadata, "ReplicaSet");
    let set = set.and_then(|set| change.cluster.replica_sets.get(&set.namespace, &set.name));
    Vec::from_iter(set.and_then(|set| ObjectName::of_managing_controller(&set.metadata, "Deployment")))
}

fn reconcile_deployment(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(deployment) = cx.cluster.deployments.get(namespace, name) else {
        return ReconcileOutcome::default();
    };
    let Some(spec) = &deployment.spec else { return ReconcileOutcome::default() };
    let is_deleting =
        deployment.metadata.deletion_timestamp.is_some() || is_namespace_terminating(cx.cluster, namespace);
    if !is_deleting {
        let sets = cx.cluster.replica_sets.in_namespace(namespace);
        let claims = ownership::claim_objects(sets, &spec.selector, &owner_reference(deployment), |_| true);
        if !claims.is_empty() {
            return ReconcileOutcome::new(claims);
        }
    }
    let rollout = build_rollout(deployment, spec, cx);
    let mut outcome = ReconcileOutcome::default();
    if !is_deleting {
        outcome.writes = next_writes(&rollout, cx);
        // The status is computed from the replica sets. They are about to change, which causes another
        // reconcile.
        if !outcome.writes.is_empty() && cx.last_failure.is_none() {
            return outcome;
        }
    }
    status::sync_deployment_status(&rollout, cx, &mut outcome);
    outcome
}

/// Returns the writes that bring the replica sets closer to the specification.
fn next_writes(rollout: &Rollout<'_>, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let writes = sync_current_replica_set(rollout);
    if !writes.is_empty() {
        return writes;
    }
    let writes = if rollout.is_paused() || was_deployment_scaled(rollout) {
        rolling::scale_proportionally(rollout)
    } else if let Some(write) = resolve_name_collision(rollout, cx) {
        vec![write]
    } else if rollout.is_recreate() {
        roll_out_recreate(rollout, cx)
    } else {
        rolling::roll_out_rolling_update(rollout)
    };
    if writes.is_empty() && (rollout.is_paused() || rollout.is_complete()) {
        return delete_old_replica_sets(rollout);
    }
    writes
}

fn build_rollout<'a>(
    deployment: &'a Deployment,
    spec: &'a DeploymentSpec,
    cx: &ReconcileContext<'a>,
) -> Rollout<'a> {
    let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
    let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
    let mut sets: Vec<&ReplicaSet> = cx
        .cluster
        .replica_sets
        .all()
        .filter(|rs| rs.metadata.namespace.as_deref() == Some(namespace))
        .filter(|rs| pod::controller_of(&rs.metadata).is_some_and(|o| o.uid == uid))
        .filter(|rs| rs.metadata.deletion_timestamp.is_none())
        .collect();
    sets.sort_by(|a, b| {
        creation_time(&a.metadata)
            .cmp(&creation_time(&b.metadata))
            .then_with(|| a.metadata.name.cmp(&b.metadata.name))
    });
    let current_replica_set = find_current_replica_set(&sets, &spec.template).map(|i| sets.remove(i));
    let desired_replicas = spec.replicas.unwrap_or(1).max(0);
    let (max_surge, max_unavailable) = resolve_surge_and_unavailable(spec, desired_replicas);
    Rollout {
        deployment,
        spec,
        desired_replicas,
        max_surge,
        max_unavailable,
        current_replica_set,
        old_replica_sets: sets,
    }
}

/// Returns maxSurge (rounded up) and maxUnavailable (rounded down) as numbers. Both are zero only for Recreate.
fn resolve_surge_and_unavailable(spec: &DeploymentSpec, desired_replicas: i32) -> (i32, i32) {
    let strategy = spec.strategy.as_ref();
    if strategy.and_then(|s| s.type_.as_deref()) == Some("Recreate") {
        return (0, 0);
    }
    let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
    let quarter = IntOrString::String("25%".to_owned());
    let resolve = |value: Option<&IntOrString>, round_up| {
        ownership::scale_int_or_percent(value.unwrap_or(&quarter), desired_replicas, round_up)
    };
    let surge = resolve(rolling.and_then(|r| r.max_surge.as_ref()), true);
    let unavailable = resolve(rolling.and_then(|r| r.max_unavailable.as_ref()), false);
    let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
    (surge, unavailable.min(desired_replicas))
}

/// Returns the index of the ReplicaSet with this template. After a rollback, that is an old one.
fn find_current_replica_set(sets: &[&ReplicaSet], template: &PodTemplateSpec) -> Option<usize> {
    let normalize = |template: &PodTemplateSpec| {
        let metadata = Some(metadata_without_hash(template));
        pod_template::normalize_pod_template(&PodTemplateSpec { metadata, spec: template.spec.clone() })
    };
    // Normalizing is expensive and rarely needed, so compare the original templates first.
    sets.iter().position(|rs| has_template(rs, template)).or_else(|| {
        let normalized_template = normalize(template);
        let template_of = |rs: &ReplicaSet| rs.spec.as_ref()?.template.as_ref().map(normalize);
        sets.iter().position(|rs| template_of(rs).as_ref() == Some(&normalized_template))
    })
}

/// Whether a ReplicaSet has exactly this template, apart from the hash label.
fn has_template(rs: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let Some(own_template) = rs.spec.as_ref().and_then(|spec| spec.template.as_ref()) else { return false };
    own_template.spec == template.spec
        && metadata_without_hash(own_template) == metadata_without_hash(template)
}

fn metadata_without_hash(template: &PodTemplateSpec) -> ObjectMeta {
    let mut meta = template.metadata.clone().unwrap_or_default();
    if let Some(labels) = &mut meta.labels {
        labels.remove(POD_TEMPLATE_HASH_LABEL);
    }
    meta.labels = meta.labels.filter(|labels| !labels.is_empty());
    meta.annotations = meta.annotations.filter(|map| !map.is_empty());
    meta
}

fn get_annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

fn revision_number(meta: &ObjectMeta) -> i64 {
    get_annotation(meta, REVISION_ANNOTATION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn requested_replicas(rs: &ReplicaSet) -> i32 {
    rs.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

fn actual_replicas(rs: &ReplicaSet) -> i32 {
    rs.status.as_ref().map_or(0, |status| status.replicas)
}

/// Returns the available replicas, but at most the requested number: after a scale-down, the status may be
/// outdated.
fn available_replicas(rs: &ReplicaSet) -> i32 {
    rs.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0).min(requested_replicas(rs))
}

/// Whether the deployment's number of replicas has changed since its replica sets were last scaled.
fn was_deployment_scaled(rollout: &Rollout<'_>) -> bool {
    rollout.replica_sets().filter(|rs| requested_replicas(rs) > 0).any(|rs| {
        get_annotation(&rs.metadata, DESIRED_REPLICAS_ANNOTATION)
            .and_then(|text| text.parse::<i32>().ok())
            .is_some_and(|desired| desired != rollout.desired_replicas)
    })
}

/// If another replica set already has the name for the new one, increases the collision count, which changes
/// that name.
fn resolve_name_collision(rollout: &Rollout<'_>, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    if rollout.current_replica_set.is_some() {
        return None;
    }
    let namespace = rollout.deployment.metadata.namespace.as_deref()?;
    cx.cluster.replica_sets.get(namespace, &new_replica_set_name(rollout))?;
    Some(count_name_collision(rollout.deployment, |deployment| {
        &mut deployment.status.get_or_insert_default().collision_count
    }))
}

fn collision_count(deployment: &Deployment) -> i32 {
    deployment.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0)
}

fn new_replica_set_name(rollout: &Rollout<'_>) -> String {
    let hash = pod_template_hash(&rollout.spec.template, collision_count(rollout.deployment));
    // A name has at most 253 characters.
    format!("{:.242}-{hash}", rollout.deployment.metadata.name.as_deref().unwrap_or_default())
}

/// Creates the replica set for the current template.
fn create_replica_set(rollout: &Rollout<'_>, replicas: i32) -> ApiWrite {
    let (deployment, spec) = (rollout.deployment, rollout.spec);
    let hash = pod_template_hash(&spec.template, collision_count(deployment));
    let mut template = spec.template.clone();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(POD_TEMPLATE_HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut match_labels = spec.selector.match_labels.clone().unwrap_or_default();
    match_labels.insert(POD_TEMPLATE_HASH_LABEL.to_owned(), hash);
    let mut annotations = inherited_annotations(deployment);
    annotations.insert(REVISION_ANNOTATION.to_owned(), next_revision(rollout).to_string());
    annotations.extend(replica_count_annotations(rollout));
    let set = ReplicaSet {
        metadata: ObjectMeta {
            name: Some(new_replica_set_name(rollout)),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: Some(annotations),
            owner_references: Some(vec![owner_reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: Some(ReplicaSetSpec {
            replicas: Some(replicas),
            min_ready_seconds: spec.min_ready_seconds,
            selector: LabelSelector { match_labels: Some(match_labels), ..spec.selector.clone() },
            template: Some(template),
        }),
        status: None,
    };
    let message = format!("Scaled up replica set {} from 0 to {replicas}", new_replica_set_name(rollout));
    let success_event =
        (replicas > 0).then(|| ApiEvent::normal(COMPONENT, deployment, "ScalingReplicaSet", message));
    let failure_event = ApiEvent::warning(
        COMPONENT,
        deployment,
        "ReplicaSetCreateError",
        format!("Failed to create new replica set {:?}: ", new_replica_set_name(rollout)),
    );
    ApiWrite::Create { object: set.wrap(), success_event, failure_event: Some(failure_event) }
}

/// Returns the annotations that replica sets get from their deployment.
fn inherited_annotations(deployment: &Deployment) -> BTreeMap<String, String> {
    let excluded_keys = [
        LAST_APPLIED_ANNOTATION,
        REVISION_ANNOTATION,
        REVISION_HISTORY_ANNOTATION,
        DESIRED_REPLICAS_ANNOTATION,
        MAX_REPLICAS_ANNOTATION,
        "deprecated.deployment.rollback.to",
    ];
    let annotations = deployment.metadata.annotations.clone().unwrap_or_default();
    annotations.into_iter().filter(|(key, _)| !excluded_keys.contains(&key.as_str())).collect()
}

fn replica_count_annotations(rollout: &Rollout<'_>) -> [(String, String); 2] {
    [
        (DESIRED_REPLICAS_ANNOTATION.to_owned(), rollout.desired_replicas.to_string()),
        (MAX_REPLICAS_ANNOTATION.to_owned(), rollout.max_pods().to_string()),
    ]
}

fn next_revision(rollout: &Rollout<'_>) -> i64 {
    rollout.old_replica_sets.iter().map(|rs| revision_number(&rs.metadata)).max().unwrap_or(0) + 1
}

/// Copies the deployment's `minReadySeconds` and annotations to the current replica set, and
/// updates the revision numbers of both.
fn sync_current_replica_set(rollout: &Rollout<'_>) -> Vec<ApiWrite> {
    let mut writes = Vec::new();
    let Some(current) = rollout.current_replica_set else { return writes };
    let mut number = revision_number(&current.metadata);
    let mut annotations = inherited_annotations(rollout.deployment);
    annotations.retain(|key, value| get_annotation(&current.metadata, key) != Some(value.as_str()));
    if number < next_revision(rollout) {
        if number > 0 {
            let history = get_annotation(&current.metadata, REVISION_HISTORY_ANNOTATION).unwrap_or_default();
            let history: Vec<&str> = history.split(',').filter(|s| !s.is_empty()).collect();
            let recent_revisions = history.iter().skip(history.len().saturating_sub(20)).copied();
            let number = number.to_string();
            let text = recent_revisions.chain([number.as_str()]).collect::<Vec<_>>().join(",");
            annotations.insert(REVISION_HISTORY_ANNOTATION.to_owned(), text);
        }
        number = next_revision(rollout);
        annotations.insert(REVISION_ANNOTATION.to_owned(), number.to_string());
    }
    let min_ready_seconds = rollout.spec.min_ready_seconds.and_then(omit_zero);
    if !annotations.is_empty()
        || current.spec.as_ref().and_then(|spec| omit_zero(spec.min_ready_seconds?)) != min_ready_seconds
    {
        let patch = json!({
            "metadata": { "resourceVersion": current.metadata.resource_version, "annotations": annotations },
            "spec": { "minReadySeconds": min_ready_seconds },
        });
        writes.push(ApiWrite::Patch {
            target: TargetObject::from_object(current),
            patch,
            success_event: None,
        });
    }
    if get_annotation(&rollout.deployment.metadata, REVISION_ANNOTATION) != Some(number.to_string().as_str())
    {
        let version = rollout.deployment.metadata.resource_version.as_deref();
        let patch = json!({ "annotations": { REVISION_ANNOTATION: number.to_string() } });
        writes.push(ApiWrite::patch_metadata(TargetObject::from_object(rollout.deployment), version, patch));
    }
    writes
}

fn scale_replica_set(rollout: &Rollout<'_>, rs: &ReplicaSet, new_replicas: i32) -> ApiWrite {
    let old_replicas = requested_replicas(rs);
    let name = rs.metadata.name.as_deref().unwrap_or_default();
    let [desired, maximum] = replica_count_annotations(rollout);
    let patch = json!({
        "metadata": {
            "resourceVersion": rs.metadata.resource_version,
            "annotations": { desired.0: desired.1, maximum.0: maximum.1 },
        },
        "spec": { "replicas": new_replicas },
    });
    let direction = if new_replicas > old_replicas { "up" } else { "down" };
    let message = format!("Scaled {direction} replica set {name} from {old_replicas} to {new_replicas}");
    let success_event = (new_replicas != old_replicas)
        .then(|| ApiEvent::normal(COMPONENT, rollout.deployment, "ScalingReplicaSet", message));
    ApiWrite::Patch { target: TargetObject::from_object(rs), patch, success_event }
}

/// Scales the old replica sets to zero, waits for their pods to end, and then creates the new ones.
fn roll_out_recreate(rollout: &Rollout<'_>, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let scale_down_writes: Vec<ApiWrite> = rollout
        .old_replica_sets
        .iter()
        .filter(|rs| requested_replicas(rs) > 0)
        .map(|rs| scale_replica_set(rollout, rs, 0))
        .collect();
    if !scale_down_writes.is_empty() {
        return scale_down_writes;
    }
    let namespace = rollout.deployment.metadata.namespace.as_deref().unwrap_or_default();
    let old_uids = rollout.old_replica_sets.iter().filter_map(|rs| rs.metadata.uid.as_deref());
    if rollout.has_old_replicas()
        || !old_uids.flat_map(|uid| cx.cluster.pods_of_controller(namespace, uid)).all(pod::is_pod_finished)
    {
        return Vec::new();
    }
    match rollout.current_replica_set {
        None => vec![create_replica_set(rollout, rollout.desired_replicas)],
        Some(rs) if requested_replicas(rs) != rollout.desired_replicas => {
            vec![scale_replica_set(rollout, rs, rollout.desired_replicas)]
        }
        Some(_) => Vec::new(),
    }
}

/// Deletes the oldest replica sets beyond the history limit, unless they have pods or may get some.
fn delete_old_replica_sets(rollout: &Rollout<'_>) -> Vec<ApiWrite> {
    let limit = usize::try_from(rollout.spec.revision_history_limit.unwrap_or(10)).unwrap_or(0);
    let mut surplus_sets = rollout.old_replica_sets.clone();
    surplus_sets.sort_by_key(|rs| revision_number(&rs.metadata));
    surplus_sets.truncate(surplus_sets.len().saturating_sub(limit));
    surplus_sets
        .into_iter()
        .filter(|rs| requested_replicas(rs) == 0 && actual_replicas(rs) == 0)
        .filter(|rs| rs.status.as_ref().and_then(|s| s.observed_generation) >= rs.metadata.generation)
        .map(|rs| ApiWrite::delete(TargetObject::from_object(rs)))
        .collect()
}
