//! Gives other parts of the agent the list of problems that the status page shows.

use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList};
use problems::ClusterProblem;

use crate::data::cluster_watcher::ClusterWatcher;
use crate::data::machines::{QUICK_REPORT_TIMEOUT, REPORT_TIMEOUT};

/// Clones share the watches of the status pages.
#[derive(Clone)]
pub struct ProblemFinder(pub(crate) ClusterWatcher);

impl ProblemFinder {
    /// Returns the current problems. Each call requests one report from each node, and waits some seconds for a node that
    /// is off. The watches continue for 75 s, so a caller that asks more often causes no new lists.
    pub async fn list(&self) -> ProblemList {
        let _viewer = self.0.register_cluster_viewer();
        self.list_with_timeout(REPORT_TIMEOUT).await
    }

    /// Lists the problems for a user who waits. A node counts as silent sooner, and the watches stop sooner.
    pub async fn list_quickly(&self) -> ProblemList {
        let viewer = self.0.register_cluster_viewer();
        let list = self.list_with_timeout(QUICK_REPORT_TIMEOUT).await;
        // If the lists take longer than one call waits, the next call needs the same watches.
        if list.is_complete {
            viewer.leave_without_returning();
        }
        list
    }

    async fn list_with_timeout(&self, report_timeout: Duration) -> ProblemList {
        let machines = self.0.fetch_problem_sources(report_timeout).await;
        ProblemList {
            problems: self.0.find_problems(&machines).into_iter().map(to_listed_problem).collect(),
            is_complete: self.0.has_current_objects(),
            silent_nodes: machines.silent_nodes().iter().cloned().collect(),
        }
    }
}

/// The detail of the diagnosis is left out, because the list leaves the cluster in notifications.
fn to_listed_problem(problem: ClusterProblem) -> ListedProblem {
    let objects = problem.objects.into_iter().map(|object| match object.namespace.as_str() {
        "" => object.name,
        namespace => format!("{namespace}/{}", object.name),
    });
    ListedProblem {
        id: problem.id,
        key: problem.key,
        update_impact: problem.update_impact,
        objects: objects.collect(),
        explanation: problem.diagnosis.explanation,
        next_step: problem.diagnosis.next_step,
        reporting_nodes: problem.reporting_nodes.into_iter().collect(),
    }
}
