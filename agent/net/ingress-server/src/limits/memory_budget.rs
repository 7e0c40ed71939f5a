//! Divides a fixed amount of memory among the clients.
//!
//! Connections, requests and buffers are charged to their client with an estimate of their size. A client's share is
//! 60 % of what the other clients leave, so memory remains for the next one.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::serving::forwarded_headers::TrustedProxies;

/// RFC 9113 recommends that a server allows at least 100 streams on a connection.
const SCARCE_ENDPOINT_STREAMS: usize = 75;

#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// The memory for all clients together.
    pub total_bytes: usize,
    /// How long a client can pause an upload, as with nginx. An unread download, such as a paused film, ends after this
    /// time only if its resources are needed.
    pub stall_timeout: Duration,
    /// Replaces `stall_timeout` while the client is short of memory.
    pub shortage_stall_timeout: Duration,
    /// How long a request waits for memory.
    pub queue_timeout: Duration,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            total_bytes: 40 << 20,
            stall_timeout: Duration::from_secs(60),
            shortage_stall_timeout: Duration::from_secs(3),
            queue_timeout: Duration::from_secs(30),
        }
    }
}

/// What memory is needed for. The number is the part of its share, in sixteenths, up to which a client gets memory for
/// this purpose. So busy connections leave room for new ones, and open connections can always make progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChargePurpose {
    /// Larger buffers, which only make a download faster.
    LargeBuffers = 4,
    /// Forwarding a request while its connection has others.
    ParallelRequest = 11,
    /// Keeping such a request until it can be forwarded.
    QueuedRequest = 13,
    /// Received data, and the tables of HTTP/2.
    ConnectionGrowth = 14,
    Connection = 15,
    /// Forwarding the only request of a connection.
    SingleRequest = 16,
}

pub struct MemoryBudget {
    pub limits: ClientLimits,
    /// Their connections are those of many clients, so their share is all that the others leave.
    trusted_proxies: TrustedProxies,
    accounts: Mutex<Accounts>,
    /// Each request to an endpoint with HTTP/2 holds a clone.
    pub endpoint_stream: EndpointStreamSlot,
    released: Notify,
    shortage: Notify,
}

/// Counts the requests to endpoints with HTTP/2. All clients share one connection to such an endpoint, which limits its streams.
#[derive(Clone, Default)]
pub struct EndpointStreamSlot(Arc<()>);

impl EndpointStreamSlot {
    pub fn is_scarce(&self) -> bool {
        Arc::strong_count(&self.0) > SCARCE_ENDPOINT_STREAMS
    }
}

#[derive(Default)]
struct Accounts {
    total_bytes: usize,
    clients: HashMap<ClientKey, ClientAccount>,
}

#[derive(Default)]
struct ClientAccount {
    bytes: usize,
    /// The queues of parallel and of single requests. Only the request that holds a lock waits for released memory.
    queues: Option<Arc<[tokio::sync::Mutex<()>; 2]>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClientKey {
    /// An IPv4 address, or the first 64 bits of an IPv6 address: a machine can choose the others freely.
    Network(IpAddr),
    TrustedProxy(IpAddr),
}

/// Returns the address of [`ClientKey::Network`].
pub(crate) fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Memory that a client uses. Dropping the charge releases it.
pub struct MemoryCharge {
    budget: Arc<MemoryBudget>,
    client: ClientKey,
    bytes: usize,
}

impl MemoryBudget {
    pub fn new(limits: ClientLimits, trusted_proxies: TrustedProxies) -> Arc<Self> {
        let (released, shortage) = (Notify::new(), Notify::new());
        Arc::new(Self {
            limits,
            trusted_proxies,
            accounts: Mutex::default(),
            endpoint_stream: EndpointStreamSlot::default(),
            released,
            shortage,
        })
    }

    pub fn client_key(&self, address: IpAddr) -> ClientKey {
        match address.to_canonical() {
            address if self.trusted_proxies.contains(address) => ClientKey::TrustedProxy(address),
            address => ClientKey::Network(client_network(address)),
        }
    }

    pub fn empty_charge(self: &Arc<Self>, client: ClientKey) -> MemoryCharge {
        MemoryCharge { budget: self.clone(), client, bytes: 0 }
    }

    /// Returns `None` if the client has no room for this purpose.
    pub fn try_charge(
        self: &Arc<Self>,
        client: ClientKey,
        purpose: ChargePurpose,
        bytes: usize,
    ) -> Option<MemoryCharge> {
        let mut charge = self.empty_charge(client);
        charge.try_add(purpose, bytes).then_some(charge)
    }

    /// Waits until the client has room, behind its earlier requests. Returns `None` after the timeout of the queue.
    pub async fn charge_in_order(
        self: &Arc<Self>,
        client: ClientKey,
        purpose: ChargePurpose,
        bytes: usize,
    ) -> Option<MemoryCharge> {
        let mut charge = self.empty_charge(client);
        let queues = {
            let mut accounts = self.accounts.lock();
            let queues = accounts.clients.get(&client).and_then(|account| account.queues.as_ref());
            // Each request that waits has a reference to the queues.
            let is_first = queues.is_none_or(|queues| Arc::strong_count(queues) == 1);
            if is_first && self.fits(&accounts, client, purpose, bytes) {
                accounts.replace_charge(client, 0, bytes);
                charge.bytes = bytes;
                return Some(charge);
            }
            // A client without an account has no earlier requests.
            let account = accounts.clients.get_mut(&client);
            account.map(|account| account.queues.get_or_insert_default().clone()).unwrap_or_default()
        };
        let wait = async {
            let _turn = queues[usize::from(purpose == ChargePurpose::SingleRequest)].lock().await;
            loop {
                let released = self.released.notified();
                if charge.try_add(purpose, bytes) {
                    return charge;
                }
                released.await;
            }
        };
        // The box keeps the future of requests that do not wait small.
        Box::pin(tokio::time::timeout(self.limits.queue_timeout, wait)).await.ok()
    }

    /// Whether the client could be charged this much. If not, the connections are told of a shortage.
    pub fn has_room(&self, client: ClientKey, purpose: ChargePurpose, bytes: usize) -> bool {
        let has_room = self.fits(&self.accounts.lock(), client, purpose, bytes);
        if !has_room {
            self.shortage.notify_waiters();
        }
        has_room
    }

    /// Whether less than a quarter of the memory is free. One client alone cannot cause that, unless it is a trusted proxy.
    pub fn is_scarce(&self) -> bool {
        self.accounts.lock().total_bytes > self.limits.total_bytes / 4 * 3
    }

    /// Completes when any client lacks memory after this call.
    pub fn next_shortage(&self) -> Notified<'_> {
        self.shortage.notified()
    }

    fn fits(&self, accounts: &Accounts, client: ClientKey, purpose: ChargePurpose, bytes: usize) -> bool {
        let own_bytes = accounts.clients.get(&client).map_or(0, |account| account.bytes);
        let left_by_others = self.limits.total_bytes.saturating_sub(accounts.total_bytes - own_bytes);
        let share = match client {
            ClientKey::Network(_) => left_by_others / 5 * 3,
            ClientKey::TrustedProxy(_) => left_by_others,
        };
        own_bytes + bytes <= share / 16 * purpose as usize
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn used_bytes(&self) -> usize {
        self.accounts.lock().total_bytes
    }
}

impl Accounts {
    fn replace_charge(&mut self, client: ClientKey, old_bytes: usize, new_bytes: usize) {
        self.total_bytes = self.total_bytes - old_bytes + new_bytes;
        let account = self.clients.entry(client).or_default();
        account.bytes = account.bytes - old_bytes + new_bytes;
        if account.bytes == 0 {
            self.clients.remove(&client);
        }
    }
}

impl MemoryCharge {
    pub fn client(&self) -> ClientKey {
        self.client
    }

    /// Returns false and adds nothing if the client has no room for this purpose.
    pub fn try_add(&mut self, purpose: ChargePurpose, bytes: usize) -> bool {
        let mut accounts = self.budget.accounts.lock();
        let fits = self.budget.fits(&accounts, self.client, purpose, bytes);
        if fits {
            accounts.replace_charge(self.client, 0, bytes);
            self.bytes += bytes;
        }
        drop(accounts);
        if !fits && purpose != ChargePurpose::LargeBuffers {
            self.budget.shortage.notify_waiters();
        }
        fits
    }

    /// Records memory that is in use already, even beyond the client's share.
    pub fn resize(&mut self, bytes: usize) {
        let old_bytes = std::mem::replace(&mut self.bytes, bytes);
        if bytes != old_bytes {
            self.budget.accounts.lock().replace_charge(self.client, old_bytes, bytes);
        }
        if bytes < old_bytes {
            self.budget.released.notify_waiters();
        }
    }

    /// Takes over another charge of the same client.
    pub fn merge(&mut self, mut other: Self) {
        debug_assert_eq!(self.client, other.client);
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Like [`Self::resize`], for further memory.
    pub fn add(&mut self, bytes: usize) {
        self.resize(self.bytes + bytes);
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::ChargePurpose::{Connection, ParallelRequest, SingleRequest};
    use super::*;

    fn budget() -> Arc<MemoryBudget> {
        let limits = ClientLimits { total_bytes: 128_000, ..ClientLimits::default() };
        let trusted_proxies = TrustedProxies::default();
        trusted_proxies.replace(vec!["10.9.0.0/16".parse().unwrap()]);
        MemoryBudget::new(limits, trusted_proxies)
    }

    /// Returns all charges of 1000 bytes that an address can get.
    fn take_all(budget: &Arc<MemoryBudget>, address: &str, purpose: ChargePurpose) -> Vec<MemoryCharge> {
        let client = budget.client_key(address.parse().unwrap());
        std::iter::from_fn(|| budget.try_charge(client, purpose, 1000)).collect()
    }

    #[test]
    fn clients_get_a_part_of_what_others_leave() {
        let budget = budget();
        let addresses =
            ["2001:db8::1", "2001:db8::ffff:2", "2001:db8:0:1::1", "10.0.0.1", "::ffff:10.0.0.1", "10.9.0.1"];
        let charges = addresses.map(|address| take_all(&budget, address, SingleRequest));
        assert_eq!(charges.each_ref().map(Vec::len), [76, 0, 31, 12, 0, 8]);
        drop(charges);
        assert!(budget.used_bytes() == 0 && budget.accounts.lock().clients.is_empty());
    }

    #[test]
    fn parallel_requests_leave_room_for_a_connection_and_its_request() {
        let budget = budget();
        let charges = [ParallelRequest, Connection, SingleRequest]
            .map(|purpose| take_all(&budget, "10.0.0.1", purpose));
        assert_eq!(charges.each_ref().map(Vec::len), [52, 20, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_in_order_until_the_timeout() {
        let budget = budget();
        let mut charges = take_all(&budget, "10.0.0.1", ParallelRequest);
        let client = charges[0].client();
        let wait = || budget.charge_in_order(client, ParallelRequest, 1000);
        let (first, second, ()) = tokio::join!(biased; wait(), wait(), async { charges.truncate(51) });
        assert!(first.is_some() && second.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn new_request_does_not_take_the_memory_for_which_another_waits() {
        let budget = budget();
        let mut charges = take_all(&budget, "10.0.0.1", ParallelRequest);
        let client = charges[0].client();
        let wait = || budget.charge_in_order(client, ParallelRequest, 1000);
        let (first, (), second) = tokio::join!(biased; wait(), async { charges.truncate(51) }, wait());
        assert!(first.is_some() && second.is_none());
    }
}
