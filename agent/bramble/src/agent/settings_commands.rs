//! Passes the commands for settings to their crates, and the cluster's settings to the parts that outlive a membership.

use std::time::Duration;

use agent_socket::{FloatingAddressList, FloatingAddressRequest, MuteRequest, NotifyRequest, NotifyStatus};
use anyhow::{Context, Result};
use api_client::ApiClient;
use tokio::time::timeout;

use super::NodeAgent;
use crate::maintenance::notifier::is_notifier_problem;

/// After this time, a new member continues with closed status pages until the settings arrive.
const FIRST_SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);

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
        Ok(notifications::run_mute_command(&client, request, node.problems.list()).await?)
    }

    pub(super) async fn follow_registry_settings(&self) {
        let mut settings = self.settings.subscribe();
        settings.mark_changed();
        while settings.changed().await.is_ok() {
            self.runtime.set_registries(self.config.resolve_registries(&settings.borrow_and_update()));
        }
    }

    pub(super) fn delete_cluster_files(&self) -> Result<()> {
        self.files.delete_cluster_files()?;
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
        if !self.settings.needs_restart() {
            return Ok(());
        }
        if let Some(node) = self.replace_status(Default::default()).running_node {
            node.stop().await;
        }
        // `keep_node_running` repeats a start that fails.
        self.restart_request.notify_one();
        self.start_from_files(false).await
    }

    /// Waits until the first leader has created the object, so that the owner's next command can apply a file.
    pub(super) async fn wait_for_settings_object(&self) -> Result<()> {
        let client = self.administrator_access()?.create_client().await?;
        let _ = timeout(FIRST_SETTINGS_TIMEOUT, settings_sync::wait_for_first_status(&client)).await;
        self.wait_for_first_settings().await;
        Ok(())
    }
}
