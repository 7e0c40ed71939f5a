//! Keeps the claims of a pod on one node while they are restored or recovered one at a time.

use std::collections::BTreeMap;

use agent_socket::ClaimName;
use anyhow::{Context, Result};
use api_client::node::is_node_ready;
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use kube_core::params::{DeleteParams, ListParams, Preconditions};
use resources::rules::storage::pod_claim_names;
use volume_rules::{LocalVolume, VolumeSurvey, add_related_claims};

use super::VolumeCommand;
use super::inventory::{ClaimedVolume, SurveyQuery, list_nodes, list_volumes, survey_nodes};

pub(super) async fn list_unfinished_pods(api: &ResourceApi<Pod>) -> Result<Vec<Pod>, ApiError> {
    Ok(api.list(&ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed")).await?.items)
}

/// Deletes the pods that have the claim `NAMESPACE/NAME` on a node, and does not wait for their end.
pub async fn delete_pods_of_claim(client: &ApiClient, claim: &str) -> Result<(), ApiError> {
    let Some((namespace, claim)) = claim.split_once('/') else { return Ok(()) };
    let api = ResourceApi::<Pod>::namespaced(client.clone(), namespace);
    for pod in list_unfinished_pods(&api).await? {
        let has_node = pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
        if has_node && pod_claim_names(&pod).any(|name| name == claim) {
            let preconditions = Some(Preconditions { uid: pod.uid(), resource_version: None });
            match api
                .delete(&pod.name_any(), &DeleteParams { preconditions, ..DeleteParams::default() })
                .await
            {
                Err(error) if matches!(error.status_code(), Some(404 | 409)) => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Returns the nodes on which an application has data or will get it, the best first.
fn rank_nodes<'a>(volumes: &[&'a LocalVolume], survey: &'a VolumeSurvey) -> Vec<&'a str> {
    let directories = volumes.iter().filter_map(|volume| Some(&survey.find_directory(volume)?.node));
    let transfers = volumes.iter().filter_map(|volume| Some(&volume.transfer.as_ref()?.node));
    let copies = volumes.iter().filter_map(|volume| Some(&survey.choose_newest(volume, "").ok()?.node));
    directories.chain(transfers).chain(copies).map(String::as_str).collect()
}

impl VolumeCommand<'_> {
    /// Returns the local volumes of claims in one namespace, followed by the other local volumes of their pods.
    async fn list_application(&self, claims: &[ClaimName]) -> Result<Vec<ClaimedVolume>> {
        let Some(ClaimName { namespace, .. }) = claims.first() else { return Ok(Vec::new()) };
        let pods = list_unfinished_pods(&ResourceApi::namespaced(self.client.clone(), namespace)).await;
        let pods = pods.context("cannot list the pods")?;
        let mut names: Vec<&str> = claims.iter().map(|claim| claim.name.as_str()).collect();
        let groups = Vec::from_iter(pods.iter().map(|pod| pod_claim_names(pod).collect()));
        add_related_claims(&mut names, &groups);
        let position = |owner: &ClaimedVolume| names.iter().position(|name| *name == owner.claim.name);
        let mut volumes = list_volumes(&self.client).await?;
        volumes.retain(|owner| {
            owner.claim.namespace == *namespace && !owner.is_claim_gone() && position(owner).is_some()
        });
        volumes.sort_by_key(position);
        Ok(volumes)
    }

    /// Returns the node that gets the backup of the first claim. The other claims belong to the same pods.
    pub async fn choose_restore_node(&self, claims: &[ClaimName]) -> Result<String> {
        let volumes = self.list_application(claims).await?;
        let (nodes, survey) =
            (list_nodes(&self.client).await?, survey_nodes(&self.client, SurveyQuery::History).await?);
        let (own, others): (Vec<_>, Vec<_>) =
            volumes.iter().partition(|owner| Some(&owner.claim) == claims.first());
        if let Some(directory) = own.first().and_then(|owner| survey.find_directory(&owner.volume)) {
            return Ok(directory.node.clone());
        }
        let can_download = |name: &&str| {
            nodes.iter().any(|node| node.name_any() == *name && is_node_ready(node))
                && !self.nodes_without_vote.iter().chain(&survey.silent_nodes).any(|node| node == name)
        };
        let others: Vec<&LocalVolume> = others.iter().map(|owner| &owner.volume).collect();
        let placements = volumes.iter().map(|owner| owner.volume.placement.node.as_str());
        let node = rank_nodes(&others, &survey).into_iter().chain(placements).find(can_download);
        Ok(node.unwrap_or(&self.own_name).to_owned())
    }

    /// Moves the volumes of the claim's pods to one node, once all of them have data. Without `node`, that is the node
    /// with the most data.
    pub async fn gather_application(&self, claim: &ClaimName, node: Option<&str>) -> Result<()> {
        let mut volumes = self.list_application(std::slice::from_ref(claim)).await?;
        if volumes.windows(2).all(|pair| pair[0].volume.placement.node == pair[1].volume.placement.node) {
            return Ok(());
        }
        let (survey, mut bytes) = (survey_nodes(&self.client, SurveyQuery::Usage).await?, BTreeMap::new());
        for ClaimedVolume { claim: other, volume, .. } in &volumes {
            let Some(data) = survey.find_directory(volume).filter(|_| volume.transfer.is_none()) else {
                self.progress.report(format!(
                    "The pods of {claim} still wait for {other}: see `kube-config volume ls`"
                ));
                return Ok(());
            };
            *bytes.entry(data.node.as_str()).or_insert(0) += data.stored.used_bytes.unwrap_or(0);
        }
        bytes.retain(|name, _| !self.nodes_without_vote.iter().any(|node| node == name));
        let fullest = bytes.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(node, _)| node);
        let target = node.or(fullest).unwrap_or(&self.own_name);
        self.progress.report(format!("Bringing all volumes of the pods of {claim} to {target}"));
        volumes.retain(|owner| owner.volume.placement.node != target);
        self.move_volumes(&volumes, target).await.with_context(|| {
            format!(
                "{claim} has its data, but its pods wait until `kube-config volume move {claim} NODE` has brought their \
                 volumes to one node"
            )
        })
    }
}
