//! The problems that the owner does not want to hear of.

use std::collections::BTreeSet;

use problem_kinds::ProblemSeverity;
use serde::{Deserialize, Serialize};

/// The entries of `spec.mutedProblems`. An entry is an id with the worst severity that it covers, as in
/// `Node/node2/Lost@down`. An id alone covers everything but an outage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MutedProblems(pub BTreeSet<String>);

const SEVERITIES: [ProblemSeverity; 3] =
    [ProblemSeverity::Down, ProblemSeverity::AtRisk, ProblemSeverity::Advice];

fn to_entry(id: &str, severity: ProblemSeverity) -> String {
    match severity {
        ProblemSeverity::AtRisk => id.to_owned(),
        ProblemSeverity::Down | ProblemSeverity::Advice => format!("{id}@{severity}"),
    }
}

impl MutedProblems {
    pub fn covers(&self, id: &str, severity: ProblemSeverity) -> bool {
        SEVERITIES.into_iter().any(|muted| muted <= severity && self.0.contains(&to_entry(id, muted)))
    }

    /// Replaces an earlier mute, unless that mute covers the severity.
    pub fn mute(&mut self, id: &str, severity: ProblemSeverity) {
        if !self.covers(id, severity) {
            self.unmute(id);
            self.0.insert(to_entry(id, severity));
        }
    }

    /// Takes an id or an entry. Returns false if it was not muted.
    pub fn unmute(&mut self, id: &str) -> bool {
        SEVERITIES.map(|severity| self.0.remove(&to_entry(id, severity))).contains(&true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mute_covers_its_severity_and_the_lower_ones() {
        let mut mutes = MutedProblems::default();
        for (index, muted) in SEVERITIES.into_iter().enumerate().rev() {
            mutes.mute("a", muted);
            assert_eq!(
                SEVERITIES.map(|severity| mutes.covers("a", severity)),
                [0, 1, 2].map(|other| other >= index)
            );
        }
        assert_eq!(mutes.0, ["a@down".to_owned()].into());
        assert!(mutes.clone().unmute("a@down") && mutes.unmute("a") && !mutes.unmute("a"));
    }

    #[test]
    fn stored_id_without_a_severity_covers_no_outage() {
        let mutes = MutedProblems(["a".to_owned()].into());
        assert_eq!(SEVERITIES.map(|severity| mutes.covers("a", severity)), [false, true, true]);
    }
}
