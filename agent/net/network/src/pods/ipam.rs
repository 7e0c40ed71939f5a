//! Assigns addresses to the pods of a node. It does no I/O: the leases are stored in the kernel, as the
//! documentation of the crate describes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::{Range, RangeInclusive};

use ipnet::Ipv4Net;

use crate::NetworkError;

/// Static pods prefer the last of a node's addresses: their number divided by this number, which is 16 addresses of a /24.
const STATIC_RANGE_DIVISOR: u32 = 16;

/// The address leases of one node's pods.
#[derive(Debug)]
pub(crate) struct PodIpam {
    cidr: Ipv4Net,
    leases_by_pod_id: BTreeMap<String, Ipv4Addr>,
    used_addresses: BTreeSet<Ipv4Addr>,
    /// The addresses that pods had before a reboot, by pod ID. Services and policies still use these addresses for a while.
    previous_addresses: BTreeMap<String, Ipv4Addr>,
    /// The address after the last assigned one. A freed address is reused as late as possible, because other
    /// machines may still associate it with the old pod.
    next_address: u32,
}

impl PodIpam {
    /// Starts with existing leases. Those outside the CIDR, from an earlier configuration, are kept until
    /// they are released.
    pub(crate) fn new(cidr: Ipv4Net, existing_leases: impl IntoIterator<Item = (String, Ipv4Addr)>) -> Self {
        let leases_by_pod_id: BTreeMap<_, _> = existing_leases.into_iter().collect();
        let used_addresses: BTreeSet<_> = leases_by_pod_id.values().copied().collect();
        let mut ipam = Self {
            cidr,
            leases_by_pod_id,
            used_addresses,
            previous_addresses: BTreeMap::new(),
            next_address: 0,
        };
        let other_addresses = cidr.network()..Ipv4Addr::from(ipam.static_range().start);
        ipam.next_address =
            ipam.used_addresses.range(other_addresses).next_back().map_or(0, |a| u32::from(*a) + 1);
        ipam
    }

    pub(crate) fn reserve_previous_addresses(&mut self, mut addresses: BTreeMap<String, Ipv4Addr>) {
        addresses.retain(|_, address| self.assignable_range().contains(&u32::from(*address)));
        self.previous_addresses = addresses;
    }

    /// Returns the address of a pod, and whether it is new. A pod without an address inside the CIDR gets a
    /// new one.
    pub(crate) fn lease_address(
        &mut self,
        pod_id: &str,
        is_static: bool,
    ) -> Result<(Ipv4Addr, bool), NetworkError> {
        if let Some(address) =
            self.leases_by_pod_id.get(pod_id).filter(|address| self.cidr.contains(*address))
        {
            return Ok((*address, false));
        }
        let previous_address = self.previous_addresses.get(pod_id).copied();
        let address = previous_address
            .filter(|address| !self.used_addresses.contains(address))
            .or_else(|| self.find_free_address(pod_id, is_static))
            .ok_or(NetworkError::AddressesExhausted(self.cidr))?;
        self.release_address(pod_id);
        self.leases_by_pod_id.insert(pod_id.to_owned(), address);
        self.used_addresses.insert(address);
        if !is_static {
            self.next_address = u32::from(address) + 1;
        }
        Ok((address, true))
    }

    /// Leaves out the network address, the gateway and the broadcast address.
    fn assignable_range(&self) -> RangeInclusive<u32> {
        u32::from(self.cidr.network()) + 2..=u32::from(self.cidr.broadcast()) - 1
    }

    /// After a reboot, static pods start before the previous addresses are known. Other pods therefore avoid this range.
    fn static_range(&self) -> Range<u32> {
        let (first, last) = self.assignable_range().into_inner();
        let end = last + 1;
        end - end.saturating_sub(first).div_ceil(STATIC_RANGE_DIVISOR)..end
    }

    /// Returns the previous address of another pod only if no other address is free.
    fn find_free_address(&self, pod_id: &str, is_static: bool) -> Option<Ipv4Addr> {
        let rotate = |range: Range<u32>, start: u32| {
            let start = if range.contains(&start) { start } else { range.start };
            (start..range.end).chain(range.start..start)
        };
        let static_range = self.static_range();
        let others = rotate(*self.assignable_range().start()..static_range.start, self.next_address);
        // The ID selects the address, so that static pods do not exchange addresses if they start in another order.
        let offset =
            pod_id.bytes().map(u32::from).sum::<u32>().checked_rem(static_range.end - static_range.start);
        let statics = rotate(static_range.clone(), static_range.start + offset.unwrap_or(0));
        let candidates = if is_static { statics.chain(others) } else { others.chain(statics) };
        let mut free_addresses =
            candidates.map(Ipv4Addr::from).filter(|address| !self.used_addresses.contains(address));
        let is_unreserved =
            |address: &Ipv4Addr| self.previous_addresses.values().all(|other| other != address);
        free_addresses.clone().find(is_unreserved).or_else(|| free_addresses.next())
    }

    pub(crate) fn release_address(&mut self, pod_id: &str) {
        if let Some(address) = self.leases_by_pod_id.remove(pod_id) {
            self.used_addresses.remove(&address);
        }
    }

    pub(crate) fn pod_address(&self, pod_id: &str) -> Option<Ipv4Addr> {
        self.leases_by_pod_id.get(pod_id).copied()
    }

    pub(crate) fn pod_ids(&self) -> Vec<String> {
        self.leases_by_pod_id.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_cidr() -> Ipv4Net {
        "10.1.3.0/24".parse().unwrap()
    }

    #[test]
    fn addresses_are_unique_until_all_are_used() {
        let mut ipam = PodIpam::new(test_cidr(), []);
        let mut addresses = BTreeSet::new();
        for n in 0..253 {
            let (address, is_new) = ipam.lease_address(&format!("pod-{n}"), false).unwrap();
            assert!(is_new && addresses.insert(address) && test_cidr().contains(&address));
        }
        for reserved in ["10.1.3.0", "10.1.3.1", "10.1.3.255"] {
            assert!(!addresses.contains(&reserved.parse().unwrap()));
        }
        assert!(matches!(ipam.lease_address("one-more", false), Err(NetworkError::AddressesExhausted(_))));
        ipam.release_address("pod-17");
        assert!(ipam.lease_address("one-more", false).unwrap().1);
    }

    #[test]
    fn lease_is_stable_and_freed_address_is_not_reused_at_once() {
        let mut ipam = PodIpam::new(test_cidr(), []);
        let (address, _) = ipam.lease_address("a", false).unwrap();
        assert_eq!(ipam.lease_address("a", false).unwrap(), (address, false));
        ipam.release_address("a");
        assert_eq!(ipam.pod_address("a"), None);
        assert_ne!(ipam.lease_address("b", false).unwrap().0, address);
    }

    #[test]
    fn pod_gets_its_previous_address_and_other_pods_avoid_it() {
        let mut ipam = PodIpam::new("10.1.3.0/29".parse().unwrap(), []);
        let previous = [("a", 2), ("b", 3), ("twin-of-b", 3), ("gateway", 1)];
        ipam.reserve_previous_addresses(
            previous.map(|(id, host)| (id.into(), [10, 1, 3, host].into())).into(),
        );
        let pods = ["new", "b", "twin-of-b", "gateway", "last"];
        assert_eq!(pods.map(|id| ipam.lease_address(id, false).unwrap().0.octets()[3]), [4, 3, 5, 6, 2]);
    }

    #[test]
    fn static_pods_take_no_previous_address_of_other_pods_after_a_reboot() {
        let lease_static = |ipam: &mut PodIpam, id: &str| ipam.lease_address(id, true).unwrap().0;
        let mut ipam = PodIpam::new(test_cidr(), []);
        let [a, b] = ["a", "b"].map(|id| lease_static(&mut ipam, id));
        let mut rebooted = PodIpam::new(test_cidr(), []);
        assert_eq!(["b", "a"].map(|id| lease_static(&mut rebooted, id)), [b, a]);

        // Short-lived pods go through the range twice.
        let mut rebooted = PodIpam::new(test_cidr(), []);
        for _ in 0..500 {
            let (address, _) = rebooted.lease_address("job", false).unwrap();
            assert!(address < a.min(b), "{address}");
            rebooted.release_address("job");
        }
    }

    #[test]
    fn static_pod_does_not_cause_an_early_reuse_of_freed_addresses() {
        let leases =
            [("a", 9), ("static", 250)].map(|(id, host)| (id.to_owned(), Ipv4Addr::new(10, 1, 3, host)));
        let mut ipam = PodIpam::new(test_cidr(), leases);
        ipam.lease_address("second-static", true).unwrap();
        assert_eq!(ipam.lease_address("b", false).unwrap().0, Ipv4Addr::new(10, 1, 3, 10));
    }

    #[test]
    fn existing_lease_is_kept_unless_it_is_outside_the_cidr() {
        let existing_leases =
            [("a".to_owned(), Ipv4Addr::new(10, 1, 3, 2)), ("old".to_owned(), Ipv4Addr::new(10, 1, 9, 2))];
        let mut ipam = PodIpam::new(test_cidr(), existing_leases);
        assert_eq!(ipam.lease_address("a", false).unwrap(), (Ipv4Addr::new(10, 1, 3, 2), false));
        assert_eq!(ipam.pod_address("old"), Some(Ipv4Addr::new(10, 1, 9, 2)));
        assert_eq!(ipam.lease_address("old", false).unwrap(), (Ipv4Addr::new(10, 1, 3, 3), true));
        assert_eq!(ipam.pod_ids(), ["a", "old"]);
    }
}
