//! Executes a plan. The methods are in the order of their calls.

use std::ops::RangeBounds;
use std::time::Duration;

use agent_socket::ProgressReporter;
use api_client::ApiClient;
use resources::array_at;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::error::{NamespaceRestoreError, Result};
use crate::marker::RestoreMarker;
use crate::object::{CLAIMS, DEPLOYMENTS, PODS, REPLICA_SETS, RESTORED_ANNOTATION, StateObject, WriteOrder};
use crate::plan::{NamespacePlan, ObjectAction, PlannedObject};
use crate::requests::{FIELD_MANAGER, ObjectRequests, POLL_INTERVAL};

/// A pod that exists this long after its grace period is on a node that does not respond.
const POD_END_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for the pods of a webhook to start.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(180);
const WEBHOOK_RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct NamespaceWriter<'a> {
    api: ObjectRequests<'a>,
    plan: &'a NamespacePlan,
    /// The API has refused these objects while no pod ran, perhaps because their webhook is in the namespace.
    postponed: Vec<&'a PlannedObject>,
}

impl<'a> NamespaceWriter<'a> {
    pub fn new(client: &'a ApiClient, plan: &'a NamespacePlan, progress: &'a ProgressReporter) -> Self {
        Self { api: ObjectRequests { client, progress }, plan, postponed: Vec::new() }
    }

    /// Creates the namespace if it is missing, and takes over an unfinished restore.
    pub async fn begin(&self, marker: &RestoreMarker) -> Result<()> {
        for namespace in self.select(..=WriteOrder::Namespace) {
            self.api.write(&namespace.saved, &namespace.manifest, false).await?;
        }
        let quota = marker.to_quota(&self.plan.namespace);
        self.api.write(&quota, &quota.value, true).await
    }

    pub async fn update_marker(&self, marker: &RestoreMarker) -> Result<()> {
        let quota = self.read_own_marker(marker).await?;
        self.api.patch(&quota, marker.to_quota(&self.plan.namespace).value).await
    }

    pub async fn create_claims(&self) -> Result<()> {
        // A pod that waits for its claim would start on the empty volume.
        self.stop_pods(|pod| pod.text("/status/phase") == "Pending").await?;
        for volume in &self.plan.released_volumes {
            self.api
                .patch(volume, json!({"spec": {"claimRef": {"uid": null, "resourceVersion": null}}}))
                .await?;
        }
        for object in self.select(..=WriteOrder::Claim) {
            self.write(object).await?;
        }
        Ok(())
    }

    /// Stops the remaining pods, and restores everything that the new pods need.
    pub async fn write_objects(&mut self) -> Result<()> {
        let is_planned = |pod: &StateObject| {
            self.select(WriteOrder::Pod..).iter().any(|object| object.saved.key == pod.key)
        };
        self.stop_pods(|pod| !pod.is_finished() || is_planned(pod)).await?;
        for object in &self.plan.orphans {
            self.api.patch(object, json!({"metadata": {"ownerReferences": null}})).await?;
        }
        for object in &self.plan.deletions {
            self.api.delete(object, "Background").await?;
        }
        for object in self.select(WriteOrder::Account..WriteOrder::Pod) {
            let is_needed_by_pods = matches!(
                object.saved.key.resource(),
                ("core" | "apps" | "batch", _) | (_, "networkpolicies")
            );
            match self.write(object).await {
                Err(_) if !is_needed_by_pods => self.postponed.push(object),
                result => result?,
            }
        }
        // A rolling update keeps the replaced version running, and that version would migrate the restored data.
        let deployments = self.api.list(DEPLOYMENTS, "Deployment", &self.plan.namespace).await?;
        for replica_set in self.api.list(REPLICA_SETS, "ReplicaSet", &self.plan.namespace).await? {
            if replica_set.is_outdated_replica_set(&deployments) {
                self.api.delete(&replica_set, "Background").await?;
            }
        }
        for object in self.select(..WriteOrder::Pod) {
            // An operator should find its objects linked when it starts. `finish` tries again and reports errors.
            let _ = self.restore_ownership(object).await;
        }
        Ok(())
    }

    /// The record outlasts the marker, so that a repeated command does not discard what the pods have written since.
    pub async fn record_restored_claims(&self, marker: &RestoreMarker) -> Result<()> {
        for claim in self.api.list(CLAIMS, "PersistentVolumeClaim", &self.plan.namespace).await? {
            if let Some(id) = marker.restored_claims.get(&claim.key.name) {
                self.api
                    .patch(&claim, json!({"metadata": {"annotations": {RESTORED_ANNOTATION: id}}}))
                    .await?;
            }
        }
        Ok(())
    }

    /// Lets pods start.
    pub async fn remove_marker(&self, marker: &RestoreMarker) -> Result<()> {
        self.api.delete(&self.read_own_marker(marker).await?, "Background").await
    }

    /// Writes the objects that need running pods. Returns an error for each object that did not come back.
    pub async fn finish(self) -> Vec<NamespaceRestoreError> {
        let (deadline, mut errors) = (Instant::now() + WEBHOOK_TIMEOUT, Vec::new());
        let pods = self.select(WriteOrder::Pod..=WriteOrder::Pod);
        for object in [pods, self.postponed.clone(), self.select(WriteOrder::NeedsPods..)].concat() {
            let mut is_reported = false;
            while let Err(error) = self.write(object).await {
                if Instant::now() > deadline || !matches!(error.status_code(), Some(404 | 500..)) {
                    errors.push(error);
                    break;
                }
                if !std::mem::replace(&mut is_reported, true) {
                    self.api.progress.report(format!("Waiting until the API accepts {}", object.saved));
                }
                sleep(WEBHOOK_RETRY_DELAY).await;
            }
        }
        for object in self.select(..) {
            errors.extend(self.restore_ownership(object).await.err());
        }
        errors
    }

    fn select(&self, range: impl RangeBounds<WriteOrder>) -> Vec<&'a PlannedObject> {
        self.plan.objects.iter().filter(|object| range.contains(&object.saved.key.write_order())).collect()
    }

    async fn read_own_marker(&self, marker: &RestoreMarker) -> Result<StateObject> {
        let quota = self.api.get(&marker.to_quota(&self.plan.namespace)).await?;
        let is_own = |quota: &StateObject| {
            RestoreMarker::parse(quota).is_some_and(|other| other.command_id == marker.command_id)
        };
        quota.filter(is_own).ok_or(NamespaceRestoreError::TakenOver)
    }

    /// Also compares an unchanged object again, because the downloads since the plan can have taken hours.
    async fn write(&self, PlannedObject { saved, manifest, action }: &PlannedObject) -> Result<()> {
        let may_change = saved.key.namespace == self.plan.namespace || *action == ObjectAction::Change;
        self.api.write(saved, manifest, may_change).await
    }

    async fn stop_pods(&self, is_selected: impl Fn(&StateObject) -> bool) -> Result<()> {
        let mut pods = self.api.list(PODS, "Pod", &self.plan.namespace).await?;
        pods.retain(|pod| !pod.is_static_pod() && is_selected(pod));
        for pod in &pods {
            self.api.delete(pod, "Background").await?;
        }
        let deleted_at = Instant::now();
        for pod in &pods {
            let grace = Duration::from_secs(
                pod.value["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or_default(),
            );
            while self.api.get(pod).await?.is_some() {
                if deleted_at.elapsed() > grace + POD_END_TIMEOUT {
                    self.api.progress.report(format!("warning: {pod} has not ended. Its node may be off"));
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Links an object to the new UIDs of its owners. Also gives the fields back to their managers, because the next
    /// `helm upgrade` would otherwise report conflicts with this restore.
    async fn restore_ownership(&self, PlannedObject { saved, .. }: &PlannedObject) -> Result<()> {
        let Some(present) = self.api.get(saved).await? else { return Ok(()) };
        let mut owners = Vec::new();
        for reference in if present.owners().is_empty() { saved.owners() } else { &[] } {
            if let Some(owner) = self.plan.objects.iter().find(|owner| reference["uid"] == owner.saved.uid())
                && let Some(owner) =
                    self.api.get(&owner.saved).await?.filter(|owner| !owner.is_being_deleted())
            {
                let mut reference = reference.clone();
                reference["uid"] = owner.uid().into();
                owners.push(reference);
            }
        }
        if !owners.is_empty() {
            self.api.patch(saved, json!({"metadata": {"ownerReferences": owners}})).await?;
        }
        let managers = array_at(&present.value, "/metadata/managedFields");
        if !owners.is_empty() || managers.iter().any(|entry| entry["manager"] == FIELD_MANAGER) {
            // The API ignores an empty list, and takes one empty entry as the request to clear the list.
            let entries =
                saved.value["metadata"].get("managedFields").cloned().unwrap_or_else(|| json!([{}]));
            self.api.patch(saved, json!({"metadata": {"managedFields": entries}})).await?;
        }
        Ok(())
    }
}
