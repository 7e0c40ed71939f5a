//! Writes to the API: bindings, and the reason why a pod is pending.

use std::sync::Arc;

use api_client::watch::{ListWatch, ObjectEvent};
use api_client::{
    ApiClient, ApiError, ResourceApi,
    pod::{assigned_node, is_pod_active},
};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Binding, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod, PodCondition},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube_core::{
    ResourceExt,
    params::{DeleteParams, Patch, Preconditions},
};
use resources::Disruption;
use resources::rules::storage::{BOUND_BY_CONTROLLER_ANNOTATION, SELECTED_NODE_ANNOTATION};
use serde_json::json;

use crate::cache::volumes::is_claim_bound;

/// The finalizer of pods that the Job controller has not counted yet.
const JOB_TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";

/// Annotates claims with the node on which their volumes must be created.
pub(crate) async fn write_selected_node(
    client: ApiClient,
    pod: &Pod,
    claims: &[String],
    node: &str,
) -> Result<(), ApiError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let api: ResourceApi<PersistentVolumeClaim> = ResourceApi::namespaced(client, namespace);
    let patch = json!({"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: node}}});
    for claim in claims {
        api.patch(claim, &Patch::Merge(&patch)).await?;
    }
    Ok(())
}

/// Reserves free volumes for claims by setting their `claimRef`. The volume controller then binds the claims.
/// This fails if a volume has changed, because another claim may have got it.
pub(crate) async fn reserve_volumes(
    client: ApiClient,
    bindings: &[(Arc<PersistentVolumeClaim>, Arc<PersistentVolume>)],
) -> Result<(), ApiError> {
    let api: ResourceApi<PersistentVolume> = ResourceApi::all(client);
    for (claim, volume) in bindings {
        let (meta, volume) = (&claim.metadata, &volume.metadata);
        let reference = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": meta.namespace,
            "name": meta.name, "uid": meta.uid});
        let patch = json!({"metadata": {"uid": volume.uid, "resourceVersion": volume.resource_version,
            "annotations": {BOUND_BY_CONTROLLER_ANNOTATION: "yes"}}, "spec": {"claimRef": reference}});
        let name = volume.name.as_deref().unwrap_or_default();
        api.patch(name, &Patch::Merge(&patch)).await?;
    }
    Ok(())
}

/// Waits until the volume controller has bound these claims of a pod.
pub(crate) async fn wait_for_bound_claims(client: ApiClient, pod: &Pod, claims: &[String]) {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    for name in claims {
        let api: ResourceApi<PersistentVolumeClaim> = ResourceApi::namespaced(client.clone(), namespace);
        let mut watch = ListWatch::new(api).with_field_selector(&format!("metadata.name={name}"));
        while !matches!(watch.next().await, Ok(ObjectEvent::InitApply(claim) | ObjectEvent::Apply(claim)) if is_claim_bound(&claim))
        {
        }
    }
}

/// Why the scheduler deletes a pod.
pub(crate) enum DeletionCause {
    /// The pod makes room for this one.
    PreemptedBy(Arc<Pod>),
    /// The pod's status says that its image has no variant for its node.
    UnsuitableNode,
}

/// Deletes a pod, if the API confirms the cause that the cache has shown. Returns whether it did.
pub(crate) async fn delete_pod_for_cause(
    client: ApiClient,
    pod: &Pod,
    cause: &DeletionCause,
    scheduler: &str,
) -> Result<bool, ApiError> {
    match cause {
        DeletionCause::PreemptedBy(preemptor) => {
            let is_waiting = |live: Pod| assigned_node(&live).is_none() && is_pod_active(&live);
            if !read_live_pod(client.clone(), preemptor).await?.is_some_and(is_waiting) {
                return Ok(false);
            }
            set_preempted_condition(client.clone(), pod, scheduler).await?;
        }
        DeletionCause::UnsuitableNode => {
            let is_unchanged = |live: Pod| live.resource_version() == pod.resource_version();
            if !read_live_pod(client.clone(), pod).await?.is_some_and(is_unchanged) {
                return Ok(false);
            }
            remove_job_finalizer(client.clone(), pod).await?;
        }
    }
    delete_pod(client, pod).await.map(|()| true)
}

/// Returns `None` if the pod is gone, or another pod has its name.
async fn read_live_pod(client: ApiClient, pod: &Pod) -> Result<Option<Pod>, ApiError> {
    let api: ResourceApi<Pod> =
        ResourceApi::namespaced(client, pod.metadata.namespace.as_deref().unwrap_or_default());
    Ok(api.get_opt(&pod.name_any()).await?.filter(|live| live.metadata.uid == pod.metadata.uid))
}

pub(crate) async fn bind_pod(client: ApiClient, pod: &Pod, node: &str) -> Result<(), ApiError> {
    let meta = &pod.metadata;
    let name = meta.name.clone().unwrap_or_default();
    let binding = Binding {
        metadata: ObjectMeta {
            name: meta.name.clone(),
            namespace: meta.namespace.clone(),
            uid: meta.uid.clone(),
            ..ObjectMeta::default()
        },
        target: ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            ..ObjectReference::default()
        },
    };
    let api: ResourceApi<Pod> =
        ResourceApi::namespaced(client, meta.namespace.as_deref().unwrap_or_default());
    let _: serde_json::Value = api.create_subresource("binding", &name, &binding).await?;
    Ok(())
}

/// Returns the pod with a status that says why it is unschedulable and on which node it is nominated. Returns
/// `None` if its status already says so.
pub(crate) fn with_unschedulable_status(
    pod: &Pod,
    message: &str,
    nominated_node: Option<&str>,
    now: Timestamp,
) -> Option<Pod> {
    let mut pod = pod.clone();
    let old_nominated_node =
        pod.status.get_or_insert_default().nominated_node_name.take().filter(|node| !node.is_empty());
    let is_same_node = old_nominated_node.as_deref() == nominated_node;
    pod.status.get_or_insert_default().nominated_node_name = nominated_node.map(str::to_owned);
    let conditions = pod.status.get_or_insert_default().conditions.get_or_insert_default();
    let old_condition =
        conditions.iter().position(|c| c.type_ == "PodScheduled").map(|index| conditions.remove(index));
    let old_unschedulable = old_condition.as_ref().filter(|c| c.status == "False");
    let observed_generation = pod.metadata.generation;
    let is_current = |c: &PodCondition| {
        c.message.as_deref() == Some(message) && c.observed_generation == observed_generation
    };
    if is_same_node && old_unschedulable.is_some_and(is_current) {
        return None;
    }
    conditions.push(PodCondition {
        type_: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: Some("Unschedulable".to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: old_unschedulable
            .and_then(|c| c.last_transition_time.clone())
            .or(Some(Time(now))),
        observed_generation,
        ..PodCondition::default()
    });
    Some(pod)
}

/// Sets the condition `DisruptionTarget` on a preempted pod, so that a Job does not count it as failed.
async fn set_preempted_condition(client: ApiClient, pod: &Pod, scheduler: &str) -> Result<(), ApiError> {
    let condition = Disruption::Preemption(scheduler.to_owned());
    let condition = condition.to_pod_condition(pod.metadata.generation, Timestamp::now());
    // A strategic patch merges conditions by type, so it keeps those that the kubelet writes at the same
    // time.
    let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"conditions": [condition]}});
    let api: ResourceApi<Pod> =
        ResourceApi::namespaced(client, pod.metadata.namespace.as_deref().unwrap_or_default());
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    match api.patch_status(name, &Patch::Strategic(&patch)).await {
        // The pod is gone, or another pod has its name. `delete_pod` handles this.
        Err(ApiError::Status(error)) if error.code == 404 || error.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

/// Removes the Job controller's finalizer from a pod, so that the Job does not count the deletion as a
/// failure.
async fn remove_job_finalizer(client: ApiClient, pod: &Pod) -> Result<(), ApiError> {
    if !pod.finalizers().iter().any(|finalizer| finalizer == JOB_TRACKING_FINALIZER) {
        return Ok(());
    }
    let patch = json!({"metadata": {"uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [JOB_TRACKING_FINALIZER]}});
    let api: ResourceApi<Pod> =
        ResourceApi::namespaced(client, pod.metadata.namespace.as_deref().unwrap_or_default());
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    match api.patch(name, &Patch::Strategic(&patch)).await {
        // The pod is gone, or another pod has its name. `delete_pod` handles this.
        Err(ApiError::Status(error)) if error.code == 404 || error.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

/// Deletes a pod, if it still exists with the same UID.
async fn delete_pod(client: ApiClient, pod: &Pod) -> Result<(), ApiError> {
    let api: ResourceApi<Pod> =
        ResourceApi::namespaced(client, pod.metadata.namespace.as_deref().unwrap_or_default());
    let preconditions = Preconditions { uid: pod.metadata.uid.clone(), ..Preconditions::default() };
    let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
    match api.delete(pod.metadata.name.as_deref().unwrap_or_default(), &params).await {
        // The pod is gone, or another pod has its name.
        Err(ApiError::Status(error)) if error.code == 404 || error.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

/// Writes the status of a pod. After a conflict, the watch reports the changed pod, and it is scheduled
/// again.
pub(crate) async fn write_pod_status(client: ApiClient, pod: Pod) {
    let api: ResourceApi<Pod> =
        ResourceApi::namespaced(client, pod.metadata.namespace.as_deref().unwrap_or_default());
    let name = pod.metadata.name.clone().unwrap_or_default();
    if let Err(error) = api.replace_status(&name, &pod).await {
        tracing::debug!(%error, pod = name, "cannot write pod status");
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn no_pod_is_preempted_for_a_pod_that_no_longer_waits() {
        let pod = |name: &str, extra| crate::tests::build_pod(name, &extra);
        for (changes, is_deleted) in [
            (json!({}), true),
            (json!({"spec": {"nodeName": "n2"}}), false),
            (json!({"metadata": {"uid": "another"}}), false),
            (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), false),
        ] {
            let live_preemptor = json!(pod("urgent", changes.clone())).to_string();
            let methods = Arc::new(Mutex::new(Vec::new()));
            let method_log = Arc::clone(&methods);
            let client = ApiClient::new(tower::service_fn(move |request: http::Request<Full<Bytes>>| {
                method_log.lock().push(request.method().to_string());
                std::future::ready(Ok::<_, Infallible>(http::Response::new(Full::<Bytes>::from(
                    live_preemptor.clone(),
                ))))
            }));
            let cause = DeletionCause::PreemptedBy(Arc::new(pod("urgent", json!({}))));
            let result = delete_pod_for_cause(client, &pod("victim", json!({})), &cause, "s").await;
            assert_eq!(result.unwrap(), is_deleted, "{changes}");
            assert_eq!(methods.lock().len(), if is_deleted { 3 } else { 1 }, "{changes}");
        }
    }

    #[tokio::test]
    async fn a_replaced_pod_is_not_a_failure_of_its_job() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let request_log = Arc::clone(&requests);
        let service = tower::service_fn(move |request: http::Request<Full<Bytes>>| {
            let request_log = Arc::clone(&request_log);
            async move {
                let (parts, body) = request.into_parts();
                let body: serde_json::Value =
                    serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
                request_log.lock().push((parts.method.to_string(), body));
                Ok::<_, Infallible>(http::Response::new(Full::from("{}")))
            }
        });
        let client = ApiClient::new(service);
        let mut pod = crate::tests::build_pod("p", &json!({}));
        remove_job_finalizer(client.clone(), &pod).await.unwrap();
        assert!(requests.lock().is_empty(), "the pod belongs to no Job");
        pod.metadata.finalizers = Some(vec![JOB_TRACKING_FINALIZER.to_owned()]);
        remove_job_finalizer(client, &pod).await.unwrap();
        let patch = json!({"metadata": {"uid": "uid-p", "$deleteFromPrimitiveList/finalizers": [JOB_TRACKING_FINALIZER]}});
        assert_eq!(*requests.lock(), [("PATCH".to_owned(), patch)]);
    }
}
