//! Upgrades this node for `kube-config upgrade --cluster`, which requests it with an annotation of the Node
//! object. The result goes into another annotation.
//!
//! [`upgrade::decide_upgrade_action`] decides what to do. The upgrade itself runs the command `kube-config
//! upgrade`.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api_client::watch::ListWatch;
use api_client::{ApiClient, ResourceApi};
use bramble_control_plane::leader::transfer::LeadershipTransfer;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube_core::params::Patch;
use serde_json::json;
use tokio::process::Command;
use upgrade::{
    ROLLBACK_REASON, RollbackReport, UPGRADE_REQUEST_ANNOTATION, UPGRADE_STATUS_ANNOTATION, UpgradeAction,
    UpgradeProgress, UpgradeRequest, UpgradeStatus, parse_annotation,
};

/// Pause between two checks of an upgrade that has not finished.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How many characters of a failed upgrade's error output are reported, from its end.
const MAX_ERROR_CHARACTERS: usize = 400;

/// Upgrades the node on which it runs when the Node object requests it.
pub struct NodeUpgrader {
    nodes: ResourceApi<Node>,
    node_name: String,
    leadership_transfer: Option<LeadershipTransfer>,
    /// The id of the request that this agent has completed.
    completed_request_id: Option<String>,
    /// A result that could not be reported yet, for example because the network is down.
    unreported_status: Option<(UpgradeRequest, UpgradeStatus)>,
}

impl NodeUpgrader {
    pub fn new(
        client: ApiClient,
        node_name: String,
        leadership_transfer: Option<LeadershipTransfer>,
    ) -> Self {
        Self {
            nodes: ResourceApi::all(client),
            node_name,
            leadership_transfer,
            completed_request_id: None,
            unreported_status: None,
        }
    }

    /// Watches this node's Node object and handles its requests.
    pub async fn run(mut self) {
        let nodes = ListWatch::new(self.nodes.clone())
            .with_field_selector(&format!("metadata.name={}", self.node_name));
        let mut changes = pin!(nodes.applied_objects());
        let (mut node, mut needs_check) = (None, false);
        loop {
            tokio::select! {
                Some(change) = changes.next() => node = Some(change),
                () = tokio::time::sleep(UPGRADE_CHECK_INTERVAL), if needs_check => {}
            }
            let Some(node) = &node else { continue };
            needs_check = self.handle_request(node).await.unwrap_or_else(|error| {
                tracing::debug!(error = format_args!("{error:#}"), "cannot handle requested upgrade yet");
                true
            });
        }
    }

    /// Executes the next step of a requested upgrade. Returns whether this function has to be called again
    /// after a while.
    async fn handle_request(&mut self, node: &Node) -> Result<bool> {
        if let Some((request, status)) = &self.unreported_status {
            self.report_status(request, status.clone()).await?;
            self.unreported_status = None;
        }
        let Some(mut request) = parse_annotation::<UpgradeRequest>(node, UPGRADE_REQUEST_ANNOTATION) else {
            return Ok(false);
        };
        if self.completed_request_id.as_ref() == Some(&request.id) {
            return Ok(false);
        }
        let status = parse_annotation::<UpgradeStatus>(node, UPGRADE_STATUS_ANNOTATION)
            .filter(|status| status.id == request.id);
        match status.as_ref().map(|status| &status.progress) {
            Some(UpgradeProgress::Failed(_)) => return Ok(false),
            // The node was uncordoned before. If it is cordoned now, another program or user did that.
            Some(UpgradeProgress::Done) => request.uncordon = false,
            _ => {}
        }
        let boot_state = match upgrade::read_boot_status().map_err(anyhow::Error::from) {
            Ok(boot_status) => boot_status,
            Err(error) => {
                let card_error =
                    upgrade::runs_from_card().then(|| UpgradeProgress::Failed(format!("{error:#}")));
                let outcome = card_error.unwrap_or(UpgradeProgress::Done);
                self.report_status(&request, new_status(&request, String::new(), String::new(), outcome))
                    .await?;
                self.completed_request_id = Some(request.id);
                return Ok(false);
            }
        };
        let status_with = |progress| {
            new_status(&request, boot_state.boot_id.clone(), boot_state.running_slot.to_string(), progress)
        };
        match upgrade::decide_upgrade_action(&request, status.as_ref(), &boot_state) {
            UpgradeAction::Nothing => {
                self.completed_request_id = Some(request.id);
                Ok(false)
            }
            UpgradeAction::CheckAgain => Ok(true),
            UpgradeAction::Report(progress) => {
                self.report_status(&request, status_with(progress)).await.map(|()| false)
            }
            UpgradeAction::ReportRollback => {
                let report = sys::run_blocking(|| RollbackReport::read(Path::new("/"))).await;
                let progress = UpgradeProgress::Failed(format!("{ROLLBACK_REASON}: {report}"));
                self.report_status(&request, status_with(progress)).await.map(|()| false)
            }
            UpgradeAction::Install => {
                self.report_status(&request, status_with(UpgradeProgress::Running)).await?;
                self.completed_request_id = Some(request.id.clone());
                tracing::info!(node = %self.node_name, "installing upgrade");
                self.give_up_leadership().await;
                if let Err(error) = install_upgrade(&request).await {
                    tracing::error!(error = format_args!("{error:#}"), "cannot install upgrade");
                    let failed_status = status_with(UpgradeProgress::Failed(format!("{error:#}")));
                    self.unreported_status = Some((request, failed_status));
                }
                Ok(self.unreported_status.is_some())
            }
        }
    }

    /// The installation keeps the card busy for minutes. On the leader, it would delay every request.
    async fn give_up_leadership(&self) {
        if let Some(transfer) = &self.leadership_transfer
            && let Err(error) = transfer.run().await
        {
            tracing::warn!(%error, "cannot transfer leadership before the upgrade");
        }
    }

    /// Reports the progress. Once the upgrade has ended, this also uncordons the node if the request says so.
    async fn report_status(&self, request: &UpgradeRequest, status: UpgradeStatus) -> Result<()> {
        let should_uncordon = request.uncordon && status.progress != UpgradeProgress::Running;
        let mut patch = if should_uncordon { upgrade::cordon_patch(false) } else { json!({}) };
        patch["metadata"]["annotations"][UPGRADE_STATUS_ANNOTATION] = serde_json::to_string(&status)?.into();
        self.nodes.patch(&self.node_name, &Patch::Merge(patch)).await?;
        Ok(())
    }
}

fn new_status(
    request: &UpgradeRequest,
    boot: String,
    slot: String,
    progress: UpgradeProgress,
) -> UpgradeStatus {
    UpgradeStatus { id: request.id.clone(), boot, slot, progress }
}

/// Runs `kube-config upgrade` and then reboots.
async fn install_upgrade(request: &UpgradeRequest) -> Result<()> {
    let program = std::env::current_exe().context("cannot find the agent's program")?;
    let mut command = Command::new(program);
    command.args(["kube-config", "upgrade", "--no-reboot", "--die-with-parent"]);
    if request.allow_older {
        command.arg("--allow-older");
    }
    // After `--` the address cannot be taken for an option.
    command.args(["--", &request.from]);
    // The command must also end when this node's services stop.
    command.kill_on_drop(true);
    let output = command.output().await.context("cannot run kube-config upgrade")?;
    if !output.status.success() {
        let error_output = String::from_utf8_lossy(&output.stderr);
        let last_characters: String = error_output
            .trim()
            .chars()
            .rev()
            .take(MAX_ERROR_CHARACTERS)
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
            .collect();
        bail!("{}", last_characters.trim_start_matches("error: "));
    }
    Ok(sys::run_blocking(upgrade::reboot_machine).await?)
}
