//! Upgrades this node when the director of an upgrade requests it with an annotation of the Node
//! object. The result goes into another annotation.
//!
//! [`decide_upgrade_action`] decides what to do. The upgrade itself runs the command `kube-config
//! upgrade`.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use api_client::watch::ListWatch;
use api_client::{ApiClient, ApiError, ResourceApi};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube_core::params::Patch;
use serde_json::json;
use sys::format_error_chain;
use tokio::process::Command;

use crate::annotations::{
    FALL_BACK_ANNOTATION, FALL_BACK_REASON, FallBackRequest, ROLLBACK_REASON, UPGRADE_REQUEST_ANNOTATION,
    UPGRADE_STATUS_ANNOTATION, UpgradeAction, UpgradeProgress, UpgradeRequest, UpgradeStatus, cordon_patch,
    decide_upgrade_action, parse_annotation,
};
use crate::host::{RebootError, reboot_machine};
use crate::node_card::{read_boot_status, runs_from_card};
use crate::rollback_report::RollbackReport;

/// Pause between two checks of an upgrade that has not finished.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How many characters of a failed upgrade's error output are reported, from its end.
const MAX_ERROR_CHARACTERS: usize = 400;

#[derive(Debug, thiserror::Error)]
enum InstallCommandError {
    #[error("cannot run kube-config upgrade")]
    Start(#[from] std::io::Error),
    /// The end of the command's error output.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Reboot(#[from] RebootError),
}

/// Upgrades the node on which it runs when the Node object requests it.
pub struct NodeUpgrader<F> {
    nodes: ResourceApi<Node>,
    node_name: String,
    /// The installation keeps the card busy for minutes. On the leader, it would delay every request.
    give_up_leadership: F,
    /// The id of the request that this agent has completed.
    completed_request_id: Option<String>,
    /// A result that could not be reported yet, for example because the network is down.
    unreported_status: Option<(UpgradeRequest, UpgradeStatus)>,
}

impl<F: Fn() -> T, T: Future<Output = ()>> NodeUpgrader<F> {
    pub fn new(client: ApiClient, node_name: String, give_up_leadership: F) -> Self {
        Self {
            nodes: ResourceApi::all(client),
            node_name,
            give_up_leadership,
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
                tracing::debug!(error = format_error_chain(&error), "cannot handle requested upgrade yet");
                true
            });
        }
    }

    /// Executes the next step of a requested upgrade. Returns whether this function has to be called again
    /// after a while.
    async fn handle_request(&mut self, node: &Node) -> Result<bool, ApiError> {
        if let Some((request, status)) = &self.unreported_status {
            self.report_status(request, status.clone()).await?;
            self.unreported_status = None;
        }
        let Some(mut request) = parse_annotation::<UpgradeRequest>(node, UPGRADE_REQUEST_ANNOTATION) else {
            return Ok(false);
        };
        let fall_back = parse_annotation::<FallBackRequest>(node, FALL_BACK_ANNOTATION)
            .filter(|fall_back| fall_back.id == request.id);
        if self.completed_request_id.as_ref() == Some(&request.id) && fall_back.is_none() {
            return Ok(false);
        }
        let status = parse_annotation::<UpgradeStatus>(node, UPGRADE_STATUS_ANNOTATION)
            .filter(|status| status.id == request.id);
        match status.as_ref().map(|status| &status.progress) {
            Some(UpgradeProgress::Failed(_)) if fall_back.is_none() => return Ok(false),
            // The node was uncordoned before. If it is cordoned now, another program or user did that.
            Some(UpgradeProgress::Done) => request.uncordon = false,
            _ => {}
        }
        let boot_state = match read_boot_status() {
            Ok(boot_status) => boot_status,
            Err(error) => {
                let card_error =
                    runs_from_card().then(|| UpgradeProgress::Failed(format_error_chain(&error)));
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
        let rollback_status =
            |reason| UpgradeStatus { rolled_back: true, ..status_with(UpgradeProgress::Failed(reason)) };
        match decide_upgrade_action(&request, status.as_ref(), &boot_state) {
            UpgradeAction::Nothing => {
                if let Some((FallBackRequest { reason, .. }, mut status)) = fall_back.zip(status) {
                    if status.progress == UpgradeProgress::Done {
                        tracing::warn!(reason, "returning to previous system");
                        status = match run_upgrade_command(&["--fall-back"]).await {
                            Ok(()) => rollback_status(format!("{ROLLBACK_REASON}. {reason}")),
                            Err(error) => status_with(UpgradeProgress::Failed(format_error_chain(&error))),
                        };
                        // The status precedes the reboot. Otherwise the leader could take the upgrade for a success.
                        self.report_status(&request, status.clone()).await?;
                    }
                    // An earlier call may have ended between the status and the reboot.
                    if status.rolled_back
                        && status.boot == boot_state.boot_id
                        && let Err(error) = sys::run_blocking(reboot_machine).await
                    {
                        tracing::error!(
                            error = format_error_chain(&error),
                            "cannot reboot into previous system"
                        );
                        return Ok(true);
                    }
                }
                self.completed_request_id = Some(request.id);
                Ok(false)
            }
            UpgradeAction::CheckAgain => Ok(true),
            UpgradeAction::Report(progress) => {
                self.report_status(&request, status_with(progress)).await.map(|()| false)
            }
            UpgradeAction::ReportRollback => {
                let report = sys::run_blocking(|| RollbackReport::read(Path::new("/"))).await;
                self.report_status(&request, rollback_status(format!("{ROLLBACK_REASON}: {report}")))
                    .await
                    .map(|()| false)
            }
            UpgradeAction::ReportFallBack => self
                .report_status(&request, rollback_status(FALL_BACK_REASON.to_owned()))
                .await
                .map(|()| false),
            UpgradeAction::Install => {
                self.report_status(&request, status_with(UpgradeProgress::Running)).await?;
                self.completed_request_id = Some(request.id.clone());
                tracing::info!(node = %self.node_name, "installing upgrade");
                (self.give_up_leadership)().await;
                if let Err(error) = install_upgrade(&request).await {
                    tracing::error!(error = format_error_chain(&error), "cannot install upgrade");
                    let failed_status = status_with(UpgradeProgress::Failed(format_error_chain(&error)));
                    self.unreported_status = Some((request, failed_status));
                }
                Ok(self.unreported_status.is_some())
            }
        }
    }

    /// Reports the progress. Once the upgrade has ended, this also uncordons the node if the request says so.
    async fn report_status(&self, request: &UpgradeRequest, status: UpgradeStatus) -> Result<(), ApiError> {
        let should_uncordon = request.uncordon && status.progress != UpgradeProgress::Running;
        let mut patch = if should_uncordon { cordon_patch(false) } else { json!({}) };
        patch["metadata"]["annotations"][UPGRADE_STATUS_ANNOTATION] = json!(status).to_string().into();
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
    UpgradeStatus { id: request.id.clone(), boot, slot, progress, rolled_back: false }
}

/// Runs `kube-config upgrade` and then reboots.
async fn install_upgrade(request: &UpgradeRequest) -> Result<(), InstallCommandError> {
    let mut arguments = Vec::from_iter(request.allow_older.then_some("--allow-older"));
    // After `--` the address cannot be taken for an option.
    arguments.extend(["--", &request.from]);
    run_upgrade_command(&arguments).await?;
    Ok(sys::run_blocking(reboot_machine).await?)
}

async fn run_upgrade_command(arguments: &[&str]) -> Result<(), InstallCommandError> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["kube-config", "upgrade", "--no-reboot", "--die-with-parent"]).args(arguments);
    // The command must also end when this node's services stop.
    command.kill_on_drop(true);
    let output = command.output().await?;
    if !output.status.success() {
        let error_output = String::from_utf8_lossy(&output.stderr);
        let text = error_output.trim();
        let start = text.char_indices().nth_back(MAX_ERROR_CHARACTERS - 1).map_or(0, |(offset, _)| offset);
        return Err(InstallCommandError::Failed(text[start..].trim_start_matches("error: ").to_owned()));
    }
    Ok(())
}
