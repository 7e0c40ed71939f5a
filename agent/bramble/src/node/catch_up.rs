//! Tells when the network of this node has applied everything that was written to the API: the routes to peers, the
//! service proxy, network policies, DNS and the ingress.

use std::time::Duration;

use agent_socket::{CatchUpReport, PartProgress};
use anyhow::{Context, Result};
use api_client::{ApiClient, ResourceApi, WatchProgress};
use k8s_openapi::api::core::v1::Service;
use kube_core::params::ListParams;
use tokio::time::{Instant, timeout_at};

use crate::networking::sites::ingress_supervisor::IngressSupervisor;

/// The progress of each part. A part reports to it by using a client from [`ApiClient::with_progress`].
#[derive(Clone)]
pub struct NodeProgress {
    client: ApiClient,
    pub peers: WatchProgress,
    pub proxy: WatchProgress,
    pub policies: WatchProgress,
    pub dns: WatchProgress,
    /// The watches that decide whether the node needs the ingress process. That process has watches of its own.
    pub ingress_demand: WatchProgress,
    /// The packet rules that keep the ingress and pods apart.
    pub ingress_rules: WatchProgress,
    pub ingress: IngressSupervisor,
}

impl NodeProgress {
    pub fn new(client: ApiClient, ingress: IngressSupervisor) -> Self {
        let [peers, proxy, policies, dns, ingress_demand, ingress_rules]: [WatchProgress; 6] =
            Default::default();
        Self { client, peers, proxy, policies, dns, ingress_demand, ingress_rules, ingress }
    }

    /// Waits until all parts have applied the cluster's current revision, or until `timeout`.
    pub async fn catch_up(&self, timeout: Duration) -> Result<CatchUpReport> {
        let deadline = Instant::now() + timeout;
        let revision = read_current_revision(&self.client, deadline).await?;
        let wait = |progress| wait_for_part(progress, revision, deadline);
        let policies_and_ingress = async {
            // The packet rules of policies and of the ingress contain the ports of the ingress.
            let demand = wait(&self.ingress_demand).await;
            self.ingress.publish_ports();
            tokio::join!(wait(&self.policies), self.wait_for_ingress(demand, revision, deadline))
        };
        let (peers, proxy, dns, (policies, ingress)) =
            tokio::join!(wait(&self.peers), wait(&self.proxy), wait(&self.dns), policies_and_ingress);
        Ok(new_report(
            revision,
            [("peers", peers), ("proxy", proxy), ("policies", policies), ("dns", dns), ("ingress", ingress)],
        ))
    }

    /// Like `catch_up`, but waits only for the parts that a pod needs to use services. Each pod waits for its own policies,
    /// and none needs the ingress.
    pub async fn catch_up_services(&self, timeout: Duration) -> Result<CatchUpReport> {
        let revision = read_current_revision(&self.client, Instant::now() + timeout).await?;
        // The timeout starts again, so that waiting for a leader does not shorten the time that the parts have.
        let deadline = Instant::now() + timeout;
        let wait = |progress| wait_for_part(progress, revision, deadline);
        let (peers, proxy, dns) = tokio::join!(wait(&self.peers), wait(&self.proxy), wait(&self.dns));
        Ok(new_report(revision, [("peers", peers), ("proxy", proxy), ("dns", dns)]))
    }

    async fn wait_for_ingress(&self, demand: PartProgress, revision: u64, deadline: Instant) -> PartProgress {
        let PartProgress::Applied(demand_revision) = demand else { return demand };
        match timeout_at(deadline, self.ingress.wait_until_applied(revision)).await {
            Ok(applied) => match wait_for_part(&self.ingress_rules, revision, deadline).await {
                PartProgress::Applied(rules) => {
                    PartProgress::Applied(rules.min(applied.unwrap_or(demand_revision)))
                }
                PartProgress::Behind(reason) => {
                    PartProgress::Behind(format!("the packet rules are outdated: {reason}"))
                }
            },
            Err(_) => {
                PartProgress::Behind(format!("the ingress process has not applied revision {revision}"))
            }
        }
    }
}

/// Every list has the revision of the whole store, and each node may list Services.
async fn read_current_revision(client: &ApiClient, deadline: Instant) -> Result<u64> {
    let (api, params) = (ResourceApi::<Service>::all(client.clone()), ListParams::default().limit(1));
    let services = timeout_at(deadline, api.list(&params)).await.context("the API does not answer")?;
    let revision = services.context("cannot read the cluster's revision")?.metadata.resource_version;
    revision.unwrap_or_default().parse().context("the cluster's revision is not a number")
}

async fn wait_for_part(progress: &WatchProgress, revision: u64, deadline: Instant) -> PartProgress {
    if let Ok(applied) = timeout_at(deadline, progress.wait_until_applied(revision)).await {
        return PartProgress::Applied(applied);
    }
    let watches = progress.watches_behind(revision);
    PartProgress::Behind(if watches.is_empty() {
        format!("it has not applied revision {revision}")
    } else {
        format!("it has not received {} up to revision {revision}", watches.join(", "))
    })
}

fn new_report<const PARTS: usize>(revision: u64, parts: [(&str, PartProgress); PARTS]) -> CatchUpReport {
    CatchUpReport { revision, parts: parts.map(|(name, progress)| (name.to_owned(), progress)).into() }
}
