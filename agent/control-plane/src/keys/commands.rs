//! The commands of `kube-config` that replace keys or revoke a node. The leader executes them for
//! administrators.

use std::time::Duration;

use agent_socket::KeyCommand;
use anyhow::{Context, Result, ensure};
use apiserver::ApiServer;
use axum::body::Body;
use cluster::member_roster::{JOIN_TOKEN_KEY_PREFIX, MEMBER_KEY_PREFIX};
use cluster::members::ClusterMember;
use http::{Request, StatusCode};
use store::{Kv, KvWrite, Precondition, StoreStatus, Txn};
use sys::unix_now;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::keys::ca_rotation::ClusterCas;
use crate::keys::cluster_keys::ClusterKeys;
use crate::peers::node_client::system_user;

/// Longest wait until a majority of the voters has answered. They do several times each second.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait until the member list no longer contains a deleted member.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Executes a command on the leader. Returns lines for the user.
pub async fn execute(
    keys: &ClusterKeys,
    api: &ApiServer,
    status: watch::Receiver<StoreStatus>,
    command: KeyCommand,
) -> Result<Vec<String>> {
    let result = match command {
        KeyCommand::RotateKeys => {
            let keys = keys.clone();
            sys::run_blocking(move || keys.rotate_storage_keys()).await.map(|()| {
                lines_with_progress(
                    "Secrets are encrypted with a new key as soon as all nodes that may vote have it",
                )
            })
        }
        KeyCommand::RotateCa { finish } => rotate_ca(keys, finish).await,
        KeyCommand::RevokeNode { name, force } => revoke_node(keys, api, status, &name, force).await,
    };
    keys.sync_now.notify_one();
    result
}

async fn rotate_ca(keys: &ClusterKeys, finish: bool) -> Result<Vec<String>> {
    let cas = ClusterCas::load(&keys.kv)?;
    if finish {
        cas.finish_soon(&keys.kv, unix_now()).await?;
        return Ok(lines_with_progress(
            "The old CA becomes invalid as soon as all nodes that are on have new certificates",
        ));
    }
    cas.start_rotation(&keys.kv, unix_now()).await?;
    Ok(lines_with_progress(
        "All nodes get certificates from a new CA. The old CA stays valid for seven days: until then, write new kubeconfigs for other machines with kube-config kubeconfig --print",
    ))
}

fn lines_with_progress(text: &str) -> Vec<String> {
    vec![text.to_owned(), "kube-config info shows the progress".to_owned()]
}

/// Removes a stolen node. One transaction ends its membership and starts the replacement of the keys that it had,
/// which any leader continues. These keys work until the old CA is dropped. With `force`, the node may have
/// been removed before.
async fn revoke_node(
    keys: &ClusterKeys,
    api: &ApiServer,
    status: watch::Receiver<StoreStatus>,
    name: &str,
    force: bool,
) -> Result<Vec<String>> {
    let member = keys.roster.find_by_name(name);
    ensure!(
        member.is_some() || force,
        "{name} is not a member of this cluster. If it was one and is stolen, add --force to replace the keys that it had"
    );
    if let Some(member) = &member {
        ensure_not_needed(member, status).await?;
    }
    let had_keys = member.as_ref().is_none_or(|member| member.vote);
    let mut writes = delete_member_and_tokens(keys, member.as_ref());
    writes.push(apiserver::revoked_node_write(name));
    if had_keys {
        let writes = writes.into_iter().chain([keys.mark_keys_stolen(member.as_ref())?]).collect();
        let cas = ClusterCas::load(&keys.kv)?;
        cas.start_rotation_after_theft(&keys.kv, unix_now(), writes).await?;
        keys.add_missing_storage_key().await?;
    } else {
        keys.kv
            .commit(Txn { writes })
            .await
            .with_context(|| format!("cannot remove {name} from the members"))?;
    }
    if let Some(member) = &member {
        let mut members = keys.roster.subscribe();
        let is_gone =
            |members: &std::sync::Arc<Vec<ClusterMember>>| members.iter().all(|m| m.key != member.key);
        let _ = timeout(ROSTER_TIMEOUT, members.wait_for(is_gone)).await;
        keys.roster.close_connections_of(&member.key);
    }
    tracing::info!(node = %name, "revoked node");
    let mut lines = vec![
        format!("{name} is no longer a member, and its certificate is refused"),
        "All join tokens are invalid, also the cluster_secret on cards: add nodes with kube-config token"
            .to_owned(),
    ];
    if had_keys {
        lines.push(format!(
            "{name} could vote, so it had the cluster's keys. The CA and the keys of Secrets and service accounts are being replaced: kube-config info shows the progress"
        ));
        lines.push(format!(
            "Until the old CA is dropped, the keys of {name} still give administrator access. If other nodes stay off, run kube-config rotate-ca --finish"
        ));
        lines.push(
            "Then write new kubeconfigs (kube-config kubeconfig --print), check nodes, role bindings and workloads for changes, and change the passwords in your Secrets"
                .to_owned(),
        );
    }
    // This comes last, because the node's own certificate is refused without it. It only replaces the pods.
    delete_node_object(api, name)
        .await
        .with_context(|| format!("the Node object of {name} remains, run kubectl delete node {name}"))?;
    Ok(lines)
}

/// Returns an error if the cluster could not continue without a member.
async fn ensure_not_needed(member: &ClusterMember, mut status: watch::Receiver<StoreStatus>) -> Result<()> {
    let name = &member.name;
    ensure!(
        member.id != status.borrow().id,
        "{name} leads the cluster: switch it off or disconnect it, and repeat the command when kube-config info names another leader"
    );
    let has_majority = |status: &StoreStatus| has_majority_without(status, member.id);
    ensure!(
        timeout(MAJORITY_TIMEOUT, status.wait_for(has_majority)).await.is_ok_and(|result| result.is_ok()),
        "the cluster still needs the vote of {name}, because other voters are off: switch these on first"
    );
    Ok(())
}

/// Whether the voters other than this one can decide, before and during a change of the voters.
fn has_majority_without(status: &StoreStatus, raft_id: u64) -> bool {
    let is_active = |id: &u64| {
        *id != raft_id && (*id == status.id || status.progress.iter().any(|p| p.id == *id && p.recent_active))
    };
    let has_majority = |voters: &Vec<u64>| {
        voters.is_empty() || voters.iter().filter(|id| is_active(id)).count() > voters.len() / 2
    };
    has_majority(&status.voters) && has_majority(&status.outgoing_voters)
}

/// The writes that delete a member's record and all join tokens.
fn delete_member_and_tokens(keys: &ClusterKeys, member: Option<&ClusterMember>) -> Vec<KvWrite> {
    let tokens = keys.kv.list(JOIN_TOKEN_KEY_PREFIX, None, 0).records;
    let deleted_keys = tokens.into_iter().map(|record| record.key.to_string());
    let deleted_keys = deleted_keys.chain(member.map(|member| format!("{MEMBER_KEY_PREFIX}{}", member.name)));
    deleted_keys.map(|key| KvWrite { key, precondition: Precondition::Any, value: None }).collect()
}

/// Deletes the Node object of a former member, so that its pods are replaced.
pub async fn delete_node_object(api: &ApiServer, name: &str) -> Result<()> {
    let mut request = Request::delete(format!("/api/v1/nodes/{name}")).body(Body::empty())?;
    request.extensions_mut().insert(system_user());
    let status = api.handle(request).await.status();
    ensure!(
        status.is_success() || status == StatusCode::NOT_FOUND,
        "cannot delete the Node object: HTTP {status}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use store::MemberProgress;

    use super::*;

    #[test]
    fn voter_is_only_revoked_if_the_others_can_decide() {
        let status = |voters: &[u64], active: &[u64]| StoreStatus {
            id: 1,
            voters: voters.to_vec(),
            progress: voters
                .iter()
                .map(|id| MemberProgress { id: *id, matched: 9, recent_active: active.contains(id) })
                .collect(),
            ..StoreStatus::default()
        };
        assert!(has_majority_without(&status(&[1], &[]), 2), "it has no vote");
        assert!(has_majority_without(&status(&[1, 2, 3], &[2]), 3));
        assert!(has_majority_without(&status(&[1, 2, 3], &[2, 3]), 3));
        assert!(!has_majority_without(&status(&[1, 2, 3], &[3]), 3));
        let changing = StoreStatus { outgoing_voters: vec![1, 4, 5], ..status(&[1, 2, 3], &[2]) };
        assert!(!has_majority_without(&changing, 3));
    }
}
