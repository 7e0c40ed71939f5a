//! `kube-config volume undelete` and `kube-config volume erase`.

pub(crate) mod selection;

use std::time::Duration;

use agent_socket::{ClaimName, DeletedVolumeSummary};
use anyhow::{Context, Result, ensure};
use api_client::ResourceApi;
use http::Method;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use resources::rules::storage::LOCAL_PATH_PROVISIONER;
use serde_json::json;
use sys::format_size;
use volume_rules::{
    DeletedVolumeSpec, ENFORCE_SIZE_ANNOTATION, HOSTNAME_LABEL, LocalVolume, NodeData,
    PROVISIONED_BY_ANNOTATION, TRANSFER_ANNOTATION, VolumeSurvey, VolumeTransfer, is_reclaimed,
    new_undeletion,
};

use self::selection::{DeletedDataSurvey, describe_data, full_id};
use crate::inventory::{ClaimedVolume, SurveyQuery, list_volumes, summarize_deleted, survey_nodes};
use crate::{POLL_INTERVAL, VolumeCommand, delete_unneeded_secrets, new_request_id};

/// `helm uninstall` returns while the pods are still ending, and the claim is deleted after them.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a volume that binds to the next claim of this name. Helm would refuse a claim that it has not created itself.
fn new_reserved_volume(
    claim: &ClaimName,
    spec: &DeletedVolumeSpec,
    data: &NodeData,
) -> Result<(ClaimedVolume, VolumeTransfer)> {
    let name = format!("pvc-{}", new_request_id());
    // The spec comes from a node, which must not choose the directory of another volume.
    ensure!(
        spec.path.contains(&data.stored.volume),
        "{} has recorded a wrong path: create the claim first",
        data.node
    );
    let mut annotations = json!({PROVISIONED_BY_ANNOTATION: LOCAL_PATH_PROVISIONER});
    if spec.enforces_size {
        annotations[ENFORCE_SIZE_ANNOTATION] = json!("true");
    }
    let term =
        json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [data.node]}]});
    let mut object: PersistentVolume = serde_json::from_value(json!({
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "accessModes": spec.access_modes,
            "capacity": {"storage": spec.capacity},
            "claimRef": claim,
            "local": {"path": spec.path.replace(&data.stored.volume, &name)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": spec.class,
        },
    }))?;
    let volume = LocalVolume::parse(&object).context("the recorded volume is not a local one")?;
    // The volume has its transfer from the start, so that no pod gets an empty directory.
    let transfer = new_undeletion(new_request_id(), &VolumeSurvey::default(), &volume, data);
    object
        .metadata
        .annotations
        .get_or_insert_default()
        .insert(TRANSFER_ANNOTATION.to_owned(), transfer.to_annotation());
    Ok((ClaimedVolume { claim: claim.clone(), volume, object }, transfer))
}

impl VolumeCommand<'_> {
    /// Waits for a running deletion of `name`, because the name would otherwise select an older deleted volume.
    async fn survey_deleted_data(&self, name: &str) -> Result<DeletedDataSurvey> {
        for ClaimedVolume { claim, volume, .. } in list_volumes(&self.client).await? {
            let is_claim = volume.claim == name || volume.claim.strip_prefix("default/") == Some(name);
            if !volume.claim.is_empty() && (is_claim || volume.name == name) {
                self.wait_for_deletion(&claim).await?;
            }
        }
        let survey = survey_nodes(&self.client, SurveyQuery::Usage).await?;
        let volumes = ResourceApi::all(self.client.clone()).list(&Default::default()).await;
        Ok(DeletedDataSurvey { survey, volumes: volumes.context("cannot list the volumes")?.items })
    }

    async fn send_to_node(&self, method: Method, data: &NodeData, suffix: &str) -> Result<()> {
        // The ID comes from a node, and becomes a part of a URL.
        let id = data.stored.id();
        ensure!(
            id.starts_with("pvc-")
                && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)),
            "{id:?} is not the name of a volume's data"
        );
        let uri = format!("/api/v1/nodes/{}/proxy/volumes/deleted/{id}{suffix}", data.node);
        let request = http::Request::builder().method(method).uri(uri).body(Vec::new())?;
        self.client.request_bytes(request).await?;
        Ok(())
    }

    /// Waits until a deletion of this claim has reached its node, unless that node is down. Returns the present claim.
    async fn wait_for_deletion(&self, name: &ClaimName) -> Result<Option<PersistentVolumeClaim>> {
        let api = ResourceApi::<PersistentVolumeClaim>::namespaced(self.client.clone(), &name.namespace);
        let (deadline, mut is_reported) = (tokio::time::Instant::now() + DELETION_TIMEOUT, false);
        loop {
            let claim = api.get_opt(&name.name).await?;
            let mut is_deleting =
                claim.as_ref().is_some_and(|claim| claim.metadata.deletion_timestamp.is_some());
            for owner in list_volumes(&self.client).await?.iter().filter(|owner| owner.claim == *name) {
                let is_outdated = !owner.is_claim_gone()
                    && owner.claim_uid().is_some_and(|uid| {
                        claim.as_ref().and_then(|claim| claim.metadata.uid.as_deref()) != Some(uid)
                    });
                is_deleting |= is_outdated
                    || (is_reclaimed(&owner.object)
                        && self.find_ready_node(&owner.volume.placement.node).await.is_ok());
            }
            if !is_deleting {
                return Ok(claim);
            }
            // The end of the pods would erase a volume that is not kept, so the advice must not be to delete them.
            let advice = match claim.as_ref().filter(|claim| claim.metadata.deletion_timestamp.is_some()) {
                Some(_) => {
                    "The claim still has its data. If its pods keep running, `kube-config info` says how to keep that data"
                }
                None => "Its node has yet to put the data aside, which needs the volume's disk",
            };
            ensure!(tokio::time::Instant::now() < deadline, "{name} is still being deleted. {advice}");
            if !std::mem::replace(&mut is_reported, true) {
                self.progress.report(format!("Waiting for the deletion of {name}. {advice}"));
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.progress.client_disconnected() => anyhow::bail!("the command was interrupted"),
            }
        }
    }

    pub(crate) async fn undelete_volume(&self, claim: &ClaimName, from: Option<&str>) -> Result<()> {
        let object = self.wait_for_deletion(claim).await?;
        let name = from.map_or_else(|| claim.to_string(), str::to_owned);
        let found = self.survey_deleted_data(&name).await?;
        let data = found.select_for_undeletion(claim, &name)?;
        ensure!(
            !self.nodes_without_vote.contains(&data.node) || from == Some(&full_id(data)),
            "{} joined with --no-vote, so it gets a volume only if you name it: `kube-config volume undelete {claim} --from {}`",
            data.node,
            full_id(data)
        );
        found.describe_silent_nodes().inspect(|text| self.progress.report(format!("warning: {text}")));
        if data.stored.deletion().is_some() {
            let result = self.send_to_node(Method::POST, data, "/hold").await;
            result.with_context(|| format!("cannot protect the data on {} from being erased", data.node))?;
        }
        self.progress.report(format!("Giving {claim} this data: {}", describe_data(data)));
        let Some(object) = object else { return self.reserve_for_claim(claim, data).await };
        ensure!(
            object.status.and_then(|status| status.phase).as_deref() != Some("Lost"),
            "{claim} has lost its PersistentVolume: delete the claim and its pods, create them again, and repeat this command"
        );
        self.bind_claim(claim, &data.node).await?;
        let (mut owner, survey) = self.survey_for_recovery(claim).await?;
        // As for a former copy, no directory without a history may stay behind. The pods' other volumes move along.
        if survey.find_directory(&owner.volume).is_some_and(|directory| directory.node != data.node) {
            self.move_volumes(&[owner], &data.node).await.with_context(|| {
                format!("{claim} has to move to {}, which has the data. If its pods cannot run there, scale them to zero first", data.node)
            })?;
            owner = self.find_volume(claim).await?;
        }
        self.request_recovery(&owner, &new_undeletion(new_request_id(), &survey, &owner.volume, data), data)
            .await?;
        if survey.data_of(&owner.volume).any(NodeData::is_usable) {
            self.progress.report(
                "The replaced data stays until you delete it. `kube-config volume ls` shows where it is",
            );
        }
        if let Some(limit) = owner.volume.size_limit.filter(|limit| data.stored.used_bytes > Some(*limit)) {
            self.progress.report(format!(
                "warning: the data exceeds the claim's {}, so writes fail until you raise its `storage`",
                format_size(limit)
            ));
        }
        self.wait_for_secrets(&owner).await
    }

    async fn reserve_for_claim(&self, claim: &ClaimName, data: &NodeData) -> Result<()> {
        let is_reserved = list_volumes(&self.client)
            .await?
            .iter()
            .any(|owner| owner.claim == *claim && owner.claim_uid().is_none());
        let spec =
            data.stored.deletion().and_then(|deletion| deletion.spec.as_ref()).filter(|_| !is_reserved);
        let spec = spec.with_context(|| {
            format!("the claim {claim} does not exist: create it, and repeat this command")
        })?;
        let (mut owner, transfer) = new_reserved_volume(claim, spec, data)?;
        // Nodes may not read mount options, so they come from the class again.
        let classes = ResourceApi::<StorageClass>::all(self.client.clone()).list(&Default::default()).await?;
        let class = classes.into_iter().find(|class| class.metadata.name.as_ref() == Some(&spec.class));
        owner.object.spec.get_or_insert_default().mount_options = class.and_then(|class| class.mount_options);
        ResourceApi::all(self.client.clone())
            .create(&owner.object)
            .await
            .context("cannot create the volume")?;
        self.request_secrets(&owner, &transfer, data).await?;
        self.follow_transfer(&owner, &data.node).await.context("the recovery is not complete")?;
        self.progress.report(format!(
            "The data waits on {} for the claim {claim}. Install the application again, or create the claim. \
             To give the data to another claim instead, change spec.claimRef with `kubectl edit pv {}`",
            data.node, owner.volume.name
        ));
        Ok(())
    }

    pub async fn preview_erasure(&self, name: &str) -> Result<Vec<DeletedVolumeSummary>> {
        Ok(self
            .survey_deleted_data(name)
            .await?
            .select_for_erasure(name)?
            .into_iter()
            .map(summarize_deleted)
            .collect())
    }

    pub(crate) async fn erase_volume(&self, name: &str) -> Result<()> {
        let found = self.survey_deleted_data(name).await?;
        let mut erased_volumes = Vec::new();
        for data in found.select_for_erasure(name)? {
            let result = self.send_to_node(Method::DELETE, data, "").await;
            result
                .with_context(|| format!("cannot erase {} on {}", data.stored.path.display(), data.node))?;
            self.progress.report(format!("Erased {name}: {}", describe_data(data)));
            erased_volumes.push(data.stored.original_volume().to_owned());
        }
        found.describe_silent_nodes().inspect(|text| self.progress.report(format!("warning: {text}")));
        delete_unneeded_secrets(&self.client, &erased_volumes).await
    }
}
