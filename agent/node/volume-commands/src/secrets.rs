//! Keeps the Secrets that the pods of a claim use for as long as the claim's data, and returns them with that data.
//!
//! The leader copies the Secrets while they are in use, because `helm uninstall` deletes them before the claim. The leader also
//! returns them, because a chart that is installed after `kube-config volume undelete` generates its password only then.

mod record;

use std::collections::BTreeSet;
use std::time::Duration;

use agent_socket::ClaimName;
use anyhow::{Context, Result, ensure};
use api_client::pod::{controller_of, is_pod_active};
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, Pod, Secret};
use kube_core::ResourceExt;
use kube_core::params::{DeleteParams, Patch};
use resources::rules::storage::{bound_volume_name, pod_claim_names};
use serde_json::json;
use volume_rules::{NodeData, VolumeSurvey, VolumeTransfer};

use self::record::{
    MISSING_DAYS_ANNOTATION, SecretRecord, SecretSet, find_record, find_record_of_data, is_needed_by_volume,
    list_secret_names, to_manifest, update_missing_days,
};
use crate::inventory::{ClaimedVolume, SurveyQuery, list_volumes, survey_nodes};
use crate::{POLL_INTERVAL, VolumeCommand};

/// In `kube-system`, a role for the Secrets of that namespace would also reveal the Secrets of all other namespaces.
pub const RECORD_NAMESPACE: &str = "bramble-volume-secrets";
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

fn record_api(client: &ApiClient) -> ResourceApi<Secret> {
    ResourceApi::namespaced(client.clone(), RECORD_NAMESPACE)
}

fn ignore_status<T>(result: Result<T, ApiError>, code: u16) -> Result<(), ApiError> {
    result.map(drop).or_else(|error| if error.status_code() == Some(code) { Ok(()) } else { Err(error) })
}

async fn list_records(client: &ApiClient) -> Result<Vec<SecretRecord>> {
    let objects =
        record_api(client).list(&Default::default()).await.context("cannot list the kept Secrets")?;
    Ok(objects.items.iter().filter_map(SecretRecord::parse).collect())
}

async fn write_record(client: &ApiClient, record: &SecretRecord) -> Result<(), ApiError> {
    let (api, object) = (record_api(client), record.to_object());
    match api.replace(&record.name(), &object).await {
        Err(error) if error.status_code() == Some(404) => {
            let mut namespace = Namespace::default();
            namespace.metadata.name = Some(RECORD_NAMESPACE.to_owned());
            ignore_status(ResourceApi::all(client.clone()).create(&namespace).await, 409)?;
            api.create(&object).await.map(drop)
        }
        result => result.map(drop),
    }
}

async fn delete_record(client: &ApiClient, record: &SecretRecord) -> Result<(), ApiError> {
    ignore_status(record_api(client).delete(&record.name(), &DeleteParams::default()).await, 404)
}

async fn list_pods_of_claim(client: &ApiClient, claim: &ClaimName) -> Result<Vec<Pod>, ApiError> {
    let api = ResourceApi::<Pod>::namespaced(client.clone(), &claim.namespace);
    let mut pods = api.list(&Default::default()).await?.items;
    pods.retain(|pod| is_pod_active(pod) && pod_claim_names(pod).any(|name| name == claim.name));
    Ok(pods)
}

/// Records the Secrets that are in use, and returns those that are due. It writes nothing if nothing has changed.
/// `selection` has names of volumes and of namespaces. `None` selects all volumes.
pub async fn sync_volume_secrets(client: &ApiClient, selection: Option<&BTreeSet<String>>) -> Result<()> {
    // A command writes a record after its transfer, so the volumes are read after the records.
    let (records, mut result) = (list_records(client).await?, Ok(()));
    let is_selected = |owner: &ClaimedVolume| {
        selection
            .is_none_or(|names| names.contains(&owner.volume.name) || names.contains(&owner.claim.namespace))
    };
    for owner in list_volumes(client).await?.into_iter().filter(is_selected) {
        let synced = sync_volume(client, &records, &owner).await;
        result = result
            .and(synced.with_context(|| format!("cannot keep or return the Secrets of {}", owner.claim)));
    }
    result
}

async fn sync_volume(client: &ApiClient, records: &[SecretRecord], owner: &ClaimedVolume) -> Result<()> {
    let (claim, volume, epoch) = (&owner.claim, &owner.volume, owner.volume.placement.epoch);
    // The record of a recovery that was given up must not apply after a later move.
    for record in records {
        if record.volume == volume.name && record.first_epoch > epoch && volume.transfer.is_none() {
            delete_record(client, record).await?;
        }
    }
    let stored = find_record(records, &volume.name, epoch);
    if owner.claim_uid().is_none() || (stored.is_none() && volume.is_erased_with_claim) {
        return Ok(());
    }
    let (pods, mut used) = (list_pods_of_claim(client, claim).await?, SecretSet::new());
    let names: BTreeSet<&String> =
        pods.iter().flat_map(list_secret_names).filter(|name| !name.is_empty()).collect();
    for name in names {
        let secret =
            ResourceApi::<Secret>::namespaced(client.clone(), &claim.namespace).get_opt(name).await?;
        used.extend(secret.map(|secret| (name.clone(), secret)));
    }
    // The claim is read last, because the pods and the Secrets can be those of the next installation.
    let claims = ResourceApi::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace);
    if !claims.get_opt(&claim.name).await?.is_some_and(|object| {
        object.metadata.deletion_timestamp.is_none() && bound_volume_name(&object) == Some(&volume.name)
    }) {
        return Ok(());
    }
    let empty = SecretRecord { volume: volume.name.clone(), ..SecretRecord::default() };
    let old = stored.unwrap_or(&empty);
    let (mut new, due) = (old.clone(), old.list_due_secrets(&pods));
    if due.is_empty() {
        new.keep(&used);
        if new != *old {
            write_record(client, &SecretRecord { first_epoch: epoch, ..new }).await?;
        }
        return Ok(());
    }
    return_secrets(client, &claim.namespace, new, &due, &used).await
}

/// Each step can be repeated, and the present values are stored before they are overwritten.
async fn return_secrets(
    client: &ApiClient,
    namespace: &str,
    mut record: SecretRecord,
    due: &[Secret],
    present_secrets: &SecretSet,
) -> Result<()> {
    let api = ResourceApi::<Secret>::namespaced(client.clone(), namespace);
    for earlier in due {
        let name = earlier.name_any();
        let Some(present) = present_secrets.get(&name) else {
            api.create(earlier).await?;
            continue;
        };
        // A newer version of the chart can need further keys.
        let mut merged = present.clone();
        merged.data.get_or_insert_default().extend(earlier.data.clone().unwrap_or_default());
        if merged.data.iter().flatten().eq(present.data.iter().flatten()) {
            continue;
        }
        record.replaced.insert(name.clone(), to_manifest(present));
        write_record(client, &record).await?;
        if present.immutable == Some(true) {
            api.delete(&name, &DeleteParams::default()).await?;
            api.create(&to_manifest(&merged)).await?;
        } else {
            api.replace(&name, &merged).await?;
        }
        // The next `helm upgrade` would refuse to change a field that has another manager.
        api.patch(
            &name,
            &Patch::Merge(json!({"metadata": {"managedFields": present.metadata.managed_fields}})),
        )
        .await?;
    }
    // The clients of a database have the password too. A pod without a controller would not come back.
    let pods = ResourceApi::<Pod>::namespaced(client.clone(), namespace);
    let changed: Vec<String> =
        due.iter().map(ResourceExt::name_any).filter(|name| record.replaced.contains_key(name)).collect();
    for pod in pods.list(&Default::default()).await?.items {
        let is_outdated = changed.iter().any(|name| list_secret_names(&pod).contains(name));
        if is_outdated && is_pod_active(&pod) && controller_of(&pod.metadata).is_some() {
            ignore_status(pods.delete(&pod.name_any(), &DeleteParams::default()).await, 404)?;
        }
    }
    record.kept.extend(due.iter().filter_map(|secret| record.returning.remove_entry(&secret.name_any())));
    Ok(write_record(client, &record).await?)
}

/// Deletes the records whose data no node has had for seven days. The records of `erased_volumes` do not wait that long.
/// The nodes are asked only if a record belongs to no present volume.
pub async fn delete_unneeded_secrets(client: &ApiClient, erased_volumes: &[String]) -> Result<()> {
    // In this order, a volume that is deleted or recovered meanwhile still counts.
    let (records, volumes) = (list_records(client).await?, list_volumes(client).await?);
    let is_current = |record: &SecretRecord| {
        volumes.iter().any(|owner| is_needed_by_volume(record, &records, &owner.volume))
    };
    let survey = match records.iter().all(is_current) {
        true => VolumeSurvey::default(),
        false => survey_nodes(client, SurveyQuery::Inventory).await?,
    };
    for record in &records {
        let missing_days = match is_current(record) {
            true => Some(BTreeSet::new()),
            false => update_missing_days(record, &records, &survey, erased_volumes, sys::unix_now()),
        };
        match missing_days {
            None => delete_record(client, record).await.context("cannot delete the kept Secrets")?,
            Some(days) if days != record.missing_days => {
                let patch =
                    json!({"metadata": {"annotations": {MISSING_DAYS_ANNOTATION: json!(days).to_string()}}});
                ignore_status(record_api(client).patch(&record.name(), &Patch::Merge(patch)).await, 404)?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

impl VolumeCommand<'_> {
    /// Lets the Secrets of `data` return once `transfer`, which has been requested, has given the data to the volume.
    pub(crate) async fn request_secrets(
        &self,
        owner: &ClaimedVolume,
        transfer: &VolumeTransfer,
        data: &NodeData,
    ) -> Result<()> {
        let Some(part) = transfer.volumes.first().filter(|part| part.former_volume.is_some()) else {
            return Ok(());
        };
        let records = list_records(&self.client).await?;
        let (source, present) =
            (find_record_of_data(&records, &data.stored), find_record(&records, &part.name, part.epoch));
        // Other data, such as a backup, ends the return of the Secrets that came with the present data.
        if source.is_none() && present.is_none_or(|present| present.returning.is_empty()) {
            return Ok(());
        }
        let returning: SecretSet = source
            .into_iter()
            .flat_map(|source| source.kept.iter().chain(&source.returning))
            .map(|(name, secret)| (name.clone(), secret.clone()))
            .collect();
        let record = SecretRecord {
            volume: part.name.clone(),
            first_epoch: part.epoch + 1,
            returning,
            ..SecretRecord::default()
        };
        write_record(&self.client, &record).await.context("the data comes back, but its Secrets cannot")?;
        for (name, secret) in &record.returning {
            self.progress.report(match secret.namespace().filter(|namespace| *namespace != owner.claim.namespace) {
                Some(namespace) => format!("warning: the data's Secret {namespace}/{name} does not return to another namespace"),
                None => format!("The Secret {name} gets its earlier values when a pod of {} uses it. Its pods then restart", owner.claim),
            });
        }
        Ok(())
    }

    /// Waits for the Secrets that the present pods of the claim use.
    pub(crate) async fn wait_for_secrets(&self, owner: &ClaimedVolume) -> Result<()> {
        let deadline = tokio::time::Instant::now() + RETURN_TIMEOUT;
        loop {
            let (records, pods) =
                (list_records(&self.client).await?, list_pods_of_claim(&self.client, &owner.claim).await?);
            if find_record(&records, &owner.volume.name, u64::MAX)
                .is_none_or(|record| record.list_due_secrets(&pods).is_empty())
            {
                return Ok(());
            }
            ensure!(
                tokio::time::Instant::now() < deadline,
                "the data is back, but its Secrets are not. The leader keeps trying, and `journalctl -u bramble` on it says why"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
