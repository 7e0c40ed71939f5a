//! The agent that directs an update, with a simulated clock.

use std::time::Instant;

use agent_socket::{ListedProblem, ProblemList, ProgressReporter};
use api_client::ApiClient;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use problem_kinds::UpdateImpact;
use update_bundle::TrustedKeys;

use super::cluster::SimulatedCluster;
use super::releases::TestReleases;
use crate::ClusterUpdateSource;
use crate::manual::directing::ManualUpgradeTask;
use crate::manual::{ManualUpgrade, ManualUpgradeOptions, ManualUpgradePlan, ManualUpgradeResult};
use crate::window::HostError;
use crate::window::{UpdateBackup, UpdateHost};

const FIRST_WINDOW: &str = "2027-01-03T03:00Z";

pub(crate) struct SimulatedAgent {
    pub(crate) cluster: SimulatedCluster,
    pub(crate) releases: TestReleases,
    pub(crate) name: &'static str,
    origin: Instant,
    /// The time since the start of the first window.
    pub(crate) minutes: Mutex<i64>,
    pub(crate) is_clock_set: bool,
    pub(crate) problems: ProblemList,
    pub(crate) backup: Result<UpdateBackup, String>,
    pub(crate) does_backup_hang: bool,
    pub(crate) backup_count: Mutex<u32>,
}

impl UpdateHost for SimulatedAgent {
    fn node_name(&self) -> &str {
        self.name
    }

    fn voters(&self) -> Vec<String> {
        let count = if self.cluster.nodes.lock().contains_key("n3") { 3 } else { 1 };
        (1..=count).map(|number| format!("n{number}")).collect()
    }

    fn now(&self) -> Timestamp {
        FIRST_WINDOW.parse::<Timestamp>().unwrap() + SignedDuration::from_mins(*self.minutes.lock())
    }

    fn monotonic_now(&self) -> Instant {
        self.origin + SignedDuration::from_mins(*self.minutes.lock()).unsigned_abs()
    }

    async fn is_clock_set(&self) -> bool {
        self.is_clock_set
    }

    async fn load_index_and_keys(&self, _: Option<String>) -> Result<(String, TrustedKeys), HostError> {
        Ok((self.releases.path("update-index.json"), self.releases.keys.clone()))
    }

    async fn create_client(&self) -> Result<ApiClient, HostError> {
        Ok(self.cluster.client())
    }

    async fn list_problems(&self) -> ProblemList {
        self.problems.clone()
    }

    async fn back_up(&self) -> Result<UpdateBackup, HostError> {
        *self.backup_count.lock() += 1;
        if self.does_backup_hang {
            std::future::pending::<()>().await;
        }
        Ok(self.backup.clone()?)
    }

    async fn back_up_state(&self) -> Result<(), HostError> {
        Ok(())
    }

    fn report_progress(&self, _: &str) {}
}

impl SimulatedAgent {
    /// Creates the agent of `n1`, and nodes from their names and `osImage`.
    pub(crate) fn new(releases: TestReleases, systems: &[(&str, &str)]) -> Self {
        Self {
            cluster: SimulatedCluster::new(&releases, systems),
            releases,
            name: "n1",
            origin: Instant::now(),
            minutes: Mutex::new(0),
            is_clock_set: true,
            problems: list_of(&[]),
            backup: Ok(UpdateBackup::StateOnly),
            does_backup_hang: false,
            backup_count: Mutex::new(0),
        }
    }

    pub(crate) fn local_index(&self) -> ClusterUpdateSource {
        ClusterUpdateSource::Index(self.releases.path("update-index.json"))
    }

    /// Does what `kube-config upgrade --cluster` does before it watches.
    pub(crate) async fn request(
        &self,
        source: ClusterUpdateSource,
        accepts_new_risks: bool,
    ) -> Result<ManualUpgradePlan, String> {
        let options = ManualUpgradeOptions {
            local_node: self.name.to_owned(),
            voters: self.voters(),
            source,
            keys: self.releases.keys.clone(),
            keys_directory: self.releases.path("keys").into(),
            allow_older: false,
            accepts_new_risks,
        };
        let client = self.cluster.client();
        let plan = options.plan(&client, &self.problems, self.now(), &ProgressReporter::silent()).await;
        if let Ok(ManualUpgradePlan::New { upgrade, .. }) = &plan {
            upgrade.submit(&client, self.now()).await.unwrap();
        }
        plan.map_err(|error| sys::format_error_chain(&error))
    }

    /// Takes a step of the manual upgrade each minute, like a restarted agent. Returns the outcome, or why there is none.
    pub(crate) async fn direct(&self, minutes: u32) -> Result<String, String> {
        let (mut task, client) = (ManualUpgradeTask::new(self), self.cluster.client());
        for _ in 0..minutes {
            if task.run_step(&client).await.unwrap() {
                *self.minutes.lock() += 1;
            }
        }
        match self.stored_upgrade().result.ok_or("running")? {
            ManualUpgradeResult::Done(outcome) => Ok(outcome.to_string()),
            ManualUpgradeResult::Interrupted => Err("interrupted".to_owned()),
            ManualUpgradeResult::Failed(error) => Err(error),
        }
    }

    pub(crate) async fn upgrade(&self, source: ClusterUpdateSource) -> Result<String, String> {
        match self.request(source, true).await? {
            ManualUpgradePlan::UpToDate(outcome) => Ok(outcome.to_string()),
            _ => self.direct(20).await,
        }
    }

    pub(crate) fn stored_upgrade(&self) -> ManualUpgrade {
        ManualUpgrade::of_node(&serde_json::from_value(self.cluster.node(self.name)).unwrap()).unwrap()
    }

    /// Returns the nodes that have got a request since the last call.
    pub(crate) fn take_requested_nodes(&self) -> String {
        self.cluster.take_requests().into_iter().map(|(node, _)| node).collect::<Vec<_>>().join(" ")
    }
}

pub(crate) fn list_of(problems: &[(&str, UpdateImpact)]) -> ProblemList {
    let problems = problems.iter().map(|&(id, update_impact)| ListedProblem {
        id: id.into(),
        explanation: id.into(),
        update_impact,
        ..ListedProblem::default()
    });
    ProblemList { problems: problems.collect(), is_complete: true, ..ProblemList::default() }
}
