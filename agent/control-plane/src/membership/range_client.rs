//! Asks the leader for the address ranges of the cluster, or for their change.

use std::net::IpAddr;
use std::time::Duration;

use agent_socket::RangeChange;
use anyhow::{Context, Result, ensure};
use axum::body::Body;
use cluster::join::ClusterNetworks;
use cluster::member_roster::{CLUSTER_SETTINGS_KEY, MemberRoster};
use http::Request;
use http_body_util::BodyExt;
use store::{Kv, Store};
use tokio::time::{sleep, timeout};

use crate::leader::renumbering::{read_stored_settings, store_wanted_ranges};
use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};
use crate::peers::raft_status::is_replica_current;

/// How often a node without a current replica asks for the ranges.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct RangeClient {
    pub client: NodeClient,
    pub store: Store,
    pub roster: MemberRoster,
}

impl RangeClient {
    /// Starts the change, and returns the settings that the cluster will have.
    pub async fn request_change(&self, mut change: RangeChange) -> Result<ClusterNetworks> {
        for address in self.roster.get().iter().flat_map(|member| &member.addresses) {
            if let IpAddr::V4(address) = address {
                change.networks.push((*address).into());
            }
        }
        if self.is_leading() {
            return store_wanted_ranges(&self.store, &change).await;
        }
        self.send(
            Request::post(format!("{MEMBERSHIP_API_PREFIX}ranges"))
                .body(serde_json::to_vec(&change)?.into())?,
        )
        .await
    }

    /// Returns the cluster's settings as soon as their IPv4 ranges differ from the ranges in `own`.
    pub async fn wait_for_other_ranges(&self, own: &ClusterNetworks) -> ClusterNetworks {
        let mut backoff = sys::Backoff::new(RETRY_DELAY, CHECK_INTERVAL);
        loop {
            let watch = self.store.watch(CLUSTER_SETTINGS_KEY, self.store.revision());
            match (self.read_settings(own).await, watch) {
                (Ok(settings), _) if !settings.has_ranges_of(own) => return settings,
                (Ok(_), Ok(mut watch)) => {
                    backoff.reset();
                    if matches!(timeout(CHECK_INTERVAL, watch.next()).await, Ok(None)) {
                        sleep(RETRY_DELAY).await;
                    }
                }
                _ => backoff.wait().await,
            }
        }
    }

    /// Only the leader can confirm a difference, because a replica that is behind has earlier ranges.
    async fn read_settings(&self, own: &ClusterNetworks) -> Result<ClusterNetworks> {
        let (is_leading, is_current) = (self.is_leading(), is_replica_current(&self.store.status().borrow()));
        let stored = read_stored_settings(&self.store);
        if is_leading || (is_current && stored.as_ref().is_ok_and(|stored| stored.has_ranges_of(own))) {
            return stored;
        }
        self.send(Request::get(format!("{MEMBERSHIP_API_PREFIX}ranges")).body(Body::empty())?).await
    }

    fn is_leading(&self) -> bool {
        self.store.status().borrow().leading
    }

    async fn send(&self, request: Request<Body>) -> Result<ClusterNetworks> {
        let exchange = async {
            let response = self.client.send_request(request).await.map_err(|error| anyhow::anyhow!(error))?;
            anyhow::Ok((response.status(), response.into_body().collect().await?.to_bytes()))
        };
        let result = timeout(REQUEST_TIMEOUT, exchange).await.context("timed out").flatten();
        let (status, body) = result.context("the leader does not answer: see kube-config info")?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }
}
