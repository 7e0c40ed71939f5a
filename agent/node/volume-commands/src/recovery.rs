//! `kube-config volume recover`: chooses the data with which a volume continues, or lets the user choose.

use std::time::Duration;

use agent_socket::{ClaimName, describe_age};
use anyhow::{Context, Result, bail, ensure};
use sys::format_size;
use volume_rules::{
    LocalVolume, NodeData, RecoveryError, TransferKind, VolumeChange, VolumeSurvey, VolumeTransfer,
    new_recovery,
};

use super::deleted::selection::full_id;
use super::inventory::{ClaimedVolume, SurveyQuery, ask_nodes, survey_nodes};
use super::{POLL_INTERVAL, VolumeCommand, new_request_id};

/// A new leader gives the nodes time to find it, and only then marks a silent node as not ready.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(120);
const SURVEY_RETRY_DELAY: Duration = Duration::from_secs(2);

fn kind_of(data: &NodeData) -> &'static str {
    if data.is_directory() { "directory" } else { "copy" }
}

/// Returns the data that a value of `--from` selects: `NODE`, `NODE/copy` or `NODE/directory`.
fn select_data<'a>(survey: &'a VolumeSurvey, volume: &LocalVolume, from: &str) -> Vec<&'a NodeData> {
    let (node, kind) = from.split_once('/').map_or((from, None), |(node, kind)| (node, Some(kind)));
    let is_selected = |data: &&NodeData| data.node == node && kind.is_none_or(|kind| kind == kind_of(data));
    survey.data_of(volume).filter(|data| data.is_usable()).filter(is_selected).collect()
}

fn describe_choice(claim: &ClaimName, data: &NodeData, needs_kind: bool) -> String {
    let describe = |seconds| describe_age(Duration::from_secs(seconds));
    let unchanged_seconds = data.stored.details.unchanged_seconds;
    let age = match (data.copy_age_seconds(), unchanged_seconds) {
        (Some(age), _) => format!("{} old", describe(age)),
        (None, Some(age)) => format!("last changed {} ago", describe(age)),
        (None, None) => "age unknown".to_owned(),
    };
    let size = data.stored.used_bytes.map_or("size unknown".to_owned(), format_size);
    let damage = if data.damaged_files() > 0 { ", damaged" } else { "" };
    let (node, kind) = (&data.node, kind_of(data));
    let from = if needs_kind { format!("{node}/{kind}") } else { node.clone() };
    format!("  kube-config volume recover {claim} --from {from}    # {kind}, {age}, {size}{damage}")
}

/// Lists the data in `survey`, on which the decision to ask is based, each with the command that chooses it. `measured`
/// only adds sizes and times: a node that misses that later survey must not vanish from the choices.
fn describe_choices(
    claim: &ClaimName,
    volume: &LocalVolume,
    survey: &VolumeSurvey,
    measured: &VolumeSurvey,
) -> Option<String> {
    let describe = |data: &NodeData| {
        let is_same = |other: &&NodeData| other.node == data.node && other.stored.path == data.stored.path;
        let measured_data = measured.data_of(volume).find(is_same).unwrap_or(data);
        describe_choice(claim, measured_data, select_data(survey, volume, &data.node).len() > 1)
    };
    let mut lines: Vec<String> =
        survey.data_of(volume).filter(|data| data.is_usable()).map(describe).collect();
    if lines.is_empty() {
        return None;
    }
    if !survey.silent_nodes.is_empty() {
        lines.push(format!(
            "The list lacks the nodes that do not respond: {}",
            survey.silent_nodes.join(", ")
        ));
    }
    Some(lines.join("\n"))
}

impl VolumeCommand<'_> {
    /// Returns an error that lists the data of the volume, each with the command that chooses it.
    async fn ask_user(
        &self,
        claim: &ClaimName,
        volume: &LocalVolume,
        survey: &VolumeSurvey,
        reason: String,
    ) -> anyhow::Error {
        let measured = survey_nodes(&self.client, SurveyQuery::UsageAndHistory).await.unwrap_or_default();
        match describe_choices(claim, volume, survey, &measured) {
            Some(choices) => anyhow::anyhow!(
                "{reason}. You can continue with one of these, and the other data stays on its node:\n{choices}"
            ),
            None => anyhow::anyhow!(reason),
        }
    }

    /// Waits until a node that has just started is ready and answers.
    pub async fn survey_with_node(&self, node: &str) -> Result<VolumeSurvey> {
        let deadline = tokio::time::Instant::now() + NOT_READY_TIMEOUT;
        while tokio::time::Instant::now() < deadline {
            if self.find_ready_node(node).await.is_ok() {
                let survey = survey_nodes(&self.client, SurveyQuery::History).await?;
                if survey.silent_nodes.iter().all(|silent| silent != node) {
                    return Ok(survey);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("the node {node} is not ready: `kube-config info` says why")
    }

    /// Waits until the volume's node answers or is not ready. Returns the volume as it is then.
    pub async fn survey_for_recovery(&self, claim: &ClaimName) -> Result<(ClaimedVolume, VolumeSurvey)> {
        let (deadline, mut is_reported) = (tokio::time::Instant::now() + NOT_READY_TIMEOUT, false);
        loop {
            let owner = self.find_volume(claim).await?;
            owner.ensure_no_transfer()?;
            let (node, survey) =
                (&owner.volume.placement.node, survey_nodes(&self.client, SurveyQuery::History).await?);
            if !survey.silent_nodes.contains(node) || self.find_ready_node(node).await.is_err() {
                return Ok((owner, survey));
            }
            ensure!(
                tokio::time::Instant::now() < deadline,
                "{node} is ready but does not respond: try again"
            );
            if !std::mem::replace(&mut is_reported, true) {
                self.progress.report(format!(
                    "{node} does not respond. Waiting until the cluster marks it as not ready"
                ));
            }
            tokio::select! {
                () = tokio::time::sleep(SURVEY_RETRY_DELAY) => {}
                () = self.progress.client_disconnected() => bail!("the command was interrupted"),
            }
        }
    }

    pub(super) async fn recover_volume(&self, claim: &ClaimName, from: Option<&str>) -> Result<()> {
        let (owner, survey) = match self.survey_for_recovery(claim).await {
            Ok(result) => result,
            Err(error) => return Err(self.suggest_former_copies(claim, error).await),
        };
        let (volume, own_node) = (&owner.volume, &owner.volume.placement.node);
        let data = match choose_data(claim, volume, &survey, from) {
            Ok(data) => data,
            Err(reason) => {
                let error = self.ask_user(claim, volume, &survey, reason.to_string()).await;
                return Err(self.suggest_former_copies(claim, error).await);
            }
        };
        let node = &data.node;
        self.progress.report(match data.copy_age_seconds() {
            Some(age) => {
                let (copy, age) = (
                    if from.is_some() { "chosen" } else { "newest" },
                    describe_age(Duration::from_secs(age)),
                );
                format!("The {copy} copy of {claim} is on {node}, and is {age} old")
            }
            None if node == own_node => format!("Continuing {claim} with its directory on {node}"),
            None if volume.unconfirmed_move().is_some_and(|part| part.from.node == *node) => {
                format!("Returning {claim} to {node}, which still has all of its data")
            }
            None => {
                format!("Returning {claim} to {node}. Any writes that only {own_node} has had are missing")
            }
        });
        // A recovery that has left out damaged files also ends with an error.
        let result = self.run_recovery(&owner, &survey, data).await;
        if result.is_err()
            && !self.find_volume(claim).await.is_ok_and(|now| now.volume.placement != volume.placement)
        {
            return result;
        }
        result.and(self.gather_application(claim, None).await)
    }

    pub async fn run_recovery(
        &self,
        owner: &ClaimedVolume,
        survey: &VolumeSurvey,
        data: &NodeData,
    ) -> Result<()> {
        let transfer =
            new_recovery(new_request_id(), TransferKind::Recovery, survey, &[(&owner.volume, data)]);
        self.request_recovery(owner, &transfer, data).await
    }

    pub(super) async fn request_recovery(
        &self,
        owner: &ClaimedVolume,
        transfer: &VolumeTransfer,
        data: &NodeData,
    ) -> Result<()> {
        let (claim, volume, node) = (&owner.claim, &owner.volume, &transfer.node);
        let request = |current: &LocalVolume| {
            let is_unchanged = current.placement == volume.placement && current.transfer == volume.transfer;
            ensure!(is_unchanged, "the volume has just changed: try again");
            Ok(Some(VolumeChange::set_transfer(current, transfer.clone())))
        };
        self.change_volume(&volume.name, request).await?;
        self.request_secrets(owner, transfer, data).await?;
        self.follow_transfer(owner, node).await.context("the recovery is not complete")?;
        self.progress.report(format!("Recovered {claim} on {node}"));
        let nodes = Vec::from_iter(self.find_ready_node(node).await);
        let survey = ask_nodes(&self.client, &nodes, SurveyQuery::Inventory).await;
        if let Some(data) =
            survey.data_of(volume).find(|data| data.stored.replaced_epoch() == Some(volume.placement.epoch))
        {
            let command = format!("kube-config volume undelete {claim} --from {}", full_id(data));
            self.progress.report(format!("To return to the replaced files, type `{command}`"));
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum DataChoiceError {
    #[error("{from} has no data of {claim}, or does not respond")]
    NoDataOnNode { from: String, claim: String },
    #[error(
        "{from} has both a directory and a copy of {claim} (`kube-config volume restore {claim}` uses its nightly backup)"
    )]
    AmbiguousNode { from: String, claim: String },
    #[error("{other_node} has data of {claim} that its directory on {own_node} lacks")]
    Conflict { other_node: String, claim: String, own_node: String },
    #[error(
        "the cluster was restored, and {silent_nodes} may have newer data of {claim}, but does not respond"
    )]
    MayBeOutdated { silent_nodes: String, claim: String },
    #[error(
        "{own_node} still has the volume, which `kube-config volume move` takes to another node without a loss"
    )]
    NotLost { own_node: String },
    #[error("no node has a copy of {claim}")]
    NoCopy { claim: String },
    #[error("cannot choose the data of {claim}: {error}")]
    Other { claim: String, error: String },
}

/// The error says why the user has to choose.
fn choose_data<'a>(
    claim: &ClaimName,
    volume: &LocalVolume,
    survey: &'a VolumeSurvey,
    from: Option<&str>,
) -> Result<&'a NodeData, DataChoiceError> {
    let own_node = &volume.placement.node;
    if let Some(from) = from {
        return match select_data(survey, volume, from)[..] {
            [data] => Ok(data),
            [] => Err(DataChoiceError::NoDataOnNode { from: from.to_string(), claim: claim.to_string() }),
            _ => Err(DataChoiceError::AmbiguousNode { from: from.to_string(), claim: claim.to_string() }),
        };
    }
    match (survey.find_directory(volume), survey.find_conflict(volume)) {
        (_, Some(other)) => Err(DataChoiceError::Conflict {
            other_node: other.node.to_string(),
            claim: claim.to_string(),
            own_node: own_node.to_string(),
        }),
        (Some(directory), None) if directory.is_from_before_restore() && !survey.silent_nodes.is_empty() => {
            Err(DataChoiceError::MayBeOutdated {
                silent_nodes: survey.silent_nodes.join(" or ").to_string(),
                claim: claim.to_string(),
            })
        }
        (Some(_), None) => Err(DataChoiceError::NotLost { own_node: own_node.to_string() }),
        (None, None) => survey.choose_newest(volume, "").map_err(|error| match error {
            RecoveryError::NoData => DataChoiceError::NoCopy { claim: claim.to_string() },
            error => DataChoiceError::Other { claim: claim.to_string(), error: error.to_string() },
        }),
    }
}

#[cfg(test)]
mod tests {
    use volume_rules::{StoredVolume, StoredVolumeKind};

    use super::*;

    #[test]
    fn choices_keep_a_node_that_stops_responding_and_name_the_silent_nodes() {
        let directory = |used_bytes| {
            let (volume, path, problem, details) = Default::default();
            let kind = StoredVolumeKind::Directory { epoch: None };
            Some(vec![StoredVolume { volume, path, kind, used_bytes, problem, details }])
        };
        let (mut survey, mut measured) = (VolumeSurvey::default(), VolumeSurvey::default());
        survey.add_answer("a", directory(None));
        survey.add_answer("b", directory(None));
        survey.add_answer("c", None);
        measured.add_answer("a", None);
        measured.add_answer("b", directory(Some(1 << 20)));
        let claim = ClaimName { namespace: "home".to_owned(), name: "db".to_owned() };
        let text = describe_choices(&claim, &LocalVolume::default(), &survey, &measured).unwrap();
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [
                "  kube-config volume recover home/db --from a    # directory, age unknown, size unknown",
                "  kube-config volume recover home/db --from b    # directory, age unknown, 1.0 MiB",
                "The list lacks the nodes that do not respond: c",
            ]
        );
    }
}
