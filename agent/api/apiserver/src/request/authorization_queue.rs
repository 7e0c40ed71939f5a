//! Lets only a few requests of nodes search the stored pods and Ingresses at a time.
//!
//! After a change of leader, all nodes restart their watches of ConfigMaps and Secrets, and the authorization of each watch
//! needs such a search. Thousands of them in the runtime's own queue would delay heartbeats and all other tasks by seconds.
//! The leader would then count as blocked and transfer its leadership, and the same would happen to the next leader.

use std::sync::Arc;

use tokio::sync::watch;

use super::ResourceTarget;
use super::fair_pool::{FairPool, PoolPermit};
use super::memory_budget::{MAX_QUEUE_TIME, MAX_WAITING_REQUESTS, NODE_WATCH_FACTOR};
use crate::authorization::User;
use crate::status::{Result, Status};

/// One node gets half of the searches, which is one for each core of a Pi.
const CONCURRENT_SEARCHES: usize = 8;
/// The resources that a node may use only if one of its pods or an Ingress refers to them.
const REFERENCED_RESOURCES: [&str; 4] =
    ["configmaps", "persistentvolumeclaims", "secrets", "serviceaccounts"];

pub(crate) struct NodeAuthorizationQueue {
    searches: Arc<FairPool>,
    refusals: watch::Sender<String>,
}

impl NodeAuthorizationQueue {
    pub fn new(refusals: watch::Sender<String>) -> Self {
        Self {
            searches: FairPool::new(CONCURRENT_SEARCHES, NODE_WATCH_FACTOR * MAX_WAITING_REQUESTS),
            refusals,
        }
    }

    /// Waits until a request may be authorized. Drop the permit after the authorization.
    pub async fn wait_for_turn(&self, user: &User, target: &ResourceTarget) -> Result<Option<PoolPermit>> {
        if user.node_name().is_none() || !REFERENCED_RESOURCES.contains(&&*target.kind.plural) {
            return Ok(None);
        }
        let client: Arc<str> = user.name.as_str().into();
        let Some(permit) = self.searches.acquire(&client, 1, MAX_QUEUE_TIME).await else {
            self.refusals
                .send_replace(format!("{client} has too many requests that wait for their authorization"));
            return Err(Status::too_many_requests(
                "the server cannot authorize further requests of nodes now",
            ));
        };
        // An authorization never waits. Without this, each would return its permit before the next task asks for one.
        tokio::task::yield_now().await;
        Ok(Some(permit))
    }
}
