//! Restores packet-filter and routing rules that other programs remove or replace. `nftables.service` flushes all
//! nf_tables rules and loads a saved ruleset, which can have outdated copies of this crate's tables. systemd-networkd
//! deletes unknown routing rules when it starts.

use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::filtering::nft::NftFamily;
use crate::filtering::{masquerade, nft};
use crate::kernel::address_monitor::EVENT_BURST_DURATION;
use crate::routing::routing_rules;
use crate::{NetworkError, NodeNetwork, ipv6};

/// How often the rules are checked without a notification from the kernel.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Notifies when a routing rule of this crate was removed, and every minute in case the kernel's notification
/// was lost. The receiver must then call
/// [`ClusterIpNamespace::route_external_ports`](crate::ClusterIpNamespace::route_external_ports) again.
pub fn watch_rule_removals() -> Result<watch::Receiver<()>, NetworkError> {
    let (connection, _, mut events) = rtnetlink::new_multicast_connection(&[MulticastGroup::Ipv4Rule])
        .map_err(NetworkError::netlink_socket)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let sender = watch::Sender::new(());
    let receiver = sender.subscribe();
    tokio::spawn(async move {
        // The netlink connection ends together with this task.
        let _tasks = tasks;
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some((event, _)) if is_removal(&event) => {
                        tokio::time::sleep(EVENT_BURST_DURATION).await;
                        while let Ok(_event) = events.try_recv() {}
                    }
                    Some(_) => continue,
                    None => return,
                },
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = sender.closed() => return,
            }
            sender.send_replace(());
        }
    });
    Ok(receiver)
}

/// Whether a rule of this crate was removed. Added rules are ignored, including those that this crate
/// restores.
fn is_removal(event: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    match &event.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelRule(rule)) => routing_rules::is_own_rule(rule),
        NetlinkPayload::InnerMessage(_) => false,
        // The socket's buffer overflowed, so notifications were lost.
        _ => true,
    }
}

/// Restores the rules of this node whenever they are missing. It does not restore the rules for external
/// addresses, for which callers of [`watch_rule_removals`] are responsible.
pub(crate) async fn maintain_rules(network: Weak<NodeNetwork>, mut removals: watch::Receiver<()>) {
    let mut notifications = nft::RulesetNotifications::subscribe()
        .inspect_err(|error| tracing::debug!(%error, "cannot watch nf_tables rules"))
        .ok();
    loop {
        // Programs usually change several rules at once, so wait for their other changes.
        tokio::time::sleep(EVENT_BURST_DURATION).await;
        let Some(current_network) = network.upgrade() else { return };
        if let Err(error) = restore_missing_rules(&current_network).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot restore packet rules");
        }
        drop(current_network);
        tokio::select! {
            result = removals.changed() => if result.is_err() { return },
            result = nft::wait_for_ruleset_change(notifications.as_ref()) => if let Err(error) = result {
                tracing::debug!(%error, "cannot watch nf_tables rules any longer");
                notifications = None;
            },
        }
    }
}

async fn restore_missing_rules(network: &NodeNetwork) -> Result<(), NetworkError> {
    network.tunnel_guard.restore().await?;
    if !masquerade::is_masquerade_rule_installed(NftFamily::Ipv4).await? {
        masquerade::replace_masquerade_rule(network.config.pod_cidr, network.config.cluster_cidr).await?;
        tracing::info!("restored packet rules that another program changed");
    }
    if !ipv6::needs_ipv6_masquerade(&network.config) {
        masquerade::remove_ipv6_masquerade_rule().await?;
    } else if !masquerade::is_masquerade_rule_installed(NftFamily::Ipv6).await? {
        ipv6::masquerade_ipv6(&network.config).await?;
        tracing::info!("restored IPv6 packet rules that another program changed");
    }
    if let Some(rules) = &network.transparent_socket_rules {
        rules.restore(&network.handle).await?;
    }
    network.restore_dnat_rules().await?;
    network.ingress_rules.restore(&network.config).await
}
