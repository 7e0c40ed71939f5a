//! Determines this node's own address and detects when it changes.
//!
//! `configured` is the `address` in `config.toml`.

mod cable_return;
mod faults;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use agent_socket::ProgressReporter;
use anyhow::{Context, Result};
use cluster::members::ClusterMember;
use cluster::node_files::{FixedAddress, NodeMembershipState};
use network::MachineAddress;
use tokio::sync::mpsc;
use tokio::time::Instant;

pub use cable_return::{CableReturnTimer, CableStatus};
pub use faults::{
    is_address_in_ranges, missing_address_fault, report_duplicate_addresses, report_range_overlap,
};

/// How long addresses must stay unchanged. Renewing a DHCP lease can remove an address and add it again.
const ADDRESS_SETTLE_TIME: Duration = Duration::from_secs(2);

/// How long to wait for the network. A user can log in on a Pi's console before DHCP has finished.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
const NETWORK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An address outside the local network, to look up the default route. It belongs to a range that nobody uses
/// (RFC 5737).
pub const ROUTE_PROBE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

const UNKNOWN_ADDRESS: &str = "cannot determine this node's address: set it with --address";

/// The address at which other nodes reach this node: the configured one, or else the source address of the
/// default route.
pub async fn own_address(configured_address: Option<IpAddr>) -> Result<IpAddr> {
    if let Some(address) = configured_address {
        return validate_own_address(address).await.map(|()| address);
    }
    let source = source_address_for(ROUTE_PROBE_ADDRESS).context(UNKNOWN_ADDRESS)?;
    let addresses = network::list_machine_addresses().await?;
    Ok(find_stable_address(&addresses, source).context(UNKNOWN_ADDRESS)?.address)
}

/// The address of a node that joins a cluster, whose master it has reached from `source`.
pub async fn address_for_join(
    configured: Option<IpAddr>,
    chosen_address: Option<IpAddr>,
    source: IpAddr,
) -> Result<(IpAddr, Option<FixedAddress>)> {
    if let Some(address) = chosen_address.or(configured) {
        ensure_not_floating(address).await?;
        return Ok((address, chosen_address.map(|address| fix_address(configured, address))));
    }
    let addresses = network::list_machine_addresses().await?;
    let own = find_stable_address(&addresses, source).context(UNKNOWN_ADDRESS)?;
    // With any other address, the node would bypass the tunnel through which it has joined.
    Ok((own.address, own.is_on_tunnel.then(|| fix_address(configured, own.address))))
}

pub fn fix_address(configured: Option<IpAddr>, address: IpAddr) -> FixedAddress {
    FixedAddress { address, overridden_address: configured }
}

/// Returns the address of a node if it is on a tunnel, but not yet fixed. Earlier versions did not record `--address`.
pub async fn find_unfixed_tunnel_address(
    configured: Option<IpAddr>,
    state: &NodeMembershipState,
) -> Option<FixedAddress> {
    let address = state.address().ok().filter(|_| state.fixed_address.is_none() && configured.is_none())?;
    let addresses = network::list_machine_addresses().await.ok()?;
    addresses
        .iter()
        .any(|own| own.address == address && own.is_on_tunnel)
        .then(|| fix_address(configured, address))
}

/// Returns `source`, or another address of its interface if it is a floating address.
fn find_stable_address(addresses: &[MachineAddress], source: IpAddr) -> Option<MachineAddress> {
    let source = addresses.iter().find(|own| own.address == source)?;
    let is_substitute = |own: &&MachineAddress| {
        let is_link_local = matches!(own.address, IpAddr::V6(address) if address.is_unicast_link_local());
        own.interface_index == source.interface_index
            && own.address.is_ipv4() == source.address.is_ipv4()
            && !is_link_local
    };
    [source].into_iter().chain(addresses.iter().filter(is_substitute)).find(|own| !own.is_floating).copied()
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
pub async fn validate_own_address(address: IpAddr) -> Result<()> {
    anyhow::ensure!(
        !address.is_loopback() && !address.is_unspecified() && !address.is_multicast(),
        "other nodes cannot reach the address {address}"
    );
    anyhow::ensure!(
        is_assigned_to_this_machine(address),
        "{address} is not an address of this machine (ip address shows them)"
    );
    ensure_not_floating(address).await
}

async fn ensure_not_floating(address: IpAddr) -> Result<()> {
    let addresses = network::list_machine_addresses().await?;
    anyhow::ensure!(
        !addresses.iter().any(|own| own.address == address && own.is_floating),
        "{address} is a floating address, which can move to another node: use an address that this machine keeps"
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
pub fn source_address_for(host: IpAddr) -> std::io::Result<IpAddr> {
    let bind_address: IpAddr = match host {
        IpAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((bind_address, 0))?;
    socket.connect(SocketAddr::new(host, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the node's new address if a different one is configured, or if the previous one no longer belongs to this
/// machine and the user has not chosen it.
pub async fn changed_address(configured: Option<IpAddr>, state: &NodeMembershipState) -> Option<IpAddr> {
    let addresses = list_addresses_or_warn().await?;
    let hosts = peer_addresses(state, &state.members).into_iter().chain([ROUTE_PROBE_ADDRESS]);
    let sources = hosts.filter_map(|host| source_address_for(host).ok());
    AddressChoice::new(configured, state)?.find_replacement(&addresses, sources)
}

/// Looks for a cable that the node should use instead of Wi-Fi.
pub async fn read_cable_status(
    configured: Option<IpAddr>,
    state: &NodeMembershipState,
    members: &[ClusterMember],
) -> CableStatus {
    let Some(choice) = AddressChoice::new(configured, state) else { return CableStatus::NotNeeded };
    let Some(addresses) = list_addresses_or_warn().await else { return CableStatus::Missing };
    choice.find_cable(&addresses, &peer_addresses(state, members), |host| source_address_for(host).ok())
}

async fn list_addresses_or_warn() -> Option<Vec<MachineAddress>> {
    let result = network::list_machine_addresses().await.inspect_err(|error| {
        tracing::warn!(error = error as &dyn std::error::Error, "cannot list this node's addresses");
    });
    result.ok()
}

fn peer_addresses(state: &NodeMembershipState, members: &[ClusterMember]) -> Vec<IpAddr> {
    let other_members = members.iter().filter(|member| member.name != state.member.name);
    other_members.flat_map(|member| member.addresses.iter().copied()).collect()
}

/// The address of a node, and what the user has said about it.
#[derive(Clone, Copy, Debug)]
struct AddressChoice {
    current: IpAddr,
    /// From `config.toml`.
    configured: Option<IpAddr>,
    fixed: Option<FixedAddress>,
}

impl AddressChoice {
    fn new(configured: Option<IpAddr>, state: &NodeMembershipState) -> Option<Self> {
        Some(Self { current: state.address().ok()?, configured, fixed: state.fixed_address })
    }

    fn find_cable(
        self,
        addresses: &[MachineAddress],
        peers: &[IpAddr],
        source_for: impl Fn(IpAddr) -> Option<IpAddr>,
    ) -> CableStatus {
        let is_chosen =
            self.configured.is_some() || self.fixed.is_some_and(|fixed| fixed.address == self.current);
        match addresses.iter().find(|own| own.address == self.current) {
            Some(current) if !is_chosen => {
                CableStatus::find(current, peers, |host| find_stable_address(addresses, source_for(host)?))
            }
            _ => CableStatus::NotNeeded,
        }
    }

    /// `sources` are the source addresses of routes, the best one first.
    fn find_replacement(
        self,
        addresses: &[MachineAddress],
        sources: impl Iterator<Item = IpAddr>,
    ) -> Option<IpAddr> {
        let is_usable = |address| addresses.iter().any(|own| own.address == address && !own.is_floating);
        let fixed = self.fixed.filter(|fixed| fixed.address == self.current);
        let is_overridden = fixed.is_some_and(|fixed| fixed.overridden_address == self.configured);
        if let Some(address) = self.configured.filter(|_| !is_overridden) {
            return (address != self.current && is_usable(address)).then_some(address);
        }
        if fixed.is_some() || is_usable(self.current) {
            return None;
        }
        let stable_sources = sources.filter_map(|source| find_stable_address(addresses, source));
        stable_sources.map(|own| own.address).find(|address| !address.is_loopback())
    }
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
pub async fn watch_address_changes() -> Result<AddressChanges> {
    let (sender, receiver) = mpsc::channel(1);
    network::call_on_address_change(move || {
        // A notification that is already queued is enough.
        let _ = sender.try_send(());
    })
    .await?;
    Ok(AddressChanges(Some(receiver)))
}

#[cfg(test)]
mod tests {
    use super::cable_return::tests::wired_address;
    use super::*;

    #[tokio::test]
    async fn only_addresses_of_this_machine_are_valid() {
        assert!(validate_own_address("127.0.0.1".parse().unwrap()).await.is_err());
        let error = validate_own_address("192.0.2.7".parse().unwrap()).await.unwrap_err().to_string();
        assert!(error.contains("192.0.2.7 is not an address of this machine"), "{error}");
        assert!(is_assigned_to_this_machine("127.0.0.1".parse().unwrap()));
    }

    const LAN: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 1, 7));
    const FLOATING: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 1, 250));
    const VPN: IpAddr = IpAddr::V4(Ipv4Addr::new(100, 64, 0, 7));

    /// The first one of `addresses` is the source of all routes.
    fn replacement(choice: AddressChoice, addresses: &[IpAddr]) -> Option<IpAddr> {
        let describe = |address: &IpAddr| MachineAddress {
            interface_index: if *address == VPN { 3 } else { 2 },
            is_floating: *address == FLOATING,
            is_on_tunnel: *address == VPN,
            ..wired_address(*address)
        };
        let machine_addresses: Vec<MachineAddress> = addresses.iter().map(describe).collect();
        choice.find_replacement(&machine_addresses, addresses.iter().copied().take(1))
    }

    #[test]
    fn only_the_user_replaces_a_chosen_address() {
        let automatic = AddressChoice { current: VPN, configured: None, fixed: None };
        assert_eq!(replacement(automatic, &[LAN, VPN]), None);
        assert_eq!(replacement(automatic, &[LAN]), Some(LAN));
        assert_eq!(replacement(AddressChoice { configured: Some(VPN), ..automatic }, &[LAN]), None);
        let fixed = |configured, overridden_address| AddressChoice {
            configured,
            fixed: Some(FixedAddress { address: VPN, overridden_address }),
            ..automatic
        };
        assert_eq!(replacement(fixed(None, None), &[LAN]), None);
        assert_eq!(replacement(fixed(Some(LAN), Some(LAN)), &[LAN, VPN]), None, "the flag wins");
        assert_eq!(replacement(fixed(Some(LAN), None), &[LAN, VPN]), Some(LAN), "the file has changed since");
    }

    #[test]
    fn chosen_address_stays_on_wifi() {
        let wifi = IpAddr::from([192, 168, 1, 8]);
        let addresses = [wired_address(LAN), MachineAddress { is_on_wifi: true, ..wired_address(wifi) }];
        let find_cable = |configured, fixed| {
            AddressChoice { current: wifi, configured, fixed }.find_cable(&addresses, &[], |_| Some(LAN))
        };
        assert_eq!(find_cable(None, None), CableStatus::Connected(addresses[0]));
        assert_eq!(find_cable(Some(wifi), None), CableStatus::NotNeeded);
        let fixed = FixedAddress { address: wifi, overridden_address: None };
        assert_eq!(find_cable(None, Some(fixed)), CableStatus::NotNeeded);
    }

    #[test]
    fn floating_address_is_never_adopted() {
        let automatic = AddressChoice { current: VPN, configured: None, fixed: None };
        assert_eq!(replacement(automatic, &[FLOATING]), None);
        assert_eq!(replacement(automatic, &[FLOATING, LAN]), Some(LAN));
        assert_eq!(replacement(AddressChoice { configured: Some(FLOATING), ..automatic }, &[FLOATING]), None);
    }
}
