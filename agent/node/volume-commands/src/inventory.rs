//! Collects the local volumes of the cluster, and the data that the nodes have of them.

use std::time::Duration;

use agent_socket::{
    ClaimName, DeletedVolumeSummary, OtherVolumeData, VolumeCopySummary, VolumeList, VolumeSummary,
};
use anyhow::{Context, Result, bail};
use api_client::node::is_node_ready;
use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use resources::rules::storage::{bound_volume_name, storage_bytes, storage_class_name};
use volume_rules::{
    CopyState, LocalVolume, NodeData, StoredVolume, StoredVolumeKind, StrandedClaim, TransferKind,
    VolumeSettings, VolumeSurvey, plan_recovery, read_backup_time,
};

/// A node may have to measure its volumes before it responds.
pub(super) const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

pub struct ClaimedVolume {
    pub claim: ClaimName,
    pub volume: LocalVolume,
    pub object: PersistentVolume,
}

impl ClaimedVolume {
    /// Returns `None` while the volume is only reserved for a claim.
    pub(super) fn claim_uid(&self) -> Option<&str> {
        self.object.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref().filter(|uid| !uid.is_empty())
    }

    /// Fails if the volume has a transfer that a recovery must not replace.
    pub fn ensure_no_transfer(&self) -> Result<()> {
        match &self.volume.transfer {
            Some(transfer)
                if !transfer.step.is_committed() && transfer.kind != TransferKind::AutomaticRecovery =>
            {
                let (claim, node) = (&self.claim, &transfer.node);
                bail!(
                    "{claim} is already moving to {node}: wait, or type `kube-config volume cancel {claim}`"
                )
            }
            _ => Ok(()),
        }
    }

    pub fn is_claim_gone(&self) -> bool {
        let phase = self.object.status.as_ref().and_then(|status| status.phase.as_deref());
        phase == Some("Released") && self.volume.transfer.is_none()
    }
}

/// Whether this is a copy that no claim needs. The transfer of another claim than `new_claim` may be taking it over.
pub(super) fn is_former_copy(
    data: &NodeData,
    volumes: &[ClaimedVolume],
    new_claim: Option<&ClaimName>,
) -> bool {
    let needs_copy = |owner: &ClaimedVolume| {
        owner.volume.name == data.stored.original_volume()
            || (owner.volume.name == data.stored.volume
                && owner.volume.transfer.is_some()
                && Some(&owner.claim) != new_claim)
    };
    data.copy_age_seconds().is_some()
        && !volumes.iter().any(|owner| !owner.is_claim_gone() && needs_copy(owner))
}

pub async fn list_volumes(client: &ApiClient) -> Result<Vec<ClaimedVolume>> {
    let objects = ResourceApi::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await;
    let parse = |object: PersistentVolume| {
        let volume = LocalVolume::parse(&object)?;
        let (namespace, name) = volume.claim.split_once('/').unwrap_or_default();
        let claim = ClaimName { namespace: namespace.to_owned(), name: name.to_owned() };
        Some(ClaimedVolume { claim, volume, object })
    };
    let mut volumes: Vec<ClaimedVolume> =
        objects.context("cannot list the volumes")?.into_iter().filter_map(parse).collect();
    volumes.sort_by(|a, b| a.claim.cmp(&b.claim));
    Ok(volumes)
}

pub(super) async fn list_nodes(client: &ApiClient) -> Result<Vec<Node>> {
    Ok(ResourceApi::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .context("cannot list the nodes")?
        .items)
}

#[derive(Clone, Copy)]
pub(super) enum SurveyQuery<'a> {
    /// Only the copy of this volume. Nodes of an earlier version answer with all their data.
    CopyOf(&'a str),
    Inventory,
    Usage,
    History,
    UsageAndHistory,
}

pub(super) async fn survey_nodes(client: &ApiClient, query: SurveyQuery<'_>) -> Result<VolumeSurvey> {
    Ok(ask_nodes(client, &list_nodes(client).await?, query).await)
}

pub(super) async fn ask_nodes(client: &ApiClient, nodes: &[Node], query: SurveyQuery<'_>) -> VolumeSurvey {
    let query = match query {
        SurveyQuery::CopyOf(volume) => &format!("copy={volume}"),
        SurveyQuery::Inventory => "usage=false",
        SurveyQuery::Usage => "usage=true",
        SurveyQuery::History => "history=true",
        SurveyQuery::UsageAndHistory => "usage=true&history=true",
    };
    let fetch = async |node: &Node| {
        let request = http::Request::get(format!("/api/v1/nodes/{}/proxy/volumes?{query}", node.name_any()));
        let request = request.body(Vec::new()).ok().filter(|_| is_node_ready(node))?;
        tokio::time::timeout(NODE_RESPONSE_TIMEOUT, client.request::<Vec<StoredVolume>>(request))
            .await
            .ok()?
            .ok()
    };
    let mut survey = VolumeSurvey::default();
    let responses = futures::future::join_all(nodes.iter().map(fetch).collect::<Vec<_>>()).await;
    for (node, response) in nodes.iter().zip(responses) {
        survey.add_answer(&node.name_any(), response);
    }
    survey
}

pub(super) fn describe_volumes(
    survey: &VolumeSurvey,
    volumes: &[ClaimedVolume],
    nodes: &[Node],
) -> VolumeList {
    let (mut deleted, other_data): (Vec<_>, Vec<_>) =
        survey.data.iter().partition(|data| data.stored.deletion().is_some());
    deleted
        .sort_by_key(|data| (data.stored.claim(), &data.stored.volume, !data.stored.is_original_directory()));
    let other_data = other_data.into_iter().filter_map(|data| {
        let (stored, is_former) = (&data.stored, is_former_copy(data, volumes, None));
        let name = if is_former { stored.original_volume() } else { &stored.volume };
        let owner = volumes.iter().find(|owner| owner.volume.name == name);
        let is_used = !is_former && owner.is_some_and(|owner| is_current(survey, &owner.volume, data));
        // The suggested command must not name a claim that has a volume, because it would replace the claim's data.
        let is_free =
            |claim: &&str| volumes.iter().all(|other| other.is_claim_gone() || other.volume.claim != *claim);
        let free_claim = stored.claim().filter(is_free);
        let new_claim = free_claim.unwrap_or("NEW-CLAIM");
        let commands = [
            format!("kube-config volume recover {new_claim} --copy-of {name}"),
            format!("kube-config volume export {name} FILE    # on {}", data.node),
        ];
        (!is_used).then(|| OtherVolumeData {
            node: data.node.clone(),
            path: data.stored.path.clone(),
            used_bytes: data.stored.used_bytes,
            claim: owner.map(|owner| owner.claim.clone()),
            warning: owner.and_then(|owner| warn_of_deletion(survey, &owner.volume, data)).map(str::to_owned),
            former_claim: stored.claim().filter(|_| owner.is_none()).map(str::to_owned),
            is_former_claim_gone: owner.is_none() && free_claim.is_some(),
            description: stored.describe(),
            commands: commands.into_iter().filter(|_| is_former).collect(),
        })
    });
    VolumeList {
        volumes: volumes.iter().map(|volume| summarize(survey, volume, nodes)).collect(),
        deleted: deleted.into_iter().map(summarize_deleted).collect(),
        other_data: other_data.collect(),
        silent_nodes: survey.silent_nodes.clone(),
    }
}

pub(super) fn summarize_deleted(NodeData { node, stored }: &NodeData) -> DeletedVolumeSummary {
    DeletedVolumeSummary {
        claim: stored.claim().map(str::to_owned),
        volume: stored.original_volume().to_owned(),
        node: node.clone(),
        path: stored.path.clone(),
        is_directory: stored.is_original_directory(),
        used_bytes: stored.used_bytes,
        age_seconds: stored.deletion().map(|deletion| deletion.age_seconds),
        remaining_seconds: stored.deletion().map(|deletion| deletion.retention.remaining_seconds()),
    }
}

/// The nodes do not know of mistakes in the settings, because the leader does not pass invalid settings on.
pub(super) fn add_setting_problems(
    volumes: &mut [VolumeSummary],
    claims: &[PersistentVolumeClaim],
    classes: &[StorageClass],
) {
    for claim in claims {
        let class = classes.iter().find(|class| class.name_any() == storage_class_name(claim));
        let summary = volumes.iter_mut().find(|summary| bound_volume_name(claim) == Some(&summary.volume));
        if let (Some(summary), Err(error)) =
            (summary, VolumeSettings::parse(claim, class, Default::default()))
        {
            summary.problem = Some(
                summary
                    .problem
                    .as_ref()
                    .map_or_else(|| error.to_string(), |other| format!("{other}; {error}")),
            );
        }
    }
}

/// Returns the data that has the volume's files during a restore in place. No other replaced data has a problem.
fn find_unfinished_restore<'a>(survey: &'a VolumeSurvey, volume: &LocalVolume) -> Option<&'a NodeData> {
    let mut own_data = survey.data_of(volume).filter(|data| data.node == volume.placement.node);
    let data =
        own_data.find(|data| data.stored.kind == StoredVolumeKind::Replaced && data.stored.problem.is_some());
    data.filter(|_| survey.find_directory(volume).is_none())
}

/// During a transfer, the data on all nodes may be needed.
fn is_current(survey: &VolumeSurvey, volume: &LocalVolume, data: &NodeData) -> bool {
    let is_copy =
        matches!(data.stored.kind, StoredVolumeKind::Copy { .. } | StoredVolumeKind::IncompleteCopy);
    volume.transfer.is_some()
        || survey.find_directory(volume) == Some(data)
        || find_unfinished_restore(survey, volume) == Some(data)
        || (is_copy && volume.copy_node.as_ref() == Some(&data.node))
}

fn warn_of_deletion(survey: &VolumeSurvey, volume: &LocalVolume, data: &NodeData) -> Option<&'static str> {
    let (history, directory) = (data.history(), survey.find_directory(volume).map(NodeData::history));
    let newest = survey.choose_newest(volume, "").ok();
    if history.epoch() > volume.placement.epoch
        && directory.as_ref().is_none_or(|own| history.conflicts_with(own))
    {
        Some("may be newer than the volume")
    } else if data.copy_age_seconds().is_some() && newest == Some(data) {
        Some("the newest copy")
    } else if data.copy_age_seconds().is_some()
        && newest.is_some_and(|newest| history.is_part_of(&newest.history()))
    {
        None
    } else {
        // A directory stays after a move if its files differ from the volume's.
        (data.stored.kind != StoredVolumeKind::IncompleteCopy)
            .then_some("may have changes that the volume lacks")
    }
}

/// Returns the command that the list of problems gives for a volume whose directory is lost.
fn describe_recovery(survey: &VolumeSurvey, owner: &ClaimedVolume) -> Option<String> {
    let volume = &owner.volume;
    let usable_data = || survey.data_of(volume).filter(|data| data.is_usable());
    let is_copy_silent = volume.copy_node.as_ref().is_some_and(|node| survey.silent_nodes.contains(node));
    let copy = match usable_data().filter_map(NodeData::copy_age_seconds).min() {
        Some(age_seconds) => CopyState::Complete { age_seconds },
        None if is_copy_silent || usable_data().next().is_some() => CopyState::Unknown,
        None => CopyState::Missing,
    };
    let backup_age_seconds = read_backup_time(&owner.object).map(|time| sys::unix_now() - time.as_second());
    let remedy = plan_recovery(&[StrandedClaim { name: owner.claim.to_string(), copy, backup_age_seconds }]);
    Some(format!("type `{}`", remedy.steps.first()?.command()?))
}

fn describe_problem(
    survey: &VolumeSurvey,
    owner: &ClaimedVolume,
    copy: Option<&NodeData>,
    nodes: &[Node],
) -> Option<String> {
    let (claim, volume, node) = (&owner.claim, &owner.volume, &owner.volume.placement.node);
    let recover = format!("see `kube-config volume recover {claim}`");
    if let Some(transfer) = &volume.transfer {
        let (target, cancel) =
            (&transfer.node, format!("`kube-config volume cancel {claim}` ends the transfer"));
        let remedy = if transfer.step.is_committed() { &recover } else { &cancel };
        return Some(match &volume.transfer_error {
            Some(error) => format!("cannot move to {target} ({error}): {remedy}"),
            None if survey.silent_nodes.contains(target) => format!("{target} does not respond: {remedy}"),
            None => format!("moving to {target}"),
        });
    }
    if let Some(data) = find_unfinished_restore(survey, volume) {
        return data.stored.problem.clone();
    }
    if let Some(other) = survey.find_conflict(volume) {
        return Some(format!("{} has data that may be newer: {recover}", other.node));
    }
    // The node may still run with the newest data, which a recovery from a copy would leave behind.
    let (has_data, has_backup) =
        (survey.data_of(volume).any(NodeData::is_usable), read_backup_time(&owner.object).is_some());
    let recover = describe_recovery(survey, owner).unwrap_or(recover);
    if !nodes.iter().any(|object| object.metadata.name.as_ref() == Some(node)) {
        return Some(format!(
            "the Node {node} was deleted: if the node still runs, run `systemctl restart bramble` on it. Otherwise {recover}"
        ));
    }
    let Some(directory) = survey.find_directory(volume) else {
        return Some(match survey.silent_nodes.contains(node) {
            true => format!("{node} does not respond: start it, or {recover}"),
            false if survey.data_of(volume).any(|data| data.stored.deletion().is_some()) => {
                format!("the volume was deleted: `kube-config volume undelete {claim}` brings its data back")
            }
            false if !has_data && !has_backup && survey.silent_nodes.is_empty() => format!(
                "the directory is missing on {node}: mount its disk, try `kube-config volume restore {claim}`, or start empty with `{}` there",
                problem_kinds::RemedyCommand::new("mkdir -p -m 777").arg(volume.path.display())
            ),
            false => format!("the directory is missing or outdated on {node}: {recover}"),
        });
    };
    let damage = copy.filter(|copy| copy.damaged_files() > 0);
    let problem = directory.stored.problem.clone();
    problem
        .or(damage
            .map(|_| format!("the copy has damaged files: `kube-config volume verify {claim}` repairs them")))
        .or(volume.lacks_copy_node().then(|| "no other node can keep a copy".to_owned()))
}

fn summarize(survey: &VolumeSurvey, owner: &ClaimedVolume, nodes: &[Node]) -> VolumeSummary {
    let ClaimedVolume { claim, volume, object } = owner;
    let copy = volume.copy_node.as_ref().and_then(|node| survey.find_copy(volume, node));
    VolumeSummary {
        claim: claim.clone(),
        volume: volume.name.clone(),
        node: volume.placement.node.clone(),
        size_bytes: storage_bytes(object.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
            .unsigned_abs(),
        is_size_enforced: volume.size_limit.is_some(),
        used_bytes: survey.find_directory(volume).and_then(|directory| directory.stored.used_bytes),
        copy: volume.copy_node.clone().map(|node| VolumeCopySummary {
            node,
            age_seconds: copy.and_then(NodeData::copy_age_seconds),
            verified_seconds: copy.and_then(|copy| copy.stored.details.verified_seconds),
            damaged_files: copy.map_or(0, NodeData::damaged_files),
            progress: None,
        }),
        problem: describe_problem(survey, owner, copy, nodes),
    }
}

#[cfg(test)]
mod tests {
    use volume_rules::{DataDetails, DataOrigin, VolumeTransfer};

    use super::*;

    #[test]
    fn copy_that_a_cancelled_recovery_has_renamed_is_offered_again() {
        let origin =
            DataOrigin { volume: "pvc-1".to_owned(), claim: "home/db".to_owned(), node: String::new() };
        let details = DataDetails { origin, ..DataDetails::default() };
        let kind = StoredVolumeKind::Copy { epoch: 0, age_seconds: 1 };
        let (path, used_bytes, problem) = Default::default();
        let stored = StoredVolume { volume: "pvc-2".to_owned(), path, kind, used_bytes, problem, details };
        let mut survey = VolumeSurvey::default();
        survey.add_answer("a", Some(vec![stored]));
        let find_data = |name: &str, transfer| {
            let claim = ClaimName { namespace: "home".to_owned(), name: name.to_owned() };
            let volume = LocalVolume {
                name: "pvc-2".to_owned(),
                claim: claim.to_string(),
                transfer,
                ..LocalVolume::default()
            };
            let list = describe_volumes(
                &survey,
                &[ClaimedVolume { claim, volume, object: PersistentVolume::default() }],
                &[],
            );
            list.other_data.into_iter().next()
        };
        let find_command = |name, transfer| find_data(name, transfer)?.commands.into_iter().next();
        assert_eq!(
            ["web", "db"].map(|name| find_data(name, None).unwrap().is_former_claim_gone),
            [true, false]
        );
        assert_eq!(find_command("web", None).unwrap(), "kube-config volume recover home/db --copy-of pvc-1");
        assert_eq!(find_command("db", None).unwrap(), "kube-config volume recover NEW-CLAIM --copy-of pvc-1");
        assert_eq!(find_command("web", Some(VolumeTransfer::default())), None);
    }

    #[test]
    fn directory_on_a_deleted_node_is_not_reported_as_missing() {
        let claim = ClaimName { namespace: "home".to_owned(), name: "db".to_owned() };
        let mut owner =
            ClaimedVolume { claim, volume: LocalVolume::default(), object: PersistentVolume::default() };
        owner.volume.placement.node = "a".to_owned();
        for (name, problem) in [("a", "the directory is missing"), ("b", "the Node a was deleted")] {
            let mut node = Node::default();
            node.metadata.name = Some(name.to_owned());
            let text = describe_problem(&VolumeSurvey::default(), &owner, None, &[node]).unwrap();
            assert!(text.starts_with(problem), "{text}");
        }
    }
}
