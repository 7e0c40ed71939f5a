//! Passes the commands for settings to their crates, and the cluster's settings to the parts that outlive a membership.

use std::time::Duration;

use agent_socket::{
    FloatingAddressList, FloatingAddressRequest, MuteRequest, NotifyRequest, NotifyStatus, ProgressReporter,
};
use anyhow::{Context, Result};
use api_client::ApiClient;
use problem_service::is_notifier_problem;
use tokio::time::timeout;

use super::NodeAgent;

/// After this time, a new member continues with closed status pages until the settings arrive.
const FIRST_SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
/// The first node restarts after this time, in which the client that has changed a setting finishes its other writes.
const FIRST_RESTART_DELAY: Duration = Duration::from_secs(2);
/// The time between the restarts of two nodes, so that the other nodes keep the majority and serve the sites.
const RESTART_INTERVAL: Duration = Duration::from_secs(10);

impl NodeAgent {
    pub async fn run_floating_address_command(
        &self,
        request: FloatingAddressRequest,
    ) -> Result<FloatingAddressList> {
        let node = self.require_running_node()?;
        let client = match request {
            FloatingAddressRequest::List => ApiClient::new(node.control_plane.client.clone()),
            _ => node.control_plane.administrator_access().create_client().await?,
        };
        Ok(node.address_section.run_command(&client, request).await?)
    }

    pub async fn run_notify_command(&self, request: NotifyRequest) -> Result<NotifyStatus> {
        let node = self.require_running_node()?;
        let client = node.control_plane.administrator_access().create_client().await?;
        let failures = async {
            let problems = node.problems.list().await.problems.into_iter().filter(is_notifier_problem);
            problems.map(|problem| problem.explanation).collect()
        };
        Ok(notifications::run_notify_command(&client, &node.state.member.name, request, failures).await?)
    }

    pub async fn run_mute_command(&self, request: MuteRequest) -> Result<Vec<String>> {
        let node = self.require_running_node()?;
        let client = node.control_plane.administrator_access().create_client().await?;
        let mutes = notifications::run_mute_command(&client, request, node.problems.list()).await?;
        Ok(Vec::from_iter(mutes.0))
    }

    pub(super) async fn follow_registry_settings(&self) {
        let mut settings = self.settings.subscribe();
        settings.mark_changed();
        while settings.changed().await.is_ok() {
            self.runtime.set_registries(self.config.resolve_registries(&settings.borrow_and_update()));
        }
    }

    /// Restarts the node's services after a change of a setting that they read at their start. Containers keep running.
    pub(super) async fn restart_for_changed_settings(&self) {
        let mut settings = self.settings.subscribe();
        while settings.changed().await.is_ok() {
            let Some(earlier_nodes) = self.find_restart_position().await else { continue };
            // All nodes begin their delays again after a further change, so that they keep their distance.
            if timeout(FIRST_RESTART_DELAY + RESTART_INTERVAL * earlier_nodes, settings.changed())
                .await
                .is_ok()
            {
                settings.mark_changed();
                continue;
            }
            let _change = self.change_lock.lock().await;
            if let Err(error) = self.restart_if_settings_differ().await {
                tracing::warn!(error = format_args!("{error:#}"), "cannot start node with changed settings");
            }
        }
    }

    /// The nodes restart in the order of their names. Returns `None` if this node needs no restart.
    async fn find_restart_position(&self) -> Option<u32> {
        // A start that is in progress may have read the earlier values.
        let _change = self.change_lock.lock().await;
        let node = self.running_node().filter(|_| self.settings.needs_restart())?;
        let members = node.roster.get();
        members.iter().filter(|member| member.name < node.state.member.name).count().try_into().ok()
    }

    pub(super) fn delete_cluster_files(&self) -> Result<()> {
        self.files.delete_cluster_files()?;
        self.cluster_files_deleted.notify_one();
        self.settings.forget().context("cannot delete the saved settings of the cluster")
    }

    async fn wait_for_first_settings(&self) {
        let _ =
            timeout(FIRST_SETTINGS_TIMEOUT, self.settings.subscribe().wait_for(|settings| settings.is_known))
                .await;
    }

    /// Lets a node that has just joined or restored a cluster use all its settings. The caller holds `change_lock`.
    pub(super) async fn adopt_cluster_settings(&self) -> Result<()> {
        self.wait_for_first_settings().await;
        self.restart_if_settings_differ().await
    }

    /// The caller holds `change_lock`.
    async fn restart_if_settings_differ(&self) -> Result<()> {
        let Some(node) = self.running_node().filter(|_| self.settings.needs_restart()) else { return Ok(()) };
        tracing::info!(node = %node.state.member.name, "restarting node for changed settings");
        self.replace_status(Default::default());
        node.stop().await;
        drop(node);
        // `keep_node_running` repeats a start that fails.
        self.restart_request.notify_one();
        self.start_from_files(false).await
    }

    /// Waits until the first leader has created the object, so that the owner's next command can apply a file.
    pub(super) async fn wait_for_settings_object(&self, progress: &ProgressReporter) -> Result<()> {
        let client = self.administrator_access()?.create_client().await?;
        let spec = timeout(FIRST_SETTINGS_TIMEOUT, settings_sync::wait_for_first_status(&client)).await;
        let mut copied = spec.unwrap_or_default();
        copied.retain(|field, value| self.config.shared_values.get(field) == Some(value));
        if !copied.is_empty() {
            progress.report(format!(
                "These keys of config.toml now apply to all nodes, until you remove them with `kubectl edit clustersettings`: {}",
                settings_sync::describe_file_keys(copied.keys())
            ));
        }
        self.wait_for_first_settings().await;
        Ok(())
    }
}
