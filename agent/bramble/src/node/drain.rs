//! Drains a node before it leaves its cluster: other nodes replace its pods, and the remaining ones stop
//! gracefully.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use agent_socket::{DisableNodeRequest, ProgressReporter};
use anyhow::{Context, Result, bail, ensure};
use api_client::ApiClient;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::{sleep, timeout};
use upgrade::drain::{self, CordonOutcome, DrainError};

/// How long pods may take to leave the node, unless the user sets `--drain-timeout`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The same with `disable-node --force`.
const FORCED_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Extra time to stop pods, beyond their grace periods: for hooks and unmounting.
const POD_STOP_MARGIN: Duration = Duration::from_secs(30);
const DEFAULT_TERMINATION_GRACE_SECONDS: i64 = 30;
/// Pause between two attempts to uncordon the node after the agent was interrupted.
const UNCORDON_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Identifies this agent process in the cordons that it sets.
static AGENT_PROCESS_ID: LazyLock<String> = LazyLock::new(|| format!("{:08x}", rand::random::<u32>()));

/// Uncordons the node if an earlier agent process cordoned it and ended before the node left the cluster.
pub async fn remove_abandoned_cordon(client: ApiClient, node: String) {
    loop {
        match drain::uncordon_node(&client, &node, |process| process != *AGENT_PROCESS_ID).await {
            Ok(was_cordoned) => {
                if was_cordoned {
                    tracing::info!(%node, "uncordoned node that did not leave its cluster");
                }
                return;
            }
            Err(error) => {
                let error = anyhow::Error::from(error);
                tracing::debug!(
                    error = format_args!("{error:#}"),
                    "cannot check yet whether the node has to be uncordoned"
                );
            }
        }
        sleep(UNCORDON_RETRY_DELAY).await;
    }
}

/// The drain of a node that is about to leave. It can be undone if the node stays in the cluster.
pub struct NodeDrain {
    /// Accesses the API as this node.
    client: ApiClient,
    kubelet: Arc<kubelet::Kubelet>,
    node_name: String,
    /// Whether the cluster has other nodes that can run the pods.
    has_other_nodes: bool,
    /// Whether this drain has cordoned the node, or may have.
    cordoned: bool,
}

impl NodeDrain {
    pub fn new(
        client: ApiClient,
        kubelet: Arc<kubelet::Kubelet>,
        node_name: String,
        has_other_nodes: bool,
    ) -> Self {
        Self { client, kubelet, node_name, has_other_nodes, cordoned: false }
    }

    /// Drains the node if there are others that can run its pods, then stops the remaining pods.
    pub async fn drain_and_stop_pods(
        &mut self,
        options: &DisableNodeRequest,
        progress: &ProgressReporter,
    ) -> Result<()> {
        if self.has_other_nodes {
            let result = tokio::select! {
                result = self.cordon_and_drain(options, progress) => result,
                () = progress.client_disconnected() => bail!("interrupted while the node was drained"),
            };
            let action = if options.skip_drain { "cordoned" } else { "drained" };
            match result {
                Ok(()) => {}
                Err(error)
                    if options.force || options.skip_drain && matches!(error, DrainError::Refused { .. }) =>
                {
                    progress.report(format!("The node was not {action}: {:#}", anyhow::Error::from(error)));
                }
                Err(error @ DrainError::TimedOut { .. }) => {
                    return Err(error).context(
                        "the node is not drained (disable-node --skip-drain stops these pods and goes on, \
                         --drain-timeout waits longer)",
                    );
                }
                Err(error @ DrainError::Refused { .. }) => {
                    return Err(error).context(
                        "the node cannot be drained (disable-node --skip-drain stops its pods and goes on)",
                    );
                }
                Err(error) => return Err(error).with_context(|| format!("the node cannot be {action}")),
            }
        }
        self.stop_remaining_pods(progress).await;
        // The deletion of the Node would detach CSI volumes that are still mounted.
        let volumes = Vec::from_iter(self.kubelet.mounted_csi_volumes());
        ensure!(
            options.force || volumes.is_empty(),
            "these CSI volumes are still mounted: {}. Check the pod of their driver on this node",
            volumes.join(", ")
        );
        Ok(())
    }

    /// Cordons the node, and drains it unless the user skips that. Without a cordon, the scheduler would
    /// place replacements of the stopped pods on this node.
    async fn cordon_and_drain(
        &mut self,
        options: &DisableNodeRequest,
        progress: &ProgressReporter,
    ) -> Result<(), DrainError> {
        let (client, name) = (&self.client, &self.node_name);
        // The user may interrupt this after the node was cordoned and before the response arrives.
        self.cordoned = true;
        let outcome = drain::cordon_node(client, name, &AGENT_PROCESS_ID).await;
        self.cordoned = matches!(outcome, Ok(CordonOutcome::Cordoned));
        let outcome = outcome?;
        if options.skip_drain || outcome == CordonOutcome::NotAMember {
            return Ok(());
        }
        let limit = options.drain_timeout.map(Duration::from_secs);
        let limit = limit.unwrap_or(if options.force { FORCED_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT });
        progress.report(format!("Draining {name}"));
        drain::drain_node(client, name, limit, |line| progress.report(line)).await
    }

    async fn stop_remaining_pods(&self, progress: &ProgressReporter) {
        let pods = self.kubelet.active_pods();
        if !pods.is_empty() {
            progress.report(format!("Stopping the remaining pods: {}", pods.len()));
        }
        let grace_period =
            |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
        let longest_grace_period = pods
            .iter()
            .map(|pod| grace_period(pod).unwrap_or(DEFAULT_TERMINATION_GRACE_SECONDS))
            .max()
            .unwrap_or(0);
        // The limit is doubled because pods of DaemonSets stop after the others.
        let limit = Duration::from_secs(longest_grace_period.unsigned_abs())
            .saturating_mul(2)
            .saturating_add(POD_STOP_MARGIN);
        if timeout(limit, self.kubelet.stop_pods()).await.is_err() {
            progress.report("Some pods did not stop in time");
        }
    }

    /// Uncordons the node and admits pods again, because the node stays in the cluster.
    pub async fn undo(&self) {
        self.kubelet.resume_pod_admission();
        let name = &self.node_name;
        if self.cordoned
            && let Err(error) =
                drain::uncordon_node(&self.client, name, |process| process == *AGENT_PROCESS_ID).await
        {
            let error = anyhow::Error::from(error);
            tracing::warn!(
                node = %name,
                error = format_args!("{error:#}"),
                "cannot uncordon node, trying again when the agent restarts"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documentation_has_the_drain_timeouts() {
        let rows = compatibility::configuration_docs::settings_in_section("`kube-config`");
        let row = rows.iter().find(|row| row.name.contains("--drain-timeout")).unwrap();
        assert_eq!(
            row.default,
            format!("{}, with `--force` {}", DRAIN_TIMEOUT.as_secs(), FORCED_DRAIN_TIMEOUT.as_secs())
        );
    }
}
