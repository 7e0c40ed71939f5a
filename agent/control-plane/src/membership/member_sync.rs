//! Keeps what this node knows about the members of the cluster up to date, and what the cluster knows about this node.

use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use cluster::node_files::NodeFiles;
use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use store::Store;
use tokio::sync::watch;

use crate::health::membership_loss::{MembershipLoss, MembershipStatus};
use crate::membership::api::{self, MemberUpdate};
use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};
use crate::peers::raft_status;
use crate::recovery::incarnation;
use crate::state::system_clock;

/// Pause between two checks whether this node is still a member. `kube-config info` shows the result.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Saves the member list in `node.json`, so that the node finds its cluster after a reboot.
pub async fn save_member_list(files: NodeFiles, roster: MemberRoster) {
    let mut members = roster.subscribe();
    loop {
        let current_members = members.borrow_and_update().clone();
        // Messages of the store name the members by these ids.
        let raft_ids: Vec<String> =
            current_members.iter().map(|m| format!("{}={:x}", m.name, m.id)).collect();
        tracing::debug!(raft_ids = %raft_ids.join(","), "updated member list");
        let (files, incarnation) = (files.clone(), roster.incarnation());
        let save_members = move || {
            files.update_state(|state| {
                // A newer incarnation has other members.
                if state.incarnation == incarnation {
                    state.members = current_members.to_vec();
                }
            })
        };
        if let Err(error) = sys::run_blocking(save_members).await {
            tracing::warn!(error = format_args!("{error:#}"), "cannot save member list");
        }
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// Fetches the member list from the leader whenever a Node object changes, unless the local replica is up to
/// date.
pub async fn refresh_member_list(
    client: NodeClient,
    roster: MemberRoster,
    store: Store,
    mut node_changes: watch::Receiver<()>,
) {
    let mut retry_delay = sys::Backoff::new(Duration::from_secs(1), MEMBERSHIP_CHECK_INTERVAL);
    while node_changes.changed().await.is_ok() {
        if raft_status::is_replica_current(&store.status().borrow()) {
            continue;
        }
        match fetch_member_list(&client).await {
            Ok(members) => {
                roster.update(members);
                retry_delay.reset();
            }
            // With an old list, this node would refuse a new member and accept a revoked one.
            Err(error) => {
                tracing::debug!(error = format_args!("{error:#}"), "cannot fetch member list");
                let _ = tokio::time::timeout(retry_delay.next_delay(), node_changes.changed()).await;
                node_changes.mark_changed();
            }
        }
    }
}

/// Checks regularly whether this node is still a member. The first response also sets the system clock,
/// because the clock of a node that was off for long is slow, and this node may lead later.
pub async fn check_membership(
    client: NodeClient,
    store: Store,
    roster: MemberRoster,
    membership: MembershipStatus,
) {
    let mut status = store.status();
    let (mut is_clock_unset, mut was_rejected) = (true, false);
    loop {
        if status.wait_for(|s| !s.leading).await.is_err() {
            return;
        }
        let response = match request_member_list(&client).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(error = format_args!("{error:#}"), "cannot check membership yet");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };
        let date = response.headers().get(header::DATE).and_then(|date| date.to_str().ok());
        if let Some(time) =
            date.and_then(|date| jiff::fmt::rfc2822::parse(date).ok()).filter(|_| is_clock_unset)
        {
            system_clock::set_clock_if_behind(time.timestamp().as_second());
            is_clock_unset = false;
        }
        let is_rejected = response.status() == StatusCode::FORBIDDEN;
        // A single rejection may be this node's own response while it loses leadership.
        if is_rejected && !std::mem::replace(&mut was_rejected, is_rejected) {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        }
        was_rejected = is_rejected;
        let is_restored =
            incarnation::incarnation_of_response(&response).is_ok_and(|i| i > roster.incarnation());
        let loss = if is_restored { MembershipLoss::NotInBackup } else { MembershipLoss::Removed };
        membership.record(is_rejected.then_some(loss));
        // `refresh_member_list` does nothing while the pod network fails, but a revoked node still has to be refused.
        if !is_restored
            && let Ok(members) = read_member_list(response).await
            && !raft_status::is_replica_current(&status.borrow())
        {
            roster.update(members);
        }
        tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
    }
}

/// Updates this node's member record in the cluster when it is outdated.
#[derive(Clone)]
pub struct MemberUpdateReporter {
    pub client: NodeClient,
    pub store: Store,
    pub roster: MemberRoster,
    pub member: ClusterMember,
}

impl MemberUpdateReporter {
    pub async fn keep_record_updated(self, update: MemberUpdate) {
        let mut members = self.roster.subscribe();
        loop {
            let own_member = &self.member;
            let record = members
                .borrow_and_update()
                .iter()
                .find(|m| m.name == own_member.name && m.key == own_member.key)
                .cloned();
            let mut retry_delay = None;
            if record.is_some_and(|record| !update.matches_record(&record)) {
                match self.send_update(&update).await {
                    Ok(()) => {
                        tracing::debug!(?update, "updated own member record");
                        self.refresh_roster().await;
                    }
                    Err(error) => {
                        let error = format_args!("{error:#}");
                        tracing::debug!(?update, error, "cannot update own member record yet");
                    }
                }
                // The record is checked again after a second: the leader may have lost its leadership before
                // it stored the update.
                retry_delay = Some(tokio::time::sleep(Duration::from_secs(1)));
            }
            tokio::select! {
                changed = members.changed() => if changed.is_err() { return },
                () = async { match retry_delay { Some(pause) => pause.await, None => std::future::pending().await } } => {}
            }
        }
    }

    /// Fetches the updated record, which a node without a current replica would not see otherwise.
    async fn refresh_roster(&self) {
        if !raft_status::is_replica_current(&self.store.status().borrow())
            && let Ok(members) = fetch_member_list(&self.client).await
        {
            self.roster.update(members);
        }
    }

    async fn send_update(&self, update: &MemberUpdate) -> Result<()> {
        if self.store.status().borrow().leading {
            return api::store_member_update(&self.store, &self.member.name, &self.member.key, update).await;
        }
        let response =
            self.client.send_request(update.to_request()?).await.map_err(|e| anyhow::anyhow!(e))?;
        anyhow::ensure!(response.status().is_success(), "{}", response.status());
        Ok(())
    }
}

async fn request_member_list(client: &NodeClient) -> Result<Response<Body>> {
    let request = Request::get(format!("{MEMBERSHIP_API_PREFIX}members")).body(Body::empty())?;
    client.send_request(request).await.map_err(|e| anyhow::anyhow!(e))
}

async fn fetch_member_list(client: &NodeClient) -> Result<Vec<ClusterMember>> {
    read_member_list(request_member_list(client).await?).await
}

async fn read_member_list(response: Response<Body>) -> Result<Vec<ClusterMember>> {
    anyhow::ensure!(response.status().is_success(), "{}", response.status());
    Ok(serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?)
}
