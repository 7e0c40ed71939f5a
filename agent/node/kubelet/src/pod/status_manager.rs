//! Keeps a pod's status in the API equal to the one that the kubelet has computed, whatever changes it there. Then
//! deletes the pod object if requested.

use std::sync::Arc;
use std::time::Duration;

use api_client::pod::has_final_phase;
use api_client::{ApiError, ResourceApi, resource_version_number};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodStatus};
use kube_core::ResourceExt;
use kube_core::params::{DeleteParams, Patch, Preconditions};
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pod::status::{TERMINATION_BY_KUBELET_REASON, is_kubelet_condition};

pub const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
const STATUS_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first status of a pod waits for the pod's address, which saves one synchronous write on each voter.
/// The address itself is never delayed, because network policies need it.
const FIRST_STATUS_DELAY: Duration = Duration::from_millis(500);
/// How long a [transient](is_transient) status waits for the next status to replace it. Each status costs every voter's
/// card about 5 KB, and a restart has two statuses before its result.
const TRANSIENT_STATUS_DELAY: Duration = Duration::from_secs(2);
/// Pause between two repairs of a status that another client keeps overwriting. Each repair doubles it.
const INITIAL_REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPAIR_INTERVAL: Duration = Duration::from_secs(300);
/// If the watch has not delivered a write after this time, the API may have lost it, for example in a restore.
const WATCH_LAG_TIMEOUT: Duration = Duration::from_secs(30);

/// The status that the API should have, and whether to delete the pod.
#[derive(Clone, Debug)]
pub struct DesiredPodStatus {
    /// `None` until the worker has computed the first status.
    pub status: Option<PodStatus>,
    /// The newest version of the pod that the worker has. The status was derived from it.
    pub pod: Arc<Pod>,
    /// Deletes the pod object after the status is written.
    pub delete_pod: bool,
}

/// The result of [`PodStatusWriter::sync`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusSyncOutcome {
    UpToDate,
    /// The watch shows a different status. It is written again at this time, unless the watch shows it by then.
    RepairAt(Instant),
    PodDeleted,
}

/// Writes the status of one pod object.
pub struct PodStatusWriter {
    api: ResourceApi<Pod>,
    /// The status that was last sent.
    requested_status: Option<PodStatus>,
    /// The status that the API made of it. A comparison with the sent one would never end if the API or a webhook
    /// changes a value.
    stored_status: PodStatus,
    stored_version: u64,
    written_at: Instant,
    /// The earliest time of the next repair, and the pause that precedes it.
    next_repair: Option<(Instant, Duration)>,
    repair_backoff: Backoff,
}

impl PodStatusWriter {
    /// Creates a writer that continues with the status that `pod` has in the API.
    pub fn new(api: ResourceApi<Pod>, pod: &Pod) -> PodStatusWriter {
        PodStatusWriter {
            api,
            requested_status: pod.status.clone(),
            stored_status: pod.status.clone().unwrap_or_default(),
            stored_version: resource_version_number(pod),
            written_at: Instant::now(),
            next_repair: None,
            repair_backoff: Backoff::new(INITIAL_REPAIR_INTERVAL, MAX_REPAIR_INTERVAL),
        }
    }

    /// The status that the API had after the last write.
    pub fn stored_status(&self) -> &PodStatus {
        &self.stored_status
    }

    /// Writes a status if it is new, or if `watched_pod` shows that another client has overwritten it.
    pub async fn sync(
        &mut self,
        watched_pod: &Pod,
        status: &PodStatus,
    ) -> Result<StatusSyncOutcome, ApiError> {
        if self.requested_status.as_ref() != Some(status) {
            return self.write_status(watched_pod, status).await;
        }
        if watched_pod.status.as_ref().map(kubelet_fields) == Some(kubelet_fields(&self.stored_status)) {
            return Ok(StatusSyncOutcome::UpToDate);
        }
        let now = Instant::now();
        let is_watch_behind = resource_version_number(watched_pod) < self.stored_version;
        let earliest_time = if is_watch_behind { self.written_at + WATCH_LAG_TIMEOUT } else { now };
        let repair_time = self.next_repair.map_or(earliest_time, |(time, _)| time.max(earliest_time));
        if now < repair_time {
            return Ok(StatusSyncOutcome::RepairAt(repair_time));
        }
        let outcome = self.write_status(watched_pod, status).await?;
        if self.next_repair.is_some_and(|(time, interval)| now >= time + MAX_RETRY_DELAY.max(interval)) {
            self.repair_backoff.reset();
        }
        let interval = self.repair_backoff.next_delay();
        self.next_repair = Some((now + interval, interval));
        Ok(outcome)
    }

    /// Writes a status that was derived from `pod`. If other clients have changed the pod since then, their final
    /// phase and their own conditions are kept.
    async fn write_status(&mut self, pod: &Pod, status: &PodStatus) -> Result<StatusSyncOutcome, ApiError> {
        let (name, mut new_status) = (pod.name_any(), status.clone());
        let mut resource_version = resource_version_number(pod);
        if self.stored_version > resource_version {
            resource_version = self.stored_version;
            keep_foreign_changes(&mut new_status, self.stored_status.clone());
        }
        // A write whose response is lost may have succeeded, so the previous status no longer counts as written.
        self.requested_status = None;
        loop {
            let mut patch = serde_json::json!({"metadata": {"uid": pod.metadata.uid}, "status": new_status});
            if resource_version > 0 {
                patch["metadata"]["resourceVersion"] = resource_version.to_string().into();
            }
            // A merge patch removes only fields that are null.
            patch["status"]["reason"] = new_status.reason.clone().into();
            patch["status"]["message"] = new_status.message.clone().into();
            match self.api.patch_status(&name, &Patch::Merge(patch)).await {
                Ok(stored_pod) => {
                    self.stored_version = resource_version_number(&stored_pod);
                    self.stored_status = stored_pod.status.unwrap_or_default();
                    (self.requested_status, self.written_at) = (Some(status.clone()), Instant::now());
                    return Ok(StatusSyncOutcome::RepairAt(self.written_at + WATCH_LAG_TIMEOUT));
                }
                Err(ApiError::Status(error)) if error.code == 404 => {
                    return Ok(StatusSyncOutcome::PodDeleted);
                }
                Err(ApiError::Status(error)) if error.code == 409 => match self.api.get_opt(&name).await? {
                    Some(stored_pod) if stored_pod.metadata.uid == pod.metadata.uid => {
                        resource_version = resource_version_number(&stored_pod);
                        keep_foreign_changes(&mut new_status, stored_pod.status.unwrap_or_default());
                    }
                    _ => return Ok(StatusSyncOutcome::PodDeleted),
                },
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns the part of a status that only the kubelet should write.
fn kubelet_fields(status: &PodStatus) -> PodStatus {
    let conditions = status.conditions.iter().flatten().filter(|c| is_kubelet_condition(&c.type_));
    let mut conditions: Vec<PodCondition> = conditions.cloned().collect();
    conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
    PodStatus {
        conditions: Some(conditions),
        nominated_node_name: None,
        resource_claim_statuses: None,
        extended_resource_claim_status: None,
        ..status.clone()
    }
}

/// Keeps the status in the API up to date, until the pod object is deleted or the sender of `desired_status` is
/// dropped.
pub async fn run_status_writer(
    api: ResourceApi<Pod>,
    pod: Arc<Pod>,
    mut desired_status: watch::Receiver<DesiredPodStatus>,
    is_pod_deleted: watch::Sender<bool>,
) {
    if pod.status.as_ref().is_none_or(|status| status.start_time.is_none()) {
        let is_urgent = |desired: &DesiredPodStatus| {
            desired.delete_pod
                || desired
                    .status
                    .as_ref()
                    .is_some_and(|status| status.pod_ip.is_some() || has_final_phase(status))
        };
        let _ = tokio::time::timeout(FIRST_STATUS_DELAY, desired_status.wait_for(is_urgent)).await;
    }
    let mut writer = PodStatusWriter::new(api, &pod);
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        if let Some(written) = &writer.requested_status {
            let is_urgent = |desired: &DesiredPodStatus| {
                desired.delete_pod
                    || !desired
                        .status
                        .as_ref()
                        .is_some_and(|status| is_transient(written, status, &desired.pod))
            };
            let _ = tokio::time::timeout(TRANSIENT_STATUS_DELAY, desired_status.wait_for(is_urgent)).await;
        }
        let current = desired_status.borrow_and_update().clone();
        let result = with_timeout(write_status_and_delete(&mut writer, current)).await;
        if result.is_ok() {
            backoff.reset();
        }
        let wake_time = match result {
            Ok(StatusSyncOutcome::UpToDate) => None,
            Ok(StatusSyncOutcome::RepairAt(time)) => Some(time),
            Ok(StatusSyncOutcome::PodDeleted) => {
                is_pod_deleted.send_replace(true);
                return;
            }
            Err(error) => {
                tracing::debug!(pod = pod.name_any(), %error, "cannot write pod status, retrying");
                Some(Instant::now() + backoff.next_delay())
            }
        };
        tokio::select! {
            result = desired_status.changed() => if result.is_err() { return },
            () = sys::sleep_until_deadline(wake_time) => {}
        }
    }
}

/// Whether `new` shows only a step of a container's start or a pod's end, so that the next status can replace it.
fn is_transient(old: &PodStatus, new: &PodStatus, pod: &Pod) -> bool {
    is_about_to_be_ready(old, new, pod)
        || is_only_restart_progress(old, new)
        || is_only_replacing_images(old, new, pod)
        || is_about_to_lose_sandbox(old, new)
}

/// Whether a pod has finished, and the removal of its sandbox will change its status again. A ready pod does not count,
/// because it has to leave its services at once.
fn is_about_to_lose_sandbox(old: &PodStatus, new: &PodStatus) -> bool {
    let is_true = |status: &PodStatus, condition_type: &str| {
        status.conditions.iter().flatten().any(|c| c.type_ == condition_type && c.status == "True")
    };
    !has_final_phase(old)
        && has_final_phase(new)
        && !is_true(old, "Ready")
        && is_true(new, "PodReadyToStartContainers")
}

/// Whether a new pod has a container that will be ready when it has run for the minimum time. In upstream, a pod without
/// probes is ready as soon as it is `Running`, so clients often wait only for the phase.
fn is_about_to_be_ready(old: &PodStatus, new: &PodStatus, pod: &Pod) -> bool {
    let mut containers = new.container_statuses.iter().flatten();
    (old.phase.as_deref(), new.phase.as_deref()) == (Some("Pending"), Some("Running"))
        && old.pod_ips == new.pod_ips
        && containers.any(|c| c.started == Some(true) && !c.ready && !has_probe(pod, &c.name))
}

/// Whether a probe decides when the container is ready.
fn has_probe(pod: &Pod, container_name: &str) -> bool {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers.any(|c| c.name == container_name && (c.startup_probe.is_some() || c.readiness_probe.is_some()))
}

/// Whether the only change is that containers have left `CrashLoopBackOff`, and are neither ready nor waiting again.
fn is_only_restart_progress(old: &PodStatus, new: &PodStatus) -> bool {
    let mut without_restarts = new.clone();
    let containers = without_restarts.container_statuses.iter_mut().flatten();
    for (container, old_container) in containers.zip(old.container_statuses.iter().flatten()) {
        if waiting_reason(old_container) == Some("CrashLoopBackOff")
            && waiting_reason(container).is_none()
            && !container.ready
        {
            container.clone_from(old_container);
        }
    }
    new != old && without_restarts == *old
}

/// Whether the only change is that ready containers are getting a new image. Upstream stops and starts a container
/// between two statuses, so clients expect the pod to stay ready during a quick replacement. A container with a startup or
/// readiness probe does not count, because it must get no traffic before the probe passes.
fn is_only_replacing_images(old: &PodStatus, new: &PodStatus, pod: &Pod) -> bool {
    let pairs = old.container_statuses.iter().flatten().zip(new.container_statuses.iter().flatten());
    let mut changes = pairs.filter(|(old, new)| old != new);
    let are_replacements = changes.clone().all(|(old, new)| {
        old.ready && old.image != new.image && waiting_reason(new).is_none() && !has_probe(pod, &new.name)
    });
    // A status already has the new image while the old container stops.
    let is_unfinished = changes.any(|(old, new)| !new.ready || new.container_id == old.container_id);
    are_replacements && is_unfinished && !has_changed_besides_containers(old, new)
}

fn has_changed_besides_containers(old: &PodStatus, new: &PodStatus) -> bool {
    let has_unready_container = new.container_statuses.iter().flatten().any(|container| !container.ready);
    let has_changed = |condition: &PodCondition| {
        let follows_containers =
            has_unready_container && matches!(&*condition.type_, "Ready" | "ContainersReady");
        let mut old_conditions = old.conditions.iter().flatten();
        !follows_containers
            && !old_conditions.any(|c| c.type_ == condition.type_ && c.status == condition.status)
    };
    (&old.phase, &old.pod_ips) != (&new.phase, &new.pod_ips)
        || old.init_container_statuses != new.init_container_statuses
        || new.conditions.iter().flatten().any(has_changed)
}

fn waiting_reason(container: &ContainerStatus) -> Option<&str> {
    container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

async fn write_status_and_delete(
    writer: &mut PodStatusWriter,
    desired_status: DesiredPodStatus,
) -> Result<StatusSyncOutcome, ApiError> {
    let outcome = match &desired_status.status {
        Some(status) => writer.sync(&desired_status.pod, status).await?,
        None => StatusSyncOutcome::UpToDate,
    };
    if desired_status.delete_pod && outcome != StatusSyncOutcome::PodDeleted {
        delete_pod_object(&writer.api, &desired_status.pod).await?;
        return Ok(StatusSyncOutcome::PodDeleted);
    }
    Ok(outcome)
}

/// Limits the time of requests that write a pod.
pub async fn with_timeout<T>(request: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    let result = tokio::time::timeout(STATUS_WRITE_TIMEOUT, request).await;
    result.unwrap_or_else(|elapsed| Err(ApiError::Service(Box::new(elapsed))))
}

/// Deletes a pod object without a grace period, unless it is gone already.
pub async fn delete_pod_object(api: &ResourceApi<Pod>, pod: &Pod) -> Result<(), ApiError> {
    let preconditions = Preconditions { uid: pod.metadata.uid.clone(), ..Preconditions::default() };
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(preconditions),
        ..DeleteParams::default()
    };
    match api.delete(&pod.name_any(), &params).await {
        Ok(()) => Ok(()),
        Err(error) => ignore_error_if_pod_is_gone(api, pod, error).await,
    }
}

/// Keeps what other clients have written: a final phase, and conditions that the kubelet does not own.
fn keep_foreign_changes(status: &mut PodStatus, stored_status: PodStatus) {
    if has_final_phase(&stored_status) {
        (status.phase, status.reason, status.message) =
            (stored_status.phase, stored_status.reason, stored_status.message);
    }
    let foreign_conditions: Vec<_> =
        stored_status.conditions.into_iter().flatten().filter(|c| !is_kubelet_condition(&c.type_)).collect();
    let conditions = status.conditions.get_or_insert_default();
    // The kubelet shares this type with other clients, and its own reason to end a pod has precedence.
    let is_own_disruption =
        |condition: &PodCondition| condition.reason.as_deref() == Some(TERMINATION_BY_KUBELET_REASON);
    conditions.retain(|condition| is_kubelet_condition(&condition.type_) || is_own_disruption(condition));
    for condition in foreign_conditions {
        if !conditions.iter().any(|own_condition| own_condition.type_ == condition.type_) {
            conditions.push(condition);
        }
    }
}

/// Ignores a failed deletion if the pod no longer exists. A different pod with the same name may exist
/// instead.
async fn ignore_error_if_pod_is_gone(
    api: &ResourceApi<Pod>,
    pod: &Pod,
    error: ApiError,
) -> Result<(), ApiError> {
    match &error {
        ApiError::Status(status) if status.code == 404 => Ok(()),
        ApiError::Status(status) if status.code == 409 => match api.get_opt(&pod.name_any()).await? {
            Some(stored_pod) if stored_pod.metadata.uid == pod.metadata.uid => Err(error),
            _ => Ok(()),
        },
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status(image: &str, is_ready: bool, is_other_ready: bool) -> PodStatus {
        let containers = json!([
            {"name": "c", "image": image, "ready": is_ready},
            {"name": "other", "ready": is_other_ready},
        ]);
        serde_json::from_value(json!({"containerStatuses": containers})).unwrap()
    }

    fn is_delayed(container: &Value, new: &PodStatus) -> bool {
        let pod = serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
        is_only_replacing_images(&status("old", true, true), new, &pod)
    }

    #[test]
    fn new_image_delays_neither_a_probed_container_nor_another_failure() {
        let (container, replacing) = (json!({"name": "c"}), status("new", false, true));
        assert!(is_delayed(&container, &replacing));
        assert!(!is_delayed(&json!({"name": "c", "readinessProbe": {}}), &replacing));
        assert!(!is_delayed(&json!({"name": "c", "startupProbe": {}}), &replacing));
        assert!(!is_delayed(&container, &status("new", false, false)));
        assert!(!is_delayed(&container, &status("old", false, true)));
        assert!(!is_delayed(&container, &PodStatus { phase: Some("Failed".into()), ..replacing }));
    }

    #[test]
    fn final_phase_waits_for_the_sandbox_unless_the_pod_was_ready() {
        let status = |phase: &str, condition_type: &str| -> PodStatus {
            let conditions = json!([{"type": condition_type, "status": "True"}]);
            serde_json::from_value(json!({"phase": phase, "conditions": conditions})).unwrap()
        };
        let [pending, finished] =
            ["Pending", "Succeeded"].map(|phase| status(phase, "PodReadyToStartContainers"));
        let pod = Pod::default();
        assert!(is_transient(&pending, &finished, &pod));
        assert!(!is_transient(&pending, &status("Succeeded", "Initialized"), &pod));
        assert!(!is_transient(&status("Running", "Ready"), &finished, &pod));
    }

    #[test]
    fn new_image_delays_only_the_conditions_that_it_causes() {
        for (kind, is_container_ready, expected) in
            [("Ready", false, true), ("Ready", true, false), ("Gate", false, false)]
        {
            let conditions = serde_json::from_value(json!([{"type": kind, "status": "False"}])).unwrap();
            let new = PodStatus { conditions, ..status("new", is_container_ready, true) };
            assert_eq!(is_delayed(&json!({"name": "c"}), &new), expected, "{kind} {is_container_ready}");
        }
    }
}
