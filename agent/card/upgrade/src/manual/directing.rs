//! Runs the director for a manual upgrade, in the agent of the node on which the user has typed the command.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use api_client::node::ready_node_addresses;
use api_client::watch::ListWatch;
use api_client::{ApiClient, ApiError, ResourceApi};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use sys::format_error_chain;
use tokio::time::sleep;
use update_bundle::TrustedKeys;

use super::bundle_server::BundleServer;
use super::outcome::ClusterUpgradeOutcome;
use super::record::{ManualUpgrade, ManualUpgradeResult};
use super::request::ensure_no_other_upgrade;
use crate::annotations::UPGRADE_STOP_ANNOTATION;
use crate::cluster_upgrade::{ClusterUpgradeError, list_nodes, patch_node};
use crate::releases::fetch_head;
use crate::source::is_web_address;
use crate::window::decisions::{UpdateEnd, find_risks};
use crate::window::director::{HostError, MAX_TIME_BETWEEN_NODES, UpdateDirector, UpdateHost, UpdateMode};
use crate::window::record::{RunningUpdate, UpdateWindowError};

const STEP_INTERVAL: Duration = Duration::from_secs(3);
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Directs each upgrade that is stored in the host's Node. `node_client` only has to watch that Node.
pub async fn direct_manual_upgrades(host: &impl UpdateHost, node_client: ApiClient) {
    loop {
        wait_for_request(host.node_name(), node_client.clone()).await;
        let mut task = ManualUpgradeTask::new(host);
        while let Err(error) = task.run().await {
            tracing::warn!(error = format_error_chain(&*error), "cannot continue cluster upgrade yet");
            sleep(STEP_INTERVAL).await;
        }
    }
}

async fn wait_for_request(node_name: &str, client: ApiClient) {
    let nodes = ListWatch::new(ResourceApi::<Node>::all(client))
        .with_field_selector(&format!("metadata.name={node_name}"));
    let mut changes = pin!(nodes.applied_objects());
    while changes.next().await.is_some_and(|node| unfinished_upgrade_of(&node).is_none()) {}
}

fn has_stop_request(node: &Node) -> bool {
    node.annotations().contains_key(UPGRADE_STOP_ANNOTATION)
}

fn unfinished_upgrade_of(node: &Node) -> Option<ManualUpgrade> {
    ManualUpgrade::of_node(node).filter(|upgrade| upgrade.result.is_none())
}

pub(crate) struct ManualUpgradeTask<'a, H> {
    host: &'a H,
    director: UpdateDirector<'a, H>,
    /// Serves the bundle of the node in progress.
    server: Option<BundleServer>,
}

impl<'a, H: UpdateHost> ManualUpgradeTask<'a, H> {
    pub(crate) fn new(host: &'a H) -> Self {
        Self { host, director: UpdateDirector::new(host), server: None }
    }

    async fn run(&mut self) -> Result<(), HostError> {
        let client = self.host.create_client().await?;
        while Box::pin(self.run_step(&client)).await? {
            sleep(STEP_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether the upgrade needs a further step.
    pub(crate) async fn run_step(&mut self, client: &ApiClient) -> Result<bool, ClusterUpgradeError> {
        let nodes = list_nodes(client).await?;
        let own_node = nodes.iter().find(|node| node.name_any() == self.host.node_name());
        let Some(upgrade) = own_node.and_then(unfinished_upgrade_of) else { return Ok(false) };
        let is_cancelled = own_node.is_some_and(has_stop_request);
        let mut mode = ManualMode {
            host: self.host,
            client,
            server: &mut self.server,
            upgrade: upgrade.clone(),
            is_cancelled,
        };
        let step = async {
            if upgrade.needs_backup && !is_cancelled && self.host.now() <= upgrade.update.deadline {
                return Ok(mode.back_up().await?);
            }
            let mut update = upgrade.update.clone();
            let step = self.director.prepare_step(client, &mut mode, &mut update, &nodes).await?;
            let Some(step) = step else { return Ok(None) };
            self.director.advance(client, &mut mode, update, &nodes, step).await
        };
        // A backup or a drain can take long. The next step uncordons the node.
        let end = tokio::select! {
            end = step => end?,
            () = wait_for_stop_request(client, &upgrade), if !is_cancelled => None,
        };
        let Some(end) = end else { return Ok(true) };
        mode.upgrade.result = Some(describe_end(end, &upgrade, &nodes));
        mode.store().await.map_err(UpdateWindowError::from)?;
        Ok(false)
    }
}

/// Also returns if the upgrade was removed or replaced, because the step would write it back.
async fn wait_for_stop_request(client: &ApiClient, upgrade: &ManualUpgrade) {
    let nodes = ResourceApi::<Node>::all(client.clone());
    loop {
        sleep(STOP_CHECK_INTERVAL).await;
        if let Ok(node) = nodes.get(&upgrade.directing_node).await
            && (has_stop_request(&node)
                || ManualUpgrade::of_node(&node).is_none_or(|stored| stored.id != upgrade.id))
        {
            return;
        }
    }
}

fn describe_end(end: UpdateEnd, upgrade: &ManualUpgrade, nodes: &[Node]) -> ManualUpgradeResult {
    ManualUpgradeResult::Failed(match end {
        UpdateEnd::Installed(_) => {
            return ManualUpgradeResult::Done(ClusterUpgradeOutcome::new(nodes, &upgrade.known_nodes, None));
        }
        UpdateEnd::Cancelled => return ManualUpgradeResult::Interrupted,
        UpdateEnd::HeldBack(cause) => {
            format!("the upgrade has stopped. {cause} Run the command again to continue")
        }
        UpdateEnd::BackupFailed { error } => {
            format!(
                "no node was changed, because the backup failed: {error}. To upgrade without this backup, add --yes; \
                 new problems then do not stop the upgrade either"
            )
        }
        UpdateEnd::LookupFailed { error } | UpdateEnd::NodeFailed { error, .. } => {
            format!("{error}. The nodes after it were not touched")
        }
    })
}

struct ManualMode<'a, H> {
    host: &'a H,
    client: &'a ApiClient,
    server: &'a mut Option<BundleServer>,
    upgrade: ManualUpgrade,
    is_cancelled: bool,
}

impl<H: UpdateHost> ManualMode<'_, H> {
    async fn store(&self) -> Result<(), ApiError> {
        patch_node(self.client, &self.upgrade.directing_node, self.upgrade.to_patch()).await
    }

    async fn back_up(&mut self) -> Result<Option<UpdateEnd>, ApiError> {
        self.report("making a backup".to_owned()).await;
        let result = self.host.back_up().await.map_err(|error| format_error_chain(&*error));
        self.upgrade.update.backup = result.as_ref().ok().copied();
        let message = match result {
            Ok(backup) => backup.describe().to_owned(),
            Err(error) if self.upgrade.accepts_new_risks => match self.host.back_up_state().await {
                Ok(()) => format!(
                    "warning: only the cluster's state was copied, because the backup failed: {error}"
                ),
                Err(_) => format!("warning: the upgrade goes on without a backup: {error}"),
            },
            Err(error) => return Ok(Some(UpdateEnd::BackupFailed { error })),
        };
        self.upgrade.add_message(message);
        self.upgrade.needs_backup = false;
        self.upgrade.update.deadline = self.host.now() + MAX_TIME_BETWEEN_NODES;
        self.store().await.map(|()| None)
    }

    /// The user has accepted the risks that existed at the start.
    async fn find_new_risks(&self, update: &RunningUpdate) -> Vec<String> {
        let mut list = self.host.list_problems().await;
        list.problems.retain(|problem| !update.earlier_problems.contains(&problem.id));
        if self.upgrade.had_incomplete_list {
            (list.is_complete, list.silent_nodes) = (true, Vec::new());
        }
        find_risks(&[], &list, Some(&update.earlier_problems), true)
    }
}

impl<H: UpdateHost> UpdateMode for ManualMode<'_, H> {
    /// The user waits for the command. Pods and nodes that only start slowly need less time.
    const MAX_DELAY: Duration = Duration::from_secs(10 * 60);

    fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }

    async fn find_risk(&mut self, update: &RunningUpdate, nodes: &[Node]) -> Option<String> {
        let risks = self.find_new_risks(update).await.join(" ");
        let risk =
            match ensure_no_other_upgrade(self.client, nodes, Some(self.upgrade.id), self.host.now()).await {
                Err(error) => format!("No node may reboot: {}.", format_error_chain(&error)),
                Ok(()) if risks.is_empty() => return None,
                Ok(()) if self.upgrade.accepts_new_risks => {
                    self.report(format!("warning: {risks}")).await;
                    return None;
                }
                Ok(()) => risks,
            };
        self.report(format!("waiting: {risk}")).await;
        Some(risk)
    }

    async fn offer_bundle(
        &mut self,
        location: &str,
        node: &str,
        nodes: &[Node],
    ) -> Result<String, HostError> {
        *self.server = None;
        if is_web_address(location) || node == self.host.node_name() {
            return Ok(location.to_owned());
        }
        // The path is from an annotation. A user who may change Nodes must not get other files of this node.
        let directory = self.upgrade.keys_directory.clone();
        let keys = sys::run_blocking(move || TrustedKeys::load_directory(&directory)).await;
        let keys = keys?;
        fetch_head(location, &keys).await?;
        let own_node = nodes.iter().find(|node| node.name_any() == self.host.node_name());
        let address = own_node.and_then(|node| ready_node_addresses(node).next()?.parse().ok());
        let server =
            BundleServer::start(Path::new(location), address.ok_or("this node reports no address")?).await;
        Ok(self.server.insert(server?).url().to_owned())
    }

    async fn save(&mut self, update: RunningUpdate) -> Result<(), UpdateWindowError> {
        self.upgrade.update = update;
        Ok(self.store().await?)
    }

    async fn report(&mut self, line: String) {
        if self.upgrade.last_message() != line {
            self.host.report_progress(&line);
            self.upgrade.add_message(line);
            if let Err(error) = self.store().await {
                tracing::debug!(%error, "cannot store progress of cluster upgrade");
            }
        }
    }
}
