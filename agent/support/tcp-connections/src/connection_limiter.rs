//! Accepts connections and limits how many are served at once, in total and for each client.

use std::collections::HashMap;
use std::error::Error;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tower::BoxError;
use tracing::Instrument;

/// An HTTP/2 acknowledgement or window update in a TLS record is not longer than this. It expects no
/// response, unlike longer messages.
const MAX_HTTP2_CONTROL_BYTES: usize = 64;
/// Pauses between the requests of one client, and between the parts of one request, are shorter than this.
const IDLE_TIME_WHEN_DRAINED: Duration = Duration::from_millis(200);
/// A younger connection may have a running request even if the server sent data last. TLS session tickets and HTTP/2
/// settings can follow the first request, and a node that forwards encrypted data cannot tell them from the response.
const NEW_CONNECTION_AGE: Duration = Duration::from_millis(2500);
/// Pause after `accept` failed. If no file descriptors are left, connections that end free some.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Hands out a limited number of connection permits. It is cheap to clone.
#[derive(Clone)]
pub struct ConnectionLimiter {
    free_permits: Arc<Semaphore>,
    max_connections: usize,
    max_per_address: usize,
    /// Their addresses can have any number of connections.
    unlimited_networks: Arc<Mutex<Vec<IpNet>>>,
    connections_by_client: Arc<Mutex<HashMap<ClientKey, usize>>>,
    connections_by_group: Arc<Mutex<HashMap<String, usize>>>,
    /// The number of connections whose client sent data last, so it may be waiting for a response.
    waiting_clients: Arc<watch::Sender<usize>>,
    connections_by_first_data_time: Arc<Mutex<HashMap<Instant, usize>>>,
}

/// Allows one connection to be served. Dropping it allows another one.
pub struct ConnectionPermit {
    owner: ConnectionOwner,
    is_client_waiting: bool,
    first_data_time: Option<Instant>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum ClientKey {
    Address(IpAddr),
    Name(String),
}

/// The client for which a connection counts. At first this is its address. It is cheap to clone.
#[derive(Clone)]
pub struct ConnectionOwner(Arc<OwnerState>);

struct OwnerState {
    limiter: ConnectionLimiter,
    assignment: Mutex<ConnectionAssignment>,
}

struct ConnectionAssignment {
    client: ClientKey,
    group: Option<String>,
    is_refused: bool,
}

/// A client that is known by more than its address.
pub struct ConnectionClient {
    pub name: String,
    /// The clients of a group, such as the pods of a service account, together get at most half of the permits that others
    /// leave. The first connection of a client is exempt, so that a client works while others in its group leak connections.
    pub group: Option<String>,
}

impl ConnectionClient {
    /// Returns a client that belongs to no group.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), group: None }
    }
}

/// How many connections a named client may have.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionShare {
    /// The limit while no other client has connections. It is proportionally lower while they have some.
    pub max_connections: usize,
    /// The client gets none of the last permits.
    pub reserved_for_others: usize,
}

#[derive(Debug, thiserror::Error)]
#[error("{largest_client} has too many connections")]
pub struct TooManyConnections {
    /// The client with the most connections, which may not be the refused one.
    largest_client: String,
}

impl ConnectionOwner {
    /// Counts the connection for a named client instead of its address, which many clients can share. Only the first call
    /// has an effect.
    ///
    /// # Errors
    /// If the client already has its share. The caller then has to end the connection.
    pub fn assign(
        &self,
        client: impl FnOnce() -> ConnectionClient,
        share: ConnectionShare,
    ) -> Result<(), TooManyConnections> {
        let limiter = &self.0.limiter;
        let assignment = &mut *self.0.assignment.lock();
        if matches!(assignment.client, ClientKey::Address(_)) {
            let ConnectionClient { name, group } = client();
            let mut connections = limiter.connections_by_client.lock();
            remove_connection(&mut connections, &assignment.client);
            let client = ClientKey::Name(name);
            let count = add_connection(&mut connections, client.clone());
            let group_count =
                group.clone().map(|group| add_connection(&mut limiter.connections_by_group.lock(), group));
            let free_permits = limiter.free_permits.available_permits();
            let usable_permits =
                |count: usize| (count + free_permits).saturating_sub(share.reserved_for_others);
            let is_refused = count
                > (share.max_connections * usable_permits(count)).div_ceil(limiter.max_connections)
                || (count > 1 && group_count.is_some_and(|count| count > usable_permits(count) / 2));
            *assignment = ConnectionAssignment { client, group, is_refused };
        }
        if !assignment.is_refused {
            return Ok(());
        }
        let connections = limiter.connections_by_client.lock();
        let largest_client = connections.iter().max_by_key(|(_, count)| **count);
        let largest_client = match largest_client.map_or(&assignment.client, |(key, _)| key) {
            ClientKey::Address(address) => format!("the address {address}"),
            ClientKey::Name(name) => name.clone(),
        };
        Err(TooManyConnections { largest_client })
    }

    pub fn is_assigned(&self) -> bool {
        matches!(self.0.assignment.lock().client, ClientKey::Name(_))
    }

    /// True after `assign` has failed.
    pub fn is_refused(&self) -> bool {
        self.0.assignment.lock().is_refused
    }

    /// Returns how many further connections the limiter allows.
    pub fn free_permits(&self) -> usize {
        self.0.limiter.free_permits.available_permits()
    }
}

impl Drop for OwnerState {
    fn drop(&mut self) {
        let ConnectionAssignment { client, group, .. } = &*self.assignment.get_mut();
        remove_connection(&mut self.limiter.connections_by_client.lock(), client);
        if let Some(group) = group {
            remove_connection(&mut self.limiter.connections_by_group.lock(), group);
        }
    }
}

/// Returns the new number of connections.
fn add_connection<K: Eq + Hash>(connections: &mut HashMap<K, usize>, key: K) -> usize {
    *connections.entry(key).and_modify(|count| *count += 1).or_insert(1)
}

fn remove_connection<K: Eq + Hash>(connections: &mut HashMap<K, usize>, key: &K) {
    if let Some(count) = connections.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            connections.remove(key);
        }
    }
}

impl ConnectionPermit {
    pub fn owner(&self) -> &ConnectionOwner {
        &self.owner
    }

    /// Records that the client sent this many bytes.
    pub fn record_received(&mut self, bytes: usize) {
        if bytes > MAX_HTTP2_CONTROL_BYTES {
            self.record_request();
        }
    }

    /// Records that the client waits for a response.
    pub fn record_request(&mut self) {
        if !std::mem::replace(&mut self.is_client_waiting, true) {
            let limiter = &self.owner.0.limiter;
            limiter.change_waiting_clients(|count| *count += 1);
            if self.first_data_time.is_none() {
                let now = *self.first_data_time.insert(Instant::now());
                add_connection(&mut limiter.connections_by_first_data_time.lock(), now);
            }
        }
    }

    /// Records that the client was sent something.
    pub fn record_response(&mut self) {
        if std::mem::replace(&mut self.is_client_waiting, false) {
            self.owner.0.limiter.change_waiting_clients(|count| *count -= 1);
        }
    }
}

impl ConnectionLimiter {
    /// One client address gets at most `max_per_address` permits, and proportionally fewer while other addresses have
    /// some. So a few addresses cannot lock out the others.
    pub fn new(max_connections: usize, max_per_address: usize) -> Self {
        let waiting_clients = Arc::new(watch::Sender::new(0));
        Self {
            free_permits: Arc::new(Semaphore::new(max_connections)),
            max_connections,
            max_per_address,
            unlimited_networks: Arc::default(),
            connections_by_client: Arc::default(),
            connections_by_group: Arc::default(),
            waiting_clients,
            connections_by_first_data_time: Arc::default(),
        }
    }

    /// Exempts networks from the limit for each address. The connections of a proxy are those of many clients.
    pub fn set_unlimited_networks(&self, networks: &[IpNet]) {
        *self.unlimited_networks.lock() = networks.into();
    }

    /// Every request changes the number twice, so this notifies receivers only if there are any. A new receiver
    /// reads the current number first.
    fn change_waiting_clients(&self, change: impl FnOnce(&mut usize)) {
        self.waiting_clients.send_if_modified(|count| {
            change(count);
            self.waiting_clients.receiver_count() > 0
        });
    }

    /// Waits until no client is waiting for a response, but not longer than `limit`.
    pub async fn wait_for_responses(&self, limit: Duration) {
        let mut waiting_clients = self.waiting_clients.subscribe();
        let drain = async {
            while waiting_clients.wait_for(|count| *count == 0).await.is_ok() {
                let next_request = waiting_clients.wait_for(|count| *count > 0);
                if timeout(IDLE_TIME_WHEN_DRAINED, next_request).await.is_err() && !self.has_new_connection()
                {
                    return;
                }
            }
        };
        if timeout(limit / 2, drain).await.is_ok() {
            return;
        }
        // Some client sends requests without a pause, so this waits for the next moment without a running
        // request.
        if timeout(limit / 2, waiting_clients.wait_for(|count| *count == 0)).await.is_err() {
            tracing::info!(connections = *waiting_clients.borrow(), "aborting requests that take too long");
        }
    }

    fn has_new_connection(&self) -> bool {
        self.connections_by_first_data_time.lock().keys().any(|time| time.elapsed() < NEW_CONNECTION_AGE)
    }

    /// Returns `None` if this address already has its maximum of connections.
    fn permit_for_address(
        &self,
        permit: OwnedSemaphorePermit,
        client_address: IpAddr,
    ) -> Option<ConnectionPermit> {
        let client = ClientKey::Address(client_address);
        let mut connections = self.connections_by_client.lock();
        let count = connections.entry(client.clone()).or_default();
        // The permits that other addresses do not have. One of them is `permit`.
        let remaining_permits = *count + self.free_permits.available_permits() + 1;
        let limit = (self.max_per_address * remaining_permits / self.max_connections).max(1);
        let is_unlimited =
            || self.unlimited_networks.lock().iter().any(|network| network.contains(&client_address));
        if *count >= limit && !is_unlimited() {
            return None;
        }
        *count += 1;
        let assignment = Mutex::new(ConnectionAssignment { client, group: None, is_refused: false });
        let state = OwnerState { limiter: self.clone(), assignment };
        Some(ConnectionPermit {
            owner: ConnectionOwner(Arc::new(state)),
            is_client_waiting: false,
            first_data_time: None,
            _permit: permit,
        })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.record_response();
        if let Some(time) = &self.first_data_time {
            remove_connection(&mut self.owner.0.limiter.connections_by_first_data_time.lock(), time);
        }
    }
}

/// Accepts connections until `stop_accepting`, and serves each in its own task until `shutdown`. Without a
/// free permit, new connections wait in the kernel's queue.
///
/// Each connection has a tracing span with `purpose`. If that is not known yet, the handler adds it with
/// [`record_connection_purpose`].
pub async fn accept_connections<F, E>(
    listener: TcpListener,
    limiter: ConnectionLimiter,
    stop_accepting: CancellationToken,
    shutdown: CancellationToken,
    purpose: Option<&'static str>,
    handle_connection: impl Fn(TcpStream, ConnectionPermit) -> F,
) where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Into<BoxError>,
{
    let mut is_failing = false;
    loop {
        let Ok(permit) = limiter.free_permits.clone().acquire_owned().await else { return };
        let result = tokio::select! {
            () = stop_accepting.cancelled() => return,
            result = listener.accept() => result,
        };
        let (stream, peer_address) = match result {
            Ok(connection) => connection,
            Err(error) => {
                // Without file descriptors, all attempts fail until a connection ends.
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "cannot accept connections");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        is_failing = false;
        let Some(connection_permit) = limiter.permit_for_address(permit, peer_address.ip().to_canonical())
        else {
            tracing::debug!(peer = %peer_address, "rejected connection because its address has too many");
            continue;
        };
        let purpose = purpose.map(tracing::field::display);
        let span = tracing::debug_span!("connection", peer = %peer_address, purpose);
        let (connection, shutdown) = (handle_connection(stream, connection_permit), shutdown.clone());
        let serve = async move {
            let result = tokio::select! {
                () = shutdown.cancelled() => Ok(()),
                result = connection => result,
            };
            if let Err(error) = result {
                let error: BoxError = error.into();
                tracing::debug!(error = &*error as &dyn Error, "connection failed");
            }
        };
        tokio::spawn(serve.instrument(span));
    }
}

/// Adds what the current connection serves to its span.
pub fn record_connection_purpose(purpose: &'static str) {
    tracing::Span::current().record("purpose", tracing::field::display(purpose));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitored_stream::MonitoredStream;

    /// Returns all permits that an address can get.
    fn take_permits(limiter: &ConnectionLimiter, address: [u8; 4]) -> Vec<ConnectionPermit> {
        let next_permit = || {
            let permit = limiter.free_permits.clone().try_acquire_owned().ok()?;
            limiter.permit_for_address(permit, address.into())
        };
        std::iter::from_fn(next_permit).collect()
    }

    #[test]
    fn few_addresses_cannot_take_all_permits() {
        let limiter = ConnectionLimiter::new(100, 50);
        let permits = [1, 2, 3].map(|host| take_permits(&limiter, [10, 0, 0, host]));
        assert_eq!(permits.each_ref().map(Vec::len), [50, 25, 12]);
        assert!(take_permits(&limiter, [10, 0, 0, 1]).is_empty());
        drop(permits);
        assert_eq!(limiter.free_permits.available_permits(), 100);
        assert!(limiter.connections_by_client.lock().is_empty());
        assert_eq!(take_permits(&limiter, [10, 0, 0, 1]).len(), 50);
    }

    #[test]
    fn clients_behind_one_address_have_their_own_shares() {
        let limiter = ConnectionLimiter::new(100, 10);
        let connect = |name: &str, reserved_for_others| {
            let permit = limiter.free_permits.clone().try_acquire_owned().unwrap();
            let permit = limiter.permit_for_address(permit, [10, 0, 0, 1].into()).unwrap();
            let share = ConnectionShare { max_connections: 50, reserved_for_others };
            let result = permit.owner().assign(|| ConnectionClient::new(name), share);
            assert_eq!(permit.owner().is_refused(), result.is_err());
            result.map(|()| permit)
        };
        let take_share = |name| std::iter::from_fn(|| connect(name, 20).ok()).collect::<Vec<_>>();
        let permits = ["a", "b", "c", "d", "e", "f", "g", "h"].map(take_share);
        assert_eq!(permits.each_ref().map(Vec::len), [40, 20, 10, 5, 3, 1, 1, 0]);
        assert_eq!(connect("h", 20).err().unwrap().to_string(), "a has too many connections");
        assert!(connect("administrator", 0).is_ok());
        drop(permits);
        assert!(limiter.connections_by_client.lock().is_empty());
    }

    #[test]
    fn clients_of_one_group_leave_half_of_the_permits() {
        let limiter = ConnectionLimiter::new(100, 10);
        let take_share = |name: &str, group: &str| {
            let connect = || {
                let permit = limiter.free_permits.clone().try_acquire_owned().unwrap();
                let permit = limiter.permit_for_address(permit, [10, 0, 0, 1].into()).unwrap();
                let client = || ConnectionClient { name: name.to_owned(), group: Some(group.to_owned()) };
                let share = ConnectionShare { max_connections: 25, reserved_for_others: 20 };
                permit.owner().assign(client, share).is_ok().then_some(permit)
            };
            std::iter::from_fn(connect).collect::<Vec<_>>()
        };
        let permits = ["a", "b", "c", "d", "e"].map(|pod| take_share(pod, "leaking"));
        assert_eq!(permits.each_ref().map(Vec::len), [20, 15, 5, 1, 1]);
        assert_eq!(take_share("f", "other").len(), 10);
        drop(permits);
        assert!(limiter.connections_by_group.lock().is_empty());
    }

    #[test]
    fn proxies_can_take_all_permits() {
        let limiter = ConnectionLimiter::new(100, 50);
        limiter.set_unlimited_networks(&["10.0.1.0/24".parse().unwrap()]);
        assert_eq!(take_permits(&limiter, [10, 0, 1, 1]).len(), 100);
        assert_eq!(take_permits(&limiter, [10, 0, 2, 1]).len(), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_until_running_requests_are_answered() {
        let limiter = ConnectionLimiter::new(2, 2);
        let mut connection_permit = limiter
            .permit_for_address(
                limiter.free_permits.clone().try_acquire_owned().unwrap(),
                [10, 0, 0, 1].into(),
            )
            .unwrap();
        let started_at = Instant::now();
        connection_permit.record_received(MAX_HTTP2_CONTROL_BYTES);
        limiter.wait_for_responses(ACCEPT_RETRY_DELAY * 100).await;
        assert_eq!(started_at.elapsed(), IDLE_TIME_WHEN_DRAINED, "no client is waiting");
        connection_permit.record_received(MAX_HTTP2_CONTROL_BYTES + 1);
        connection_permit.record_received(MAX_HTTP2_CONTROL_BYTES + 1);
        let wait_task = tokio::spawn({
            let cloned_limiter = limiter.clone();
            async move { cloned_limiter.wait_for_responses(Duration::from_secs(5)).await }
        });
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(!wait_task.is_finished());
        connection_permit.record_response();
        wait_task.await.unwrap();
        assert!(started_at.elapsed() < Duration::from_secs(4));
        connection_permit.record_received(1000);
        drop(connection_permit);
        assert_eq!(*limiter.waiting_clients.borrow(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn session_tickets_do_not_count_as_the_first_response() {
        let limiter = ConnectionLimiter::new(1, 1);
        // A client that stays connected delays the shutdown only while its connection is new.
        for (connected_seconds, expected_seconds) in [(1, 1), (60, NEW_CONNECTION_AGE.as_secs())] {
            let mut permit = take_permits(&limiter, [10, 0, 0, 1]).remove(0);
            permit.record_received(1000);
            permit.record_response();
            let start = Instant::now();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(connected_seconds)).await;
                drop(permit);
            });
            limiter.wait_for_responses(Duration::from_secs(100)).await;
            assert_eq!(start.elapsed().as_secs(), expected_seconds);
        }
    }

    #[tokio::test]
    async fn stream_holds_its_permit_until_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _theirs = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, peer_address) = listener.accept().await.unwrap();
        let limiter = ConnectionLimiter::new(1, 1);
        let permit = limiter
            .permit_for_address(limiter.free_permits.clone().try_acquire_owned().unwrap(), peer_address.ip());
        let monitored_stream = MonitoredStream::new(stream, ACCEPT_RETRY_DELAY, permit).unwrap();
        assert_eq!(limiter.free_permits.available_permits(), 0);
        drop(monitored_stream);
        assert_eq!(limiter.free_permits.available_permits(), 1);
    }
}
