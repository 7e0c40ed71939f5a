//! Finds the data of deleted volumes that the user means. If a name is ambiguous, the error lists the commands that choose.

use std::collections::BTreeSet;

use agent_socket::ClaimName;
use anyhow::{Result, bail, ensure};
use k8s_openapi::api::core::v1::PersistentVolume;
use resources::values::time::format_human_duration;
use sys::format_size;
use volume_rules::{LocalVolume, NodeData, VolumeSurvey, is_reclaimed};

/// Returns `NODE:ID`.
pub(crate) fn full_id(data: &NodeData) -> String {
    format!("{}:{}", data.node, data.stored.id())
}

pub(super) fn describe_data(NodeData { node, stored }: &NodeData) -> String {
    let size = stored.used_bytes.map_or("size unknown".to_owned(), format_size);
    match (stored.deletion(), stored.replacement_time()) {
        (_, Some(time)) => {
            format!(
                "directory on {node}, replaced {} ago, {size}",
                format_human_duration(sys::unix_now() - time)
            )
        }
        (Some(deletion), _) if stored.is_original_directory() => {
            format!(
                "directory on {node}, deleted {} ago, {size}",
                format_human_duration(deletion.age_seconds.cast_signed())
            )
        }
        _ => format!("{}, on {node}, {size}", stored.describe()),
    }
}

pub(super) struct DeletedDataSurvey {
    pub survey: VolumeSurvey,
    /// They were listed after the survey, so that the data of a new volume does not look orphaned.
    pub volumes: Vec<PersistentVolume>,
}

impl DeletedDataSurvey {
    fn find_named_data(&self, name: &str) -> impl Iterator<Item = &NodeData> {
        self.survey.data.iter().filter(move |data| data.stored.is_of(name) || full_id(data) == name)
    }

    /// Includes the data whose deletion its node has not seen, and that none of `volumes` has.
    fn find_data(&self, name: &str, volumes: &[PersistentVolume]) -> Vec<&NodeData> {
        let named = self.find_named_data(name);
        named.filter(|data| data.stored.deletion().is_some() || data.stored.is_orphaned(volumes)).collect()
    }

    pub(super) fn describe_silent_nodes(&self) -> Option<String> {
        let nodes = &self.survey.silent_nodes;
        (!nodes.is_empty())
            .then(|| format!("These nodes do not respond, and may have other data: {}", nodes.join(", ")))
    }

    fn list_lines(&self, lines: impl Iterator<Item = String>) -> String {
        lines.chain(self.describe_silent_nodes()).flat_map(|line| ["\n".to_owned(), line]).collect()
    }

    fn explain_missing(&self, name: &str) -> String {
        let silent_nodes = self.list_lines(std::iter::empty());
        format!(
            "found no deleted volume of {name}. `kube-config volume ls` shows whether a claim already has the data. A node \
             erases the data after seven days or when it needs the space, and `kube-config volume restore` then uses a \
             backup{silent_nodes}"
        )
    }

    /// Chooses only a directory that is the newest data of the only deleted volume. After two deletions, the newer volume
    /// is often the empty one. A replaced directory is never chosen, because a repeated command would undo the first command.
    pub(super) fn select_for_undeletion(&self, claim: &ClaimName, name: &str) -> Result<&NodeData> {
        // The deletion of a volume waits while its node is off.
        let (waiting, volumes): (Vec<_>, Vec<_>) = self.volumes.iter().cloned().partition(is_reclaimed);
        let mut choices = self.find_data(name, &volumes);
        choices.retain(|data| data.stored.deletion().is_some() || data.is_usable());
        let replaced: Vec<_> =
            self.find_named_data(name).filter(|data| data.stored.replacement_time().is_some()).collect();
        if let Some(data) = replaced.iter().find(|data| full_id(data) == name) {
            return Ok(data);
        }
        ensure!(!choices.is_empty() || !replaced.is_empty(), self.explain_missing(name));
        let is_newest = |directory: &NodeData| {
            directory.stored.deletion().is_some()
                || (self.survey.silent_nodes.is_empty()
                    && choices.iter().all(|other| {
                        other.stored.deletion().is_none() && other.history().is_part_of(&directory.history())
                    }))
        };
        let is_waiting = waiting.iter().filter_map(LocalVolume::parse).any(|volume| volume.claim == name);
        let directories: Vec<_> = choices.iter().filter(|data| data.stored.is_original_directory()).collect();
        let is_one_volume =
            choices.iter().all(|data| data.stored.original_volume() == choices[0].stored.original_volume());
        match (&choices[..], &directories[..]) {
            ([data], _) if full_id(data) == name => return Ok(data),
            (_, [directory]) if is_newest(directory) && is_one_volume && !is_waiting => return Ok(directory),
            _ => {}
        }
        let describe = |data| {
            format!(
                "  kube-config volume undelete {claim} --from {}    # {}",
                full_id(data),
                describe_data(data)
            )
        };
        bail!(
            "choose the data for {claim}. A copy can lack the last changes:{}",
            self.list_lines(choices.into_iter().chain(replaced).map(describe))
        )
    }

    /// Returns all data of one volume.
    pub(super) fn select_for_erasure(&self, name: &str) -> Result<Vec<&NodeData>> {
        let data = self.find_data(name, &self.volumes);
        ensure!(!data.is_empty(), self.explain_missing(name));
        let volumes: BTreeSet<&str> = data.iter().map(|data| data.stored.original_volume()).collect();
        let describe = |data: &&NodeData| {
            format!(
                "  kube-config volume erase {}    # {}",
                data.stored.original_volume(),
                describe_data(data)
            )
        };
        ensure!(
            volumes.len() == 1,
            "{name} has several deleted volumes. Choose one of them:{}",
            self.list_lines(data.iter().map(describe))
        );
        let mut takers = self.volumes.iter().filter_map(LocalVolume::parse);
        if let Some(taker) =
            takers.find(|volume| data.iter().any(|data| volume.former_volume() == Some(&data.stored.id())))
        {
            bail!(
                "{} is getting this data back: wait until `kube-config volume ls` shows no move",
                taker.claim
            );
        }
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Each ID is on the node `a`, and belongs to the claim `home/db`.
    fn survey(ids: &[&str], volumes: Value) -> DeletedDataSurvey {
        let parse = |id: &&str| {
            let (volume, suffix) = id.split_once('.').unwrap();
            let (kind, deletion) = match suffix {
                "directory" => (json!({"Directory": {}}), Value::Null),
                "deleted" => (json!("Replaced"), json!({})),
                _ if suffix.starts_with('9') => (json!("Replaced"), Value::Null),
                _ => (json!("Replaced"), json!({"copyHistory": []})),
            };
            let details = json!({"origin": {"claim": "home/db"}, "deletion": deletion});
            from_value(json!({"volume": volume, "path": id, "kind": kind, "details": details})).unwrap()
        };
        let mut survey = VolumeSurvey::default();
        survey.add_answer("a", Some(ids.iter().map(parse).collect()));
        DeletedDataSurvey { survey, volumes: from_value(volumes).unwrap() }
    }

    #[test]
    fn only_an_unambiguous_directory_is_chosen_for_the_user() {
        let claim = ClaimName { namespace: "home".to_owned(), name: "db".to_owned() };
        let select =
            |ids: &[&str], name| survey(ids, json!([])).select_for_undeletion(&claim, name).map(full_id);
        assert_eq!(select(&["pvc-1.copy", "pvc-1.deleted"], "home/db").unwrap(), "a:pvc-1.deleted");
        assert_eq!(select(&["pvc-1.directory"], "home/db").unwrap(), "a:pvc-1.directory");
        for ids in [&["pvc-1.copy"][..], &["pvc-1.copy", "pvc-1.directory"], &["pvc-1.copy", "pvc-2.deleted"]]
        {
            assert!(select(ids, "home/db").unwrap_err().to_string().contains("--from a:pvc-1.copy "));
            assert_eq!(select(ids, "a:pvc-1.copy").unwrap(), "a:pvc-1.copy");
        }
    }

    #[test]
    fn replaced_directory_is_offered_but_never_chosen() {
        let claim = ClaimName { namespace: "home".to_owned(), name: "db".to_owned() };
        let select = |ids: &[&str], name| {
            survey(ids, json!([{"metadata": {"name": "pvc-2"}}]))
                .select_for_undeletion(&claim, name)
                .map(full_id)
        };
        for id in ["pvc-2.9", "pvc-2.9.epoch-4"] {
            assert!(select(&[id], "home/db").unwrap_err().to_string().contains(&format!("--from a:{id} ")));
            assert_eq!(select(&[id, "pvc-1.deleted"], "home/db").unwrap(), "a:pvc-1.deleted");
        }
        assert_eq!(select(&["pvc-2.9"], "a:pvc-2.9").unwrap(), "a:pvc-2.9");
        assert!(select(&["pvc-2.9.changed"], "a:pvc-2.9.changed").is_err(), "it has only some files");
    }

    #[test]
    fn data_of_an_existing_volume_is_never_erased() {
        let volumes = json!([{"metadata": {"name": "pvc-2"}},
            {"metadata": {"name": "by-hand"}, "spec": {"local": {"path": "/ssd/pvc-3_home_db"}}}]);
        let ids = ["pvc-1.deleted", "pvc-1.copy", "pvc-2.directory", "pvc-3.directory"];
        let found = survey(&ids, volumes);
        assert_eq!(found.select_for_erasure("home/db").unwrap().len(), 2);
        assert!(
            ["pvc-2", "a:pvc-3.directory", ""].iter().all(|name| found.select_for_erasure(name).is_err())
        );
        assert!(survey(&ids, json!([])).select_for_erasure("home/db").is_err(), "there are several volumes");
    }
}
