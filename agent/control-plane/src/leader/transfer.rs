//! Transfers leadership to another member without failing a request.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use store::Store;
use tcp_connections::ConnectionLimiter;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::peers::raft_status::choose_next_leader;

/// Longest wait until another member leads after a leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for running requests before a leadership transfer or shutdown.
pub(crate) const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets a task give up this member's leadership.
#[derive(Clone)]
pub struct LeadershipTransfer {
    pub(crate) store: Store,
    pub(crate) connection_limiter: ConnectionLimiter,
    pub(crate) accepts_requests: Arc<watch::Sender<bool>>,
}

impl LeadershipTransfer {
    /// Transfers leadership to another member if this one leads. No request fails: running requests finish
    /// first, and new ones wait for the next leader. Returns an error if no other member takes over.
    pub async fn run(&self) -> Result<()> {
        let status = self.store.status().borrow().clone();
        let Some(next_leader) = choose_next_leader(&status) else { return Ok(()) };
        if !status.leading {
            return Ok(());
        }
        self.accepts_requests.send_replace(false);
        self.connection_limiter.wait_for_responses(REQUEST_DRAIN_TIMEOUT).await;
        self.store.transfer_leader(next_leader).await;
        let mut status_changes = self.store.status();
        let leader_change =
            status_changes.wait_for(|s| !s.leading && s.leader.is_some_and(|leader| leader != s.id));
        let is_transferred =
            timeout(LEADERSHIP_TRANSFER_TIMEOUT, leader_change).await.is_ok_and(|status| status.is_ok());
        if !is_transferred {
            self.accepts_requests.send_replace(self.store.status().borrow().leading);
            bail!("no other node took over leadership");
        }
        tracing::debug!("transferred leadership");
        Ok(())
    }
}
