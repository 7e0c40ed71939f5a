//! The status of the object.

use cluster_settings::{SettingValues, describe_fields};
use jiff::Timestamp;
use problem_kinds::ObjectFault;
use serde_json::{Value, json};

use super::node_values::{NodeAnswers, describe_file_keys, find_differing_fields, resolve};

pub(crate) struct StatusInputs<'a> {
    pub spec: &'a SettingValues,
    pub published: &'a SettingValues,
    pub generation: Option<i64>,
    pub leader: &'a str,
    pub nodes: &'a NodeAnswers,
    pub faults: &'a [ObjectFault],
    /// The fields of the sections, such as `lastBackup`.
    pub results: &'a SettingValues,
}

impl StatusInputs<'_> {
    /// Returns `previous` if nothing has changed, so that an idle cluster writes nothing.
    pub(crate) fn to_status(&self, previous: &Value, now: Timestamp) -> Value {
        let mut status = self.results.to_json();
        let describe_fault = |fault: &ObjectFault| match fault.detail.trim_end_matches('.') {
            "" => fault.explanation.clone(),
            detail => format!("{}: {detail}.", fault.explanation.trim_end_matches('.')),
        };
        let mut messages: Vec<String> = self.faults.iter().map(describe_fault).collect();
        for (node, answer) in self.nodes {
            let Some(report) = answer else {
                status["nodes"][node] = json!({"state": "NoAnswer"});
                continue;
            };
            let own_values = report.file.select(|field| !self.spec.contains_key(field));
            let fields = find_differing_fields(&resolve(self.spec, &own_values), &report.in_effect);
            if fields.is_empty() {
                continue;
            }
            let in_effect = report.in_effect.select(|field| fields.contains(field)).to_json();
            status["nodes"][node] = json!({"state": "Differs", "inEffect": in_effect});
            let (of_file, pending): (Vec<_>, Vec<_>) =
                fields.iter().partition(|field| report.file.contains_key(*field));
            if !of_file.is_empty() {
                messages.push(format!(
                    "config.toml of {node} has another value of {}.",
                    describe_file_keys(of_file)
                ));
            }
            if !pending.is_empty() {
                messages
                    .push(format!("{node} still uses the earlier value of {}.", describe_fields(pending)));
            }
        }
        let (state, reason) =
            if messages.is_empty() { ("True", "InEffect") } else { ("False", "NotInEffect") };
        let unchanged = Some(&previous["conditions"][0]).filter(|condition| condition["status"] == state);
        let since = unchanged
            .map_or_else(|| json!(format!("{now:.0}")), |condition| condition["lastTransitionTime"].clone());
        status["conditions"] = json!([{
            "type": "Applied", "status": state, "reason": reason, "message": messages.join(" "),
            "observedGeneration": self.generation, "lastTransitionTime": since,
        }]);
        status["observedGeneration"] = json!(self.generation);
        status["inEffect"] = self.values_of_leader().to_json();
        status
    }

    fn values_of_leader(&self) -> SettingValues {
        let mut values =
            self.spec.select(|field| matches!(field, "mutedProblems" | "notifications/advice" | "timeZone"));
        values.append(&mut self.published.clone());
        if let Some(Some(report)) = self.nodes.get(self.leader) {
            values.append(&mut report.in_effect.clone());
        }
        values.retain(|_, value| value != "");
        values
    }
}
