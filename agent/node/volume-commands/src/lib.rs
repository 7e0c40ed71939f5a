//! The agent's part of `kube-config volume`. It asks the leader for a transfer with an annotation, and follows it.
//!
//! The state of a transfer is in the API, so the transfer continues after Ctrl+C or a power loss.

mod applications;
mod deleted;
mod former_copies;
mod inventory;
mod move_targets;
mod progress;
mod recovery;
mod secrets;
mod verification;

use std::time::Duration;

use agent_socket::{ClaimName, ProgressReporter, VolumeList, VolumeRequest};
use anyhow::{Context, Result, bail, ensure};
use api_client::node::is_node_ready;
use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube_core::ResourceExt;
use kube_core::params::Patch;
use resources::rules::storage::bound_volume_name;
use serde_json::json;
use volume_rules::{
    INITIAL_REVISION_ANNOTATION, LocalVolume, TransferKind, TransferStep, VolumeChange, VolumeTransfer,
    initial_revision, is_ephemeral_claim,
};

pub use self::applications::delete_pods_of_claim;
pub use self::inventory::{ClaimedVolume, list_volumes};
use self::inventory::{SurveyQuery, add_setting_problems, ask_nodes, describe_volumes, list_nodes};
pub use self::secrets::{RECORD_NAMESPACE, delete_unneeded_secrets, sync_volume_secrets};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn is_owned_by_pod(client: &ApiClient, name: &ClaimName) -> bool {
    let api = ResourceApi::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
    api.get(&name.name).await.is_ok_and(|claim| is_ephemeral_claim(&claim))
}

pub async fn list_own_volumes(client: &ApiClient, own_name: &str) -> Result<Vec<ClaimedVolume>> {
    let mut volumes = Vec::new();
    for owner in list_volumes(client).await? {
        if owner.volume.placement.node == own_name && !is_owned_by_pod(client, &owner.claim).await {
            volumes.push(owner);
        }
    }
    Ok(volumes)
}

/// Fails if a node has the copy of a volume whose own node is down, because that copy may be the last data.
pub async fn ensure_no_copy_is_needed(client: &ApiClient, own_name: &str) -> Result<()> {
    let nodes = list_nodes(client).await?;
    for ClaimedVolume { claim, volume, .. } in list_volumes(client).await? {
        let node = &volume.placement.node;
        let is_ready =
            nodes.iter().any(|other| other.metadata.name.as_ref() == Some(node) && is_node_ready(other));
        ensure!(
            is_ready || volume.copy_node.as_deref() != Some(own_name),
            "this node may have the last data of {claim}: start {node}, or run `kube-config volume recover {claim}`"
        );
    }
    Ok(())
}

fn new_request_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

pub struct VolumeCommand<'a> {
    /// Has the rights of an administrator.
    pub client: ApiClient,
    /// The node on which the user has typed the command.
    pub own_name: String,
    /// The nodes that joined with `--no-vote` get volumes only if the user names them.
    pub nodes_without_vote: Vec<String>,
    pub progress: &'a ProgressReporter,
}

impl VolumeCommand<'_> {
    pub async fn list(&self) -> Result<VolumeList> {
        let nodes = list_nodes(&self.client).await?;
        let survey = ask_nodes(&self.client, &nodes, SurveyQuery::Usage).await;
        let mut list = describe_volumes(&survey, &list_volumes(&self.client).await?, &nodes);
        let claims = ResourceApi::all(self.client.clone())
            .list(&Default::default())
            .await
            .context("cannot list the claims")?;
        let classes = ResourceApi::all(self.client.clone())
            .list(&Default::default())
            .await
            .context("cannot list the classes")?;
        add_setting_problems(&mut list.volumes, &claims.items, &classes.items);
        self.add_progress_of_first_copies(&mut list.volumes).await;
        Ok(list)
    }

    pub async fn run(&self, request: VolumeRequest) -> Result<()> {
        match request {
            VolumeRequest::Move { claim, node } => self.move_volume(&claim, &node).await,
            VolumeRequest::Cancel { claim } => self.cancel_transfer(&claim).await,
            VolumeRequest::Recover { claim, from } => self.recover_volume(&claim, from.as_deref()).await,
            VolumeRequest::RecoverFormerCopy { claim, former, from, force } => {
                self.recover_former_copy(&claim, &former, from.as_deref(), force).await
            }
            VolumeRequest::Undelete { claim, from } => self.undelete_volume(&claim, from.as_deref()).await,
            VolumeRequest::Erase { name } => self.erase_volume(&name).await,
            VolumeRequest::Verify { claim } => self.verify_copies(claim.as_ref()).await,
        }
    }

    pub async fn find_volume(&self, name: &ClaimName) -> Result<ClaimedVolume> {
        let claim = ResourceApi::<PersistentVolumeClaim>::namespaced(self.client.clone(), &name.namespace)
            .get_opt(&name.name)
            .await?;
        let claim = claim.with_context(|| {
            format!("the claim {name} does not exist: `kube-config volume ls` lists the claims")
        })?;
        let owner = list_volumes(&self.client)
            .await?
            .into_iter()
            .find(|owner| bound_volume_name(&claim) == Some(&owner.volume.name));
        owner.with_context(|| {
            format!("the claim {name} has no volume of the provisioner rancher.io/local-path")
        })
    }

    pub async fn find_ready_node(&self, name: &str) -> Result<Node> {
        let node = ResourceApi::<Node>::all(self.client.clone()).get_opt(name).await?;
        let node = node.with_context(|| format!("the node {name} does not exist"))?;
        ensure!(is_node_ready(&node), "the node {name} is not ready");
        Ok(node)
    }

    async fn move_volume(&self, claim: &ClaimName, target: &str) -> Result<()> {
        self.move_volumes(&[self.find_volume(claim).await?], target).await
    }

    pub async fn move_own_volumes(&self) -> Result<()> {
        let mut volumes = list_own_volumes(&self.client, &self.own_name).await?;
        let targets = self.choose_move_targets(&volumes).await?;
        while let Some(target) = volumes.first().map(|owner| &targets[&owner.volume.name]) {
            let group =
                Vec::from_iter(volumes.extract_if(.., |owner| targets[&owner.volume.name] == *target));
            self.move_volumes(&group, target).await?;
        }
        Ok(())
    }

    /// The leader adds the other volumes of the same pods, and checks that these pods can run on `target`.
    async fn move_volumes(&self, volumes: &[ClaimedVolume], target: &str) -> Result<()> {
        self.find_ready_node(target).await?;
        for ClaimedVolume { claim, volume, .. } in volumes {
            if let Some(transfer) = &volume.transfer {
                ensure!(transfer.node == target, "{claim} is already moving to {}", transfer.node);
            }
            let source = self.find_ready_node(&volume.placement.node).await;
            source.with_context(|| {
                format!("cannot move {claim} (`kube-config volume recover` continues from a copy)")
            })?;
        }
        // All moves are requested first, so that they end even if this command is interrupted.
        for owner in volumes {
            let request = |volume: &LocalVolume| {
                let transfer = VolumeTransfer::new_move(new_request_id(), target);
                Ok(volume.transfer.is_none().then(|| VolumeChange::set_transfer(volume, transfer)))
            };
            self.change_volume(&owner.volume.name, request).await?;
        }
        let mut result = Ok(());
        for owner @ ClaimedVolume { claim, volume, .. } in volumes {
            let move_result = self.follow_transfer(owner, target).await;
            match &move_result {
                Ok(()) if volume.placement.node == target => {
                    self.progress.report(format!("{claim} is on {target}"))
                }
                Ok(()) => self.progress.report(format!("Moved {claim} to {target}")),
                Err(error) if result.is_err() => self.progress.report(format!("error: {error:#}")),
                Err(_) => {}
            }
            result = result.and(move_result);
        }
        result
    }

    async fn cancel_transfer(&self, claim: &ClaimName) -> Result<()> {
        let volume = self.find_volume(claim).await?.volume;
        let transfer =
            volume.transfer.as_ref().with_context(|| format!("{claim} is not being moved or recovered"))?;
        let cancel = |first: &LocalVolume| {
            let current = first.transfer.as_ref().filter(|current| current.id == transfer.id);
            let current = current.context("the transfer has just changed: see `kube-config volume ls`")?;
            ensure!(
                !current.step.is_committed(),
                "{claim} already belongs to {}: move it back afterwards, or use `kube-config volume recover` if that node is lost",
                current.node
            );
            Ok(Some(VolumeChange::end_transfer(first, Some("the transfer was cancelled".to_owned()))))
        };
        self.change_volume(transfer.first_volume().unwrap_or(&volume.name), cancel).await?;
        self.progress.report(format!("{claim} stays on {}", volume.placement.node));
        if transfer.kind == TransferKind::AutomaticRecovery {
            self.progress.report(
                "warning: the recovery begins again, unless you remove bramble.io/recover-after first",
            );
        }
        Ok(())
    }

    /// Writes the change that `decide` returns for the current volume. Decides again if the leader has written meanwhile.
    async fn change_volume(
        &self,
        name: &str,
        decide: impl Fn(&LocalVolume) -> Result<Option<VolumeChange>>,
    ) -> Result<()> {
        let api = ResourceApi::<PersistentVolume>::all(self.client.clone());
        loop {
            let object = api.get(name).await?;
            let volume = LocalVolume::parse(&object).context("the volume is no longer a local one")?;
            let Some(change) = decide(&volume)? else { return Ok(()) };
            let mut annotations = change.to_annotations();
            annotations[INITIAL_REVISION_ANNOTATION] = json!(initial_revision(&object).to_string());
            let patch = json!({"metadata": {"resourceVersion": object.resource_version(), "annotations": annotations}});
            match api.patch(name, &Patch::Merge(patch)).await {
                Err(error) if error.status_code() == Some(409) => {}
                result => return result.map(drop).context("cannot change the volume"),
            }
        }
    }

    async fn check_activation(&self, volume: &LocalVolume, target: &str) -> Result<()> {
        if let Some(error) = &volume.transfer_error {
            bail!("{error}");
        }
        let node = ResourceApi::<Node>::all(self.client.clone()).get_opt(target).await;
        ensure!(
            node.ok().is_none_or(|node| node.as_ref().is_some_and(is_node_ready)),
            "the node is not ready"
        );
        Ok(())
    }

    pub async fn follow_transfer(&self, owner: &ClaimedVolume, target: &str) -> Result<()> {
        let nodes = [&owner.volume.placement.node, target];
        self.with_progress(&owner.volume.name, nodes, self.follow_steps(owner, target)).await
    }

    async fn follow_steps(&self, owner: &ClaimedVolume, target: &str) -> Result<()> {
        let (api, claim) = (ResourceApi::<PersistentVolume>::all(self.client.clone()), &owner.claim);
        let mut reported_step = None;
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.progress.client_disconnected() => bail!("the transfer continues without this command"),
            }
            // The transfer continues after a change of the leader.
            let Ok(object) = api.get_opt(&owner.volume.name).await else { continue };
            let volume = object.as_ref().and_then(LocalVolume::parse).context("the volume was deleted")?;
            let Some(transfer) = volume.transfer.as_ref().filter(|transfer| transfer.node == target) else {
                let (node, error) = (&volume.placement.node, volume.transfer_error.as_deref());
                let has_moved = node == target && volume.placement != owner.volume.placement;
                volume
                    .transfer_warning
                    .iter()
                    .for_each(|warning| self.progress.report(format!("warning: {warning}")));
                return match error {
                    None if node == target => Ok(()),
                    Some(error) if has_moved => bail!("{claim} is on {target} now, but {error}"),
                    _ => bail!(
                        "{claim} stays on {node}: {}",
                        error.unwrap_or("another transfer has replaced this one")
                    ),
                };
            };
            if transfer.step == TransferStep::Activate {
                self.check_activation(&volume, target).await.with_context(|| {
                    format!("{claim} waits for {target} to take over (`kube-config volume recover` continues without it)")
                })?;
            }
            if !transfer.volumes.is_empty() && reported_step.replace(transfer.step) != Some(transfer.step) {
                self.progress.report(describe_step(claim, transfer));
            }
        }
    }
}

fn describe_step(claim: &ClaimName, transfer: &VolumeTransfer) -> String {
    let target = &transfer.node;
    let volumes = match transfer.volumes.len() {
        count if count > 1 && transfer.kind == TransferKind::Move => {
            format!("the {count} volumes of the pods of {claim}")
        }
        _ => claim.to_string(),
    };
    match transfer.step {
        TransferStep::Check => format!("Checking the free space on {target}"),
        TransferStep::Copy => format!("Copying {volumes} to {target}, while the pods run"),
        TransferStep::Stop => "Stopping the pods, and copying the last changes".to_owned(),
        TransferStep::Recover => format!("Checking the files on {target}"),
        TransferStep::Activate => format!("Waiting for {target} to take over"),
        TransferStep::Release => {
            "The pods can start. Comparing the files before the old directory is deleted".to_owned()
        }
    }
}
