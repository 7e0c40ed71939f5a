//! Gives other parts of the agent the list of problems that the status page shows.

use agent_socket::{ListedProblem, ProblemList};

use crate::data::cluster_watcher::ClusterWatcher;
use crate::filter::RowFilter;

/// Clones share the watches of the status pages.
#[derive(Clone)]
pub struct ProblemFinder(pub(crate) ClusterWatcher);

impl ProblemFinder {
    /// Returns the current problems. The watches continue for 75 s, so a caller that asks more often causes no new lists.
    pub async fn list(&self) -> ProblemList {
        let status = self.0.current_status(&RowFilter::default()).await;
        let problems = status.problems.rows.into_iter().map(|problem| {
            let objects: Vec<String> = problem.objects.into_iter().map(|object| object.name).collect();
            ListedProblem {
                id: format!("{}: {}", objects.join(", "), problem.diagnosis.explanation),
                objects,
                explanation: problem.diagnosis.explanation,
                next_step: problem.diagnosis.next_step,
                reporting_nodes: Vec::new(),
                blocks_updates: true,
            }
        });
        ProblemList {
            problems: problems.collect(),
            is_complete: status.headline.away.is_none(),
            silent_nodes: Vec::new(),
        }
    }
}
