//! Creates a cluster: its CA, the key and the record of its first member, and the first records of its store.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use cluster::join::{ClusterNetworks, JoinToken};
use cluster::member_roster::{CA_KEY, CLUSTER_SETTINGS_KEY, MEMBER_KEY_PREFIX};
use cluster::members::{ClusterMember, new_raft_id};
use cluster::node_files::{FixedAddress, NodeFiles, NodeMembershipState};
use cluster::pki::{self, CertificateAndKey, CertificateAuthority};
use store::{Kv, KvWrite, Precondition, Store, Txn};
use tokio::time::timeout;

use crate::keys::cluster_keys::ClusterKeys;
use crate::membership::node_name::validate_node_name;
use crate::state::join_tokens;

/// Longest wait for the first election in a new cluster.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of a cluster that does not exist yet, and of its first member.
pub struct NewClusterConfig {
    pub node_name: String,
    pub addresses: Vec<IpAddr>,
    pub api_port: u16,
    pub fixed_address: Option<FixedAddress>,
    pub settings: ClusterNetworks,
    /// The secret that was baked into the card images, if there is one.
    pub baked_join_token: Option<JoinToken>,
}

/// The secrets of a new cluster. The first transaction writes them to the store.
pub struct ClusterBootstrap {
    certificate_authority: CertificateAuthority,
    baked_join_token: Option<JoinToken>,
}

/// Creates the CA, and saves the key and the certificate of the first member. The caller saves the returned state after
/// the control plane has started, because that file makes the node a member.
pub fn prepare_new_cluster(
    config: NewClusterConfig,
    files: &NodeFiles,
) -> Result<(NodeMembershipState, ClusterBootstrap)> {
    validate_node_name(&config.node_name)?;
    let cluster_id = format!("{:08x}", rand::random::<u32>());
    let authority = CertificateAuthority::create(&cluster_id)?;
    let key = pki::generate_private_key()?;
    let (certificate, fingerprint) =
        authority.sign_node_certificate(&pki::create_signing_request(&key)?, &config.node_name)?;
    files.save_pki(&CertificateAndKey { certificate, key }, &authority.certificate_and_key().certificate)?;
    let member = ClusterMember {
        name: config.node_name,
        id: new_raft_id(),
        addresses: config.addresses,
        port: config.api_port,
        vote: true,
        key: fingerprint,
        format: store::LOG_FORMAT_VERSION,
    };
    let state = NodeMembershipState {
        cluster_id,
        members: vec![member.clone()],
        member,
        settings: config.settings,
        pod_cidr: None,
        ipv6_pod_cidr: None,
        first: true,
        incarnation: 0,
        is_only_voter: Some(true),
        has_checked_member_versions: true,
        fixed_address: config.fixed_address,
    };
    Ok((
        state,
        ClusterBootstrap { certificate_authority: authority, baked_join_token: config.baked_join_token },
    ))
}

/// Elects the only member of a new cluster and writes the first records to the store.
pub(crate) async fn bootstrap_store(
    store: &Store,
    keys: &ClusterKeys,
    state: &NodeMembershipState,
    bootstrap: &ClusterBootstrap,
) -> Result<()> {
    store.bootstrap().await.context("cannot create the cluster's state")?;
    let mut status = store.status();
    timeout(FIRST_ELECTION_TIMEOUT, status.wait_for(|s| s.leading))
        .await
        .context("the first election took too long")??;
    // The secrets are encrypted from the first transaction on.
    let storage_keys = keys.storage_keys.clone();
    let storage_key = sys::run_blocking(move || storage_keys.add_random()).await?;
    keys.kv.activate_key(&storage_key).await.context("cannot write the first record of the cluster")?;
    let json = |value: serde_json::Result<Vec<u8>>| value.map(Bytes::from);
    let write = |key: String, value| KvWrite { key, precondition: Precondition::Absent, value: Some(value) };
    let mut writes = vec![
        write(
            CA_KEY.to_owned(),
            json(serde_json::to_vec(bootstrap.certificate_authority.certificate_and_key()))?,
        ),
        write(
            CLUSTER_SETTINGS_KEY.to_owned(),
            json(serde_json::to_vec(&(&state.cluster_id, &state.settings)))?,
        ),
        write(format!("{MEMBER_KEY_PREFIX}{}", state.member.name), json(serde_json::to_vec(&state.member))?),
    ];
    if let Some(token) = &bootstrap.baked_join_token {
        writes.push(join_tokens::join_token_write(token, None)?);
    }
    keys.kv.commit(Txn { writes }).await.context("cannot write the first records of the cluster")?;
    Ok(())
}
