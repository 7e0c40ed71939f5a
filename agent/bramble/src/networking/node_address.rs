//! Determines this node's own address and detects when it changes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use agent_socket::ProgressReporter;
use anyhow::{Context, Result};
use bramble_control_plane::state::node_files::NodeMembershipState;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::config::AgentConfig;

/// How long addresses must stay unchanged. Renewing a DHCP lease can remove an address and add it again.
const ADDRESS_SETTLE_TIME: Duration = Duration::from_secs(2);

/// How long to wait for the network. A user can log in on a Pi's console before DHCP has finished.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
const NETWORK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An address outside the local network, to look up the default route. It belongs to a range that nobody uses
/// (RFC 5737).
pub const ROUTE_PROBE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// The address at which other nodes reach this node: the configured one, or else the source address of the
/// default route.
pub fn own_address(configured_address: Option<IpAddr>) -> Result<IpAddr> {
    match configured_address {
        Some(address) => validate_own_address(address).map(|()| address),
        None => source_address_for(ROUTE_PROBE_ADDRESS)
            .context("cannot determine this node's address: set it with --address"),
    }
}

/// Waits until there is a route to `host` or this machine has the address `own_address`. Gives up after
/// [`NETWORK_TIMEOUT`].
pub async fn wait_for_network(host: IpAddr, own_address: Option<IpAddr>, progress: &ProgressReporter) {
    let deadline = Instant::now() + NETWORK_TIMEOUT;
    let is_network_up =
        || source_address_for(host).is_ok() || own_address.is_some_and(is_assigned_to_this_machine);
    if !is_network_up() {
        progress.report("Waiting for the network ...");
    }
    while !is_network_up() && Instant::now() < deadline {
        tokio::time::sleep(NETWORK_CHECK_INTERVAL).await;
    }
}

/// Returns an error if other nodes cannot reach this address or it does not belong to this machine.
pub fn validate_own_address(address: IpAddr) -> Result<()> {
    anyhow::ensure!(
        !address.is_loopback() && !address.is_unspecified() && !address.is_multicast(),
        "other nodes cannot reach the address {address}"
    );
    anyhow::ensure!(
        is_assigned_to_this_machine(address),
        "{address} is not an address of this machine (ip address shows them)"
    );
    Ok(())
}

fn is_assigned_to_this_machine(address: IpAddr) -> bool {
    match UdpSocket::bind((address, 0)) {
        Ok(_) => true,
        Err(error) => error.kind() != std::io::ErrorKind::AddrNotAvailable,
    }
}

/// The source address of packets to this host. Connecting a UDP socket looks up the route without sending
/// anything.
fn source_address_for(host: IpAddr) -> std::io::Result<IpAddr> {
    let bind_address: IpAddr = match host {
        IpAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((bind_address, 0))?;
    socket.connect(SocketAddr::new(host, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the node's new address if the previous one no longer belongs to this machine, or if a different
/// one is configured.
pub fn changed_address(config: &AgentConfig, state: &NodeMembershipState) -> Option<IpAddr> {
    let configured_address = config.address.filter(|a| is_assigned_to_this_machine(*a));
    let previous = state.member.addresses.first().copied()?;
    if configured_address.is_some_and(|address| address != previous) {
        return configured_address;
    }
    if is_assigned_to_this_machine(previous) {
        return None;
    }
    let other_members = state.members.iter().filter(|m| m.name != state.member.name);
    let mut hosts = other_members.flat_map(|m| m.addresses.iter().copied());
    let new_address = configured_address
        .or_else(|| hosts.find_map(|host| source_address_for(host).ok()))
        .or_else(|| own_address(None).ok());
    new_address.filter(|address| !address.is_loopback() && *address != previous)
}

/// Notifications about changed addresses of this machine.
pub struct AddressChanges(Option<mpsc::Receiver<()>>);

impl AddressChanges {
    /// Never notifies. This is used if the kernel's notifications are unavailable.
    pub fn never() -> Self {
        Self(None)
    }

    /// Waits until addresses have changed and then stayed the same for [`ADDRESS_SETTLE_TIME`].
    pub async fn next(&mut self) {
        let Some(notifications) = &mut self.0 else { return std::future::pending().await };
        if notifications.recv().await.is_none() {
            self.0 = None;
            return std::future::pending().await;
        }
        while let Ok(Some(())) = tokio::time::timeout(ADDRESS_SETTLE_TIME, notifications.recv()).await {}
    }
}

/// Subscribes to the kernel's notifications about addresses of this machine.
pub fn watch_address_changes() -> Result<AddressChanges> {
    let (sender, receiver) = mpsc::channel(1);
    network::call_on_address_change(move || {
        // A notification that is already queued is enough.
        let _ = sender.try_send(());
    })?;
    Ok(AddressChanges(Some(receiver)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_machine_are_valid() {
        assert!(validate_own_address("127.0.0.1".parse().unwrap()).is_err());
        let error = validate_own_address("192.0.2.7".parse().unwrap()).unwrap_err().to_string();
        assert!(error.contains("192.0.2.7 is not an address of this machine"), "{error}");
        assert!(is_assigned_to_this_machine("127.0.0.1".parse().unwrap()));
    }
}
