//! `kube-config volume recover --copy-of`: gives a copy whose claim is gone to a new claim.

use std::time::Duration;

use agent_socket::ClaimName;
use anyhow::{Context, Result, anyhow, ensure};
use api_client::ResourceApi;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use resources::rules::storage::{
    SELECTED_NODE_ANNOTATION, bound_volume_name, is_locally_provisioned, selected_node, storage_class_name,
};
use serde_json::json;
use sys::format_size;
use volume_rules::{NodeData, VolumeSurvey};

use super::inventory::{SurveyQuery, is_former_copy, list_volumes, survey_nodes};
use super::{POLL_INTERVAL, VolumeCommand};

const BINDING_TIMEOUT: Duration = Duration::from_secs(60);

fn describe_choices(claim: &ClaimName, copies: &[NodeData]) -> String {
    let describe = |NodeData { node, stored }: &NodeData| {
        let size = stored.used_bytes.map_or("size unknown".to_owned(), format_size);
        let (volume, former_claim) = (stored.original_volume(), stored.claim().unwrap_or("claim unknown"));
        let comment = format!("{former_claim}, {}, {size}", stored.describe());
        format!("\n  kube-config volume recover {claim} --copy-of {volume} --from {node}    # {comment}")
    };
    copies.iter().map(describe).collect()
}

/// Returns the reasons why other nodes may have newer data than `copy`.
fn list_doubts(survey: &VolumeSurvey, copy: &NodeData) -> Vec<String> {
    let directories = survey.data.iter().filter(|data| {
        data.is_directory()
            && data.stored.volume == copy.stored.original_volume()
            && data.history().conflicts_with(&copy.history())
    });
    let describe = |NodeData { node, stored }: &NodeData| {
        format!("{node} keeps the directory {}, which may be newer than the copy", stored.path.display())
    };
    let silent_nodes =
        survey.silent_nodes.iter().map(|node| format!("{node} does not respond, and may have newer data"));
    directories.map(describe).chain(silent_nodes).collect()
}

impl VolumeCommand<'_> {
    /// Returns the copies that `claim` can get.
    async fn list_former_copies(&self, claim: &ClaimName, survey: &VolumeSurvey) -> Result<Vec<NodeData>> {
        // The volumes are listed after the survey, so that the copy of a new volume does not look abandoned.
        let volumes = list_volumes(&self.client).await?;
        Ok(survey.data.iter().filter(|data| is_former_copy(data, &volumes, Some(claim))).cloned().collect())
    }

    /// Adds the copies of an earlier claim of this name to the error of a recovery.
    pub(super) async fn suggest_former_copies(
        &self,
        claim: &ClaimName,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let survey = survey_nodes(&self.client, SurveyQuery::Usage).await.unwrap_or_default();
        if survey
            .data
            .iter()
            .any(|data| data.stored.deletion().is_some() && data.stored.is_of(&claim.to_string()))
        {
            return anyhow!(
                "{error:#}\n`kube-config volume undelete {claim}` brings back the data of the deleted claim"
            );
        }
        let mut copies = self.list_former_copies(claim, &survey).await.unwrap_or_default();
        copies.retain(|copy| copy.stored.is_of(&claim.to_string()));
        if copies.is_empty() {
            return error;
        }
        let choices = describe_choices(claim, &copies);
        anyhow!(
            "{error:#}\nAn earlier claim of this name has left a copy, which a new claim can get:{choices}"
        )
    }

    /// `former` is a claim or a volume.
    pub(super) async fn recover_former_copy(
        &self,
        claim: &ClaimName,
        former: &str,
        from: Option<&str>,
        force: bool,
    ) -> Result<()> {
        let survey = survey_nodes(&self.client, SurveyQuery::UsageAndHistory).await?;
        let node = from.map(|from| from.strip_suffix("/copy").unwrap_or(from));
        let (selected, others): (Vec<_>, Vec<_>) =
            (self.list_former_copies(claim, &survey).await?.into_iter())
                .partition(|copy| copy.stored.is_of(former) && node.is_none_or(|node| node == copy.node));
        ensure!(
            selected.len() < 2,
            "there are several copies of {former}. Choose one of them:{}",
            describe_choices(claim, &selected)
        );
        let copy = selected.first().with_context(|| {
            let advice = match others.is_empty() {
                true => ": see `kube-config volume ls`".to_owned(),
                false => format!(". There are these copies:{}", describe_choices(claim, &others)),
            };
            format!("{} has no copy of {former} whose claim is gone{advice}", node.unwrap_or("the cluster"))
        })?;
        let command = format!(
            "kube-config volume recover {claim} --copy-of {} --from {}",
            copy.stored.original_volume(),
            copy.node
        );
        let doubts = list_doubts(&survey, copy);
        ensure!(
            from.is_some() || doubts.is_empty(),
            "{}\nTo continue with the copy anyway, type:\n  {command}{}    # {}",
            doubts.join("\n"),
            if force { " --force" } else { "" },
            copy.stored.describe()
        );
        doubts.iter().for_each(|doubt| self.progress.report(format!("warning: {doubt}")));
        self.bind_claim(claim, &copy.node).await?;
        let mut owner = self.find_volume(claim).await?;
        owner.ensure_no_transfer()?;
        let has_data = survey.data_of(&owner.volume).next().is_some()
            || survey.silent_nodes.contains(&owner.volume.placement.node);
        ensure!(
            force || !has_data,
            "{claim} is already in use. To delete its pods, put its files aside and continue with the copy, type:\n  \
             {command} --force    # {}",
            copy.stored.describe()
        );
        // A directory that was never copied has no history. If it stayed on its node, pods would start on it again after
        // the restore of a backup.
        if owner.volume.placement.node != copy.node {
            self.move_volumes(&[owner], &copy.node).await.with_context(|| {
                format!("{claim} has to be on the node of the copy. If it has no data yet, create it again without pods")
            })?;
            owner = self.find_volume(claim).await?;
        }
        self.progress.report(format!(
            "Giving {claim} the data of {} on {}: {}. Its pods stop, and its present files are kept: see `kube-config volume ls`",
            copy.stored.claim().unwrap_or(&copy.stored.volume),
            copy.node,
            copy.stored.describe()
        ));
        self.run_recovery(&owner, &survey, copy).await
    }

    /// A claim that no pod uses has no volume yet. This selects a node for it, as the scheduler would.
    pub async fn bind_claim(&self, name: &ClaimName, node: &str) -> Result<()> {
        let api = ResourceApi::<PersistentVolumeClaim>::namespaced(self.client.clone(), &name.namespace);
        let deadline = tokio::time::Instant::now() + BINDING_TIMEOUT;
        loop {
            let claim = api.get_opt(&name.name).await?;
            let claim = claim.with_context(|| format!("the claim {name} does not exist: create it first"))?;
            if bound_volume_name(&claim).is_some() {
                return Ok(());
            }
            let (classes, class) =
                (ResourceApi::<StorageClass>::all(self.client.clone()), storage_class_name(&claim));
            ensure!(
                !class.is_empty() && is_locally_provisioned(classes.get_opt(class).await?.as_ref()),
                "the claim {name} needs a class of the provisioner rancher.io/local-path"
            );
            ensure!(
                tokio::time::Instant::now() < deadline,
                "the claim {name} gets no volume: `kubectl describe pvc -n {} {}` says why",
                name.namespace,
                name.name
            );
            if selected_node(&claim).is_none() {
                let annotations = json!({SELECTED_NODE_ANNOTATION: node});
                let patch = json!({"metadata": {"resourceVersion": claim.resource_version(), "annotations": annotations}});
                match api.patch(&name.name, &Patch::Merge(patch)).await {
                    Err(error) if error.status_code() == Some(409) => {}
                    result => drop(result.context("cannot change the claim")?),
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
