//! The status of the object.

use cluster_settings::{ANONYMOUS_FIELD, SettingValues, describe_fields};
use jiff::Timestamp;
use machine_monitor::ObjectFault;
use serde_json::{Value, json};

use super::node_values::{NodeAnswer, NodeAnswers, find_differing_fields, is_node_field, resolve};
use crate::record::SettingsRecord;

pub(crate) struct StatusInputs<'a> {
    pub record: &'a SettingsRecord,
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
            status["nodes"][node] = match answer {
                NodeAnswer::NoAnswer => json!({"state": "NoAnswer"}),
                NodeAnswer::EarlierVersion { .. } => {
                    // An open status page is a fault of its own.
                    let SettingsRecord { spec, migrated, .. } = self.record;
                    let ignored = spec.select(|field| {
                        is_node_field(field)
                            && field != ANONYMOUS_FIELD
                            && spec.get(field) != migrated.get(field)
                    });
                    if !ignored.is_empty() {
                        messages.push(format!(
                            "The earlier agent of {node} ignores {}.",
                            describe_fields(ignored.keys())
                        ));
                    }
                    json!({"state": "EarlierVersion"})
                }
                NodeAnswer::Report(report) => {
                    let own_values = report.file.select(|field| !self.record.spec.contains_key(field));
                    let fields =
                        find_differing_fields(&resolve(&self.record.spec, &own_values), &report.in_effect);
                    if fields.is_empty() {
                        continue;
                    }
                    messages.push(format!("{node} uses another value of {}.", describe_fields(&fields)));
                    json!({"state": "Differs", "inEffect": report.in_effect.select(|field| fields.contains(field)).to_json()})
                }
            };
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
        let mut values = self.record.spec.select(|field| matches!(field, "mutedProblems" | "timeZone"));
        let own_values =
            self.nodes.get(self.leader).and_then(NodeAnswer::report).map(|report| &report.in_effect);
        for part in self.record.working_copies.values().chain(own_values) {
            values.append(&mut part.clone());
        }
        values.retain(|_, value| value != "");
        values
    }
}
