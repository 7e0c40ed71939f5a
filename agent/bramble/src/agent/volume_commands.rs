//! The agent's part of `kube-config volume`. It asks the leader for a transfer with an annotation, and follows it.

mod inventory;

use std::time::Duration;

use agent_socket::{ClaimName, ProgressReporter, VolumeRequest, describe_age};
use anyhow::{Context, Result, bail, ensure};
use api_client::node::is_node_ready;
use api_client::pod::{controller_of, is_pod_active};
use api_client::selector::pod_spec_allows_node;
use api_client::taints::{is_taint_tolerated, pod_tolerations};
use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, Taint};
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use resources::rules::storage::{bound_volume_name, pod_claim_names};
use serde_json::{Value, json};
use volume_rules::{
    INITIAL_REVISION_ANNOTATION, LocalVolume, TRANSFER_ANNOTATION, TRANSFER_ERROR_ANNOTATION, TransferStep,
    VolumeTransfer, choose_copy_node, initial_revision,
};

use self::inventory::{ClaimedVolume, StoredData, list_nodes, list_volumes};
use super::NodeAgent;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl NodeAgent {
    pub async fn run_volume_command(
        &self,
        request: VolumeRequest,
        progress: &ProgressReporter,
    ) -> Result<Value> {
        let node = self.running_node().context("Kubernetes is not running: this node is in no cluster")?;
        let own_name = &node.state.member.name;
        // A node that joined with `--no-vote` cannot act as an administrator, but may read volumes.
        let own_client = ApiClient::new(node.control_plane.client.clone());
        let command = async || {
            let client = node.control_plane.administrator_access().create_client().await?;
            anyhow::Ok(VolumeCommand { client, progress })
        };
        match request {
            VolumeRequest::ListOwn if node.roster.get().len() <= 1 => Ok(json!([])),
            VolumeRequest::ListOwn => Ok(list_own_volumes(&own_client, own_name)
                .await?
                .iter()
                .map(|owner| json!(owner.claim))
                .collect()),
            VolumeRequest::List => {
                let client = command().await?.client;
                let data = StoredData::fetch(&client, true).await?;
                Ok(json!(data.describe(&list_volumes(&client).await?)))
            }
            VolumeRequest::Move { claim, node } => {
                let command = command().await?;
                let volumes = command.find_volumes_of_same_pods(&claim).await?;
                command.move_volumes(&volumes, &node).await.map(|()| Value::Null)
            }
            VolumeRequest::MoveOwn => command().await?.move_own_volumes(own_name).await.map(|()| Value::Null),
            VolumeRequest::Recover { claim } => {
                command().await?.recover_volume(&claim).await.map(|()| Value::Null)
            }
        }
    }
}

/// The claim of a generic ephemeral volume is deleted with its pod.
async fn is_owned_by_pod(client: &ApiClient, name: &ClaimName) -> bool {
    let api = ResourceApi::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
    api.get(&name.name)
        .await
        .is_ok_and(|claim| controller_of(&claim.metadata).is_some_and(|owner| owner.kind == "Pod"))
}

async fn list_own_volumes(client: &ApiClient, own_name: &str) -> Result<Vec<ClaimedVolume>> {
    let mut volumes = Vec::new();
    for owner in list_volumes(client).await? {
        if owner.volume.placement.node == own_name && !is_owned_by_pod(client, &owner.claim).await {
            volumes.push(owner);
        }
    }
    Ok(volumes)
}

struct VolumeCommand<'a> {
    client: ApiClient,
    progress: &'a ProgressReporter,
}

impl VolumeCommand<'_> {
    async fn find_volume(&self, name: &ClaimName) -> Result<ClaimedVolume> {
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

    async fn list_pods(&self, claim: &ClaimName) -> Result<Vec<Pod>> {
        let api = ResourceApi::<Pod>::namespaced(self.client.clone(), &claim.namespace);
        let mut pods = api.list(&ListParams::default()).await.context("cannot list the pods")?.items;
        pods.retain(|pod| is_pod_active(pod) && pod_claim_names(pod).any(|name| name == claim.name));
        Ok(pods)
    }

    /// A pod runs only where all of its local volumes are.
    async fn find_volumes_of_same_pods(&self, claim: &ClaimName) -> Result<Vec<ClaimedVolume>> {
        let (mut volumes, mut others) =
            (vec![self.find_volume(claim).await?], list_volumes(&self.client).await?);
        others.retain(|other| {
            let is_bound =
                other.object.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
            is_bound && other.claim.namespace == claim.namespace && other.claim.name != claim.name
        });
        let mut next = 0;
        while let Some(owner) = volumes.get(next) {
            let pods = self.list_pods(&owner.claim).await?;
            let is_used = |other: &mut ClaimedVolume| {
                pods.iter().flat_map(pod_claim_names).any(|name| name == other.claim.name)
            };
            volumes.extend(others.extract_if(.., is_used));
            next += 1;
        }
        Ok(volumes)
    }

    async fn find_ready_node(&self, name: &str) -> Result<Node> {
        let node = ResourceApi::<Node>::all(self.client.clone()).get_opt(name).await?;
        let node = node.with_context(|| format!("the node {name} does not exist"))?;
        ensure!(is_node_ready(&node), "the node {name} is not ready");
        Ok(node)
    }

    /// Refuses a move after which the volume's pods would not run again.
    async fn check_move(
        &self,
        ClaimedVolume { claim, volume, .. }: &ClaimedVolume,
        target: &str,
    ) -> Result<()> {
        if let Some(transfer) = &volume.transfer {
            ensure!(transfer.node == target, "{claim} is already moving to {}", transfer.node);
        }
        let node = self.find_ready_node(target).await?;
        if volume.placement.node == target {
            return Ok(());
        }
        let source = self.find_ready_node(&volume.placement.node).await;
        source.with_context(|| {
            format!("cannot move {claim} (`kube-config volume recover` continues from a copy)")
        })?;
        ensure!(
            !is_owned_by_pod(&self.client, claim).await,
            "{claim} is ephemeral, and is deleted with its pod"
        );
        for pod in &self.list_pods(claim).await? {
            let name = pod.name_any();
            ensure!(
                controller_of(&pod.metadata).is_some(),
                "the pod {name} uses {claim}, and no controller would create it again: delete it first"
            );
            self.check_pod_can_run(pod, &node).await?;
        }
        Ok(())
    }

    async fn check_pod_can_run(&self, pod: &Pod, node: &Node) -> Result<()> {
        let (name, target) = (pod.name_any(), &node.name_any());
        ensure!(
            self.read_node_name_of_template(pod).await.is_none_or(|node| node == *target),
            "the template of the pod {name} has a nodeName other than {target}: remove it"
        );
        let spec = PodSpec { node_name: None, ..pod.spec.clone().unwrap_or_default() };
        ensure!(
            pod_spec_allows_node(&spec, target, node.labels()),
            "the nodeSelector or affinity of the pod {name} does not allow {target}"
        );
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let repels_pod = |taint: &&Taint| {
            taint.effect != "PreferNoSchedule" && !is_taint_tolerated(taint, pod_tolerations(pod))
        };
        if let Some(taint) = taints.find(repels_pod) {
            bail!("the pod {name} could not run on {target}, which has the taint {}", taint.key);
        }
        Ok(())
    }

    /// Returns `None` for a controller that cannot be read, or has no template.
    async fn read_node_name_of_template(&self, pod: &Pod) -> Option<String> {
        let (owner, namespace) = (controller_of(&pod.metadata)?, pod.namespace()?);
        let uri = format!(
            "/apis/{}/namespaces/{namespace}/{}s/{}",
            owner.api_version,
            owner.kind.to_lowercase(),
            owner.name
        );
        let controller: Value =
            self.client.request(http::Request::get(uri).body(Vec::new()).ok()?).await.ok()?;
        Some(controller.pointer("/spec/template/spec/nodeName")?.as_str()?.to_owned())
    }

    async fn move_own_volumes(&self, own_name: &str) -> Result<()> {
        let (volumes, nodes) =
            (list_own_volumes(&self.client, own_name).await?, list_nodes(&self.client).await?);
        let copy_nodes: Vec<String> =
            volumes.iter().filter_map(|owner| owner.volume.copy_node.clone()).collect();
        let target = choose_copy_node(own_name, &nodes.iter().collect::<Vec<_>>(), &copy_nodes);
        let target = target.context("no other node accepts pods, so the volumes cannot be moved")?;
        self.move_volumes(&volumes, target).await
    }

    async fn move_volumes(&self, volumes: &[ClaimedVolume], target: &str) -> Result<()> {
        for owner in volumes {
            self.check_move(owner, target).await?;
        }
        // All moves are requested first, so that they end even if this command is interrupted.
        let (mut moves, mut result) = (Vec::new(), Ok(()));
        for owner @ ClaimedVolume { claim, volume, .. } in volumes {
            match &volume.transfer {
                Some(transfer) => moves.push((owner, transfer.clone())),
                None if volume.placement.node == target => {
                    self.progress.report(format!("{claim} is already on {target}"))
                }
                None => moves.push((
                    owner,
                    self.request_transfer(volume, new_transfer(TransferStep::Copy, target)).await?,
                )),
            }
        }
        for (owner, transfer) in moves {
            let move_result = self.follow_transfer(owner, &transfer).await;
            if move_result.is_ok() {
                self.progress.report(format!("Moved {} to {target}", owner.claim));
            }
            result = result.and(move_result);
        }
        match result {
            Err(error) if volumes.len() > 1 => Err(error.context(
                "not all volumes have moved, and a pod needs its volumes on one node: repeat the move, or move the others back",
            )),
            result => result,
        }
    }

    async fn recover_volume(&self, claim: &ClaimName) -> Result<()> {
        let (owner, data) = (self.find_volume(claim).await?, StoredData::fetch(&self.client, false).await?);
        let (volume, old_node) = (&owner.volume, &owner.volume.placement.node);
        let is_ready = self.find_ready_node(old_node).await.is_ok();
        ensure!(
            !is_ready || !data.silent_nodes.contains(old_node),
            "{old_node} is ready but does not respond: try again"
        );
        if let Some(directory) = data.find_directory(volume) {
            bail!(
                "{old_node} still has the volume, which `kube-config volume move` takes to another node without a loss. \
                 To continue from the copy instead, rename {} on that node",
                directory.path.display()
            );
        }
        let transfer = if let Some(old) = volume.unconfirmed_move() {
            let context = || format!("{} has the newest data of {claim}", old.node);
            self.find_ready_node(&old.node).await.with_context(context)?;
            self.progress
                .report(format!("Returning {claim} to {}, which still has all of its data", old.node));
            VolumeTransfer { moved_from: Some(old.clone()), ..new_transfer(TransferStep::Recover, &old.node) }
        } else {
            let silent_copy_node = volume.copy_node.as_ref().filter(|node| data.silent_nodes.contains(node));
            if let Some(node) = silent_copy_node {
                bail!(
                    "{node} has the newest copy of {claim}, and does not respond: start it, or remove it with `kubectl delete node`"
                );
            }
            if let Some(old) = data.find_earlier_directory(volume) {
                let node = &old.node;
                self.progress.report(format!("Returning {claim} to {node}, whose directory is newer than any copy. Changes since the volume left {node} are missing"));
                VolumeTransfer { moved_from: Some(old.clone()), ..new_transfer(TransferStep::Recover, node) }
            } else {
                let (node, age) = data
                    .find_newest_copy(volume)
                    .with_context(|| format!("no node has a copy of {claim}"))?;
                let age = describe_age(Duration::from_secs(age));
                self.progress.report(format!("The newest copy of {claim} is on {node}, and is {age} old"));
                new_transfer(TransferStep::Recover, node)
            }
        };
        let node = self.find_ready_node(&transfer.node).await?;
        for pod in self.list_pods(claim).await? {
            if let Err(error) = self.check_pod_can_run(&pod, &node).await {
                self.progress.report(format!("warning: {error}"));
            }
        }
        let transfer = self.request_transfer(volume, transfer).await?;
        self.follow_transfer(&owner, &transfer).await?;
        self.progress.report(format!("Recovered {claim} on {}", transfer.node));
        Ok(())
    }

    /// Fails if the volume has changed its node or its transfer since it was checked.
    async fn request_transfer(
        &self,
        volume: &LocalVolume,
        transfer: VolumeTransfer,
    ) -> Result<VolumeTransfer> {
        let api = ResourceApi::<PersistentVolume>::all(self.client.clone());
        let object = api.get(&volume.name).await?;
        let is_unchanged =
            |new: LocalVolume| new.placement == volume.placement && new.transfer == volume.transfer;
        ensure!(
            LocalVolume::parse(&object).is_some_and(is_unchanged),
            "the volume has just changed: try again"
        );
        let annotations = json!({TRANSFER_ANNOTATION: transfer.to_annotation(), TRANSFER_ERROR_ANNOTATION: null,
                INITIAL_REVISION_ANNOTATION: initial_revision(&object).to_string()});
        let patch =
            json!({"metadata": {"resourceVersion": object.resource_version(), "annotations": annotations}});
        api.patch(&volume.name, &Patch::Merge(patch)).await.context("cannot change the volume")?;
        Ok(transfer)
    }

    async fn check_activation(&self, volume: &PersistentVolume, target: &str) -> Result<()> {
        if let Some(error) = volume.annotations().get(TRANSFER_ERROR_ANNOTATION) {
            bail!("{error}");
        }
        let node = ResourceApi::<Node>::all(self.client.clone()).get_opt(target).await;
        ensure!(
            node.ok().is_none_or(|node| node.as_ref().is_some_and(is_node_ready)),
            "the node is not ready"
        );
        Ok(())
    }

    async fn follow_transfer(&self, owner: &ClaimedVolume, transfer: &VolumeTransfer) -> Result<()> {
        let (api, claim, target) =
            (ResourceApi::<PersistentVolume>::all(self.client.clone()), &owner.claim, &transfer.node);
        let mut reported_step = None;
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.progress.client_disconnected() => bail!("the transfer continues without this command"),
            }
            // The transfer continues after a change of the leader.
            let Ok(object) = api.get_opt(&owner.volume.name).await else { continue };
            let (volume, object) = object
                .and_then(|object| Some((LocalVolume::parse(&object)?, object)))
                .context("the volume was deleted")?;
            let Some(step) =
                volume.transfer.filter(|current| current.id == transfer.id).map(|current| current.step)
            else {
                let error = object.annotations().get(TRANSFER_ERROR_ANNOTATION);
                let node = &volume.placement.node;
                ensure!(
                    node == target,
                    "{claim} stays on {node}: {}",
                    error.map_or("the transfer was cancelled", String::as_str)
                );
                error.into_iter().for_each(|error| {
                    self.progress.report(format!("warning: the old directory was not deleted: {error}"))
                });
                return Ok(());
            };
            if step == TransferStep::Activate {
                self.check_activation(&object, target).await.with_context(|| {
                    format!("{claim} waits for {target} to take over (`kube-config volume recover` continues without it)")
                })?;
            }
            if reported_step.replace(step) != Some(step) {
                match step {
                    TransferStep::Copy => {
                        self.progress.report(format!("Copying {claim} to {target}, while its pods run"))
                    }
                    TransferStep::Stop => {
                        self.progress.report("Stopping the pods, and copying the last changes")
                    }
                    TransferStep::Activate => {
                        self.progress.report(format!("Waiting for {target} to take over"))
                    }
                    TransferStep::Recover | TransferStep::Release => {}
                }
            }
        }
    }
}

fn new_transfer(step: TransferStep, node: &str) -> VolumeTransfer {
    VolumeTransfer {
        id: format!("{:016x}", rand::random::<u64>()),
        step,
        node: node.to_owned(),
        moved_from: None,
    }
}
