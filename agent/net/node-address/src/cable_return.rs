//! Decides when a node whose address is on Wi-Fi takes the address of its cable.
//!
//! A node gets onto Wi-Fi when its cable fails, or when Wi-Fi has an address first at boot. The decision depends only on
//! the current interfaces and routes, so an agent needs no record of how its node got there.

use std::net::IpAddr;
use std::time::Duration;

use network::MachineAddress;
use tokio::time::{Instant, sleep_until};

/// How long a cable must stay connected before the node uses it. A change of the address restarts the node's services.
const FIRST_RETURN_DELAY: Duration = Duration::from_secs(30);
/// The delay doubles with each return up to this limit, so that a loose cable causes ever fewer restarts.
const MAX_RETURN_DELAY: Duration = Duration::from_secs(16 * 60);
/// After this time without a return, the delay is [`FIRST_RETURN_DELAY`] again.
const DELAY_RESET_TIME: Duration = Duration::from_secs(24 * 3600);
/// How often a node on Wi-Fi looks for a cable. The agent is notified of addresses, but not of routes and carriers.
const CABLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The cables that a node can change to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CableStatus {
    /// The node's address is not on Wi-Fi, or the user has chosen it.
    NotNeeded,
    Missing,
    Connected(MachineAddress),
}

impl CableStatus {
    /// `current` is the node's address, and `peers` are the addresses of the other nodes. `source_for` returns the source
    /// address of the route to a host.
    pub(super) fn find(
        current: &MachineAddress,
        peers: &[IpAddr],
        source_for: impl Fn(IpAddr) -> Option<MachineAddress>,
    ) -> Self {
        if !current.is_on_wifi {
            return Self::NotNeeded;
        }
        // The routes say whether the user prefers the cable.
        let hosts = if peers.is_empty() { &[super::ROUTE_PROBE_ADDRESS] } else { peers };
        let is_suitable = |cable: &MachineAddress| {
            let is_wired = !cable.is_on_wifi && !cable.is_on_tunnel && cable.has_carrier;
            // A modem or a VPN can also have the default route, but other nodes may not reach its address.
            let is_in_cluster_network =
                peers.iter().chain([&current.address]).any(|address| cable.network.contains(address));
            is_wired && is_in_cluster_network && hosts.iter().all(|host| source_for(*host) == Some(*cable))
        };
        source_for(hosts[0]).filter(is_suitable).map_or(Self::Missing, Self::Connected)
    }
}

/// Measures how long a cable has been connected.
#[derive(Debug, Default)]
pub struct CableReturnTimer {
    /// The cable as it was first seen, and the time at which the node may use it.
    pending: Option<(MachineAddress, Instant)>,
    last_return: Option<Instant>,
    return_count: u32,
}

impl CableReturnTimer {
    /// Waits until a cable has stayed connected for the current delay. The time counts on if the future is dropped.
    pub async fn wait_for_stable_cable<F: Future<Output = CableStatus>>(
        &mut self,
        read_status: impl Fn() -> F,
    ) {
        loop {
            let (status, now) = (read_status().await, Instant::now());
            let CableStatus::Connected(cable) = status else {
                self.pending = None;
                if status == CableStatus::NotNeeded {
                    return std::future::pending().await;
                }
                sleep_until(now + CABLE_CHECK_INTERVAL).await;
                continue;
            };
            let deadline = self.deadline_for(cable, now);
            if deadline <= now {
                self.pending = None;
                self.last_return = Some(now);
                self.return_count += 1;
                return;
            }
            sleep_until(deadline).await;
        }
    }

    fn deadline_for(&mut self, cable: MachineAddress, now: Instant) -> Instant {
        // The comparison includes the count of carrier changes, so it detects an interruption between two checks.
        if let Some((_, deadline)) = self.pending.filter(|(earlier, _)| *earlier == cable) {
            return deadline;
        }
        if self.last_return.is_some_and(|time| now - time >= DELAY_RESET_TIME) {
            self.return_count = 0;
        }
        let delay = sys::doubled_delay(FIRST_RETURN_DELAY, self.return_count, MAX_RETURN_DELAY);
        tracing::info!(address = %cable.address, ?delay, "leaving Wi-Fi if the cable stays connected");
        self.pending = Some((cable, now + delay));
        now + delay
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    pub fn wired_address(address: IpAddr) -> MachineAddress {
        MachineAddress {
            address,
            network: ipnet::IpNet::new_assert(address, 24).trunc(),
            interface_index: 2,
            is_floating: false,
            is_on_tunnel: false,
            is_on_wifi: false,
            has_carrier: true,
            carrier_changes: 1,
        }
    }

    fn cable() -> MachineAddress {
        wired_address([192, 168, 1, 7].into())
    }

    fn wifi() -> MachineAddress {
        MachineAddress { interface_index: 3, is_on_wifi: true, ..wired_address([192, 168, 1, 8].into()) }
    }

    #[test]
    fn node_takes_only_a_working_cable_that_leads_to_its_cluster() {
        let peer = IpAddr::from([192, 168, 1, 9]);
        for peers in [&[][..], &[peer]] {
            let find = |current, source| CableStatus::find(&current, peers, |_| Some(source));
            assert_eq!(find(wifi(), cable()), CableStatus::Connected(cable()));
            assert_eq!(find(cable(), wifi()), CableStatus::NotNeeded);
            for source in [
                wifi(),
                MachineAddress { has_carrier: false, ..cable() },
                MachineAddress { is_on_tunnel: true, ..cable() },
                wired_address([10, 7, 0, 2].into()),
            ] {
                assert_eq!(find(wifi(), source), CableStatus::Missing, "{source:?}");
            }
        }
    }

    #[test]
    fn cable_in_another_network_has_to_lead_to_all_nodes() {
        let cable = wired_address([10, 7, 0, 2].into());
        let peers = [[10, 7, 0, 3].into(), [192, 168, 1, 9].into()];
        let source_for = |host| [cable, wifi()].into_iter().find(|own| own.network.contains(&host));
        assert_eq!(CableStatus::find(&wifi(), &peers[..1], source_for), CableStatus::Connected(cable));
        assert_eq!(CableStatus::find(&wifi(), &peers, source_for), CableStatus::Missing);
    }

    /// Returns the seconds until the node leaves Wi-Fi, or `None` if it stays for an hour.
    async fn seconds_until_return(
        timer: &mut CableReturnTimer,
        status_at_second: impl Fn(u32) -> CableStatus,
    ) -> Option<u32> {
        let start = Instant::now();
        let elapsed = || start.elapsed().as_secs() as u32;
        let wait = timer.wait_for_stable_cable(|| std::future::ready(status_at_second(elapsed())));
        timeout(Duration::from_secs(3600), wait).await.ok().map(|()| elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn delay_doubles_with_each_return_and_is_reset_after_a_day() {
        let timer = &mut CableReturnTimer::default();
        let connected = |_| CableStatus::Connected(cable());
        for expected in [30, 60, 120, 240, 480, 960, 960] {
            assert_eq!(seconds_until_return(timer, connected).await, Some(expected));
        }
        sleep(DELAY_RESET_TIME).await;
        assert_eq!(seconds_until_return(timer, connected).await, Some(30));
    }

    #[tokio::test(start_paused = true)]
    async fn interruption_restarts_the_delay() {
        let timer = &mut CableReturnTimer::default();
        let loose =
            |second| CableStatus::Connected(MachineAddress { carrier_changes: second / 20, ..cable() });
        assert_eq!(seconds_until_return(timer, loose).await, None);
        let missing_once =
            |second| if second == 30 { CableStatus::Missing } else { CableStatus::Connected(cable()) };
        assert_eq!(seconds_until_return(&mut CableReturnTimer::default(), missing_once).await, Some(120));
    }

    #[tokio::test(start_paused = true)]
    async fn other_events_do_not_restart_the_delay() {
        let timer = &mut CableReturnTimer::default();
        let wait = timer.wait_for_stable_cable(|| std::future::ready(CableStatus::Connected(cable())));
        assert!(timeout(Duration::from_secs(20), wait).await.is_err());
        assert_eq!(seconds_until_return(timer, |_| CableStatus::Connected(cable())).await, Some(10));
    }
}
