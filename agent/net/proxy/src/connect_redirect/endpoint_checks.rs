//! Checks once whether each new endpoint accepts connections from this node.

use rustix::net::sockopt;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

/// Maximum number of connections that are opened at the same time. When the agent starts, all endpoints are new.
const MAX_OPEN_CHECKS: usize = 64;
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a failed check. It doubles up to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The endpoints of all services that pods could connect to directly, and the checks of those that have not responded.
#[derive(Debug, Default)]
pub(super) struct EndpointChecks {
    endpoints: HashMap<SocketAddr, CheckedEndpoint>,
    /// The next checks, with their times.
    scheduled_checks: BTreeSet<(Instant, SocketAddr)>,
    running_checks: JoinSet<CheckResult>,
}

/// An endpoint, and whether it has accepted a connection.
type CheckResult = (SocketAddr, bool);

#[derive(Debug)]
struct CheckedEndpoint {
    state: CheckState,
    failed_checks: u32,
    /// The number of services with this endpoint.
    service_count: u32,
}

#[derive(Debug)]
enum CheckState {
    Scheduled(Instant),
    Running(AbortHandle),
    Responded,
}

impl EndpointChecks {
    /// Adds an endpoint of a service. It is checked unless another service has it, too.
    pub(super) fn add_endpoint(&mut self, endpoint: SocketAddr) {
        let checked_endpoint = self.endpoints.entry(endpoint).or_insert_with(|| {
            let now = Instant::now();
            self.scheduled_checks.insert((now, endpoint));
            CheckedEndpoint { state: CheckState::Scheduled(now), failed_checks: 0, service_count: 0 }
        });
        checked_endpoint.service_count += 1;
    }

    /// Removes an endpoint of a service. When no service has it, its result is forgotten.
    pub(super) fn remove_endpoint(&mut self, endpoint: SocketAddr) {
        let Some(checked_endpoint) = self.endpoints.get_mut(&endpoint) else { return };
        checked_endpoint.service_count -= 1;
        if checked_endpoint.service_count > 0 {
            return;
        }
        match &checked_endpoint.state {
            CheckState::Scheduled(time) => drop(self.scheduled_checks.remove(&(*time, endpoint))),
            CheckState::Running(check) => check.abort(),
            CheckState::Responded => {}
        }
        self.endpoints.remove(&endpoint);
    }

    /// Checks endpoints until another one has responded. Never completes if there is nothing to check. The future can be
    /// dropped at any time.
    pub(super) async fn wait_for_response(&mut self) {
        loop {
            self.start_due_checks();
            let has_capacity = self.running_checks.len() < MAX_OPEN_CHECKS;
            let next_check = self.scheduled_checks.first().filter(|_| has_capacity).map(|(time, _)| *time);
            tokio::select! {
                Some(result) = self.running_checks.join_next_with_id() => {
                    if self.record_result(result) {
                        return;
                    }
                }
                () = sleep_until(next_check.unwrap_or_else(Instant::now)), if next_check.is_some() => {}
                else => return std::future::pending().await,
            }
        }
    }

    fn start_due_checks(&mut self) {
        let now = Instant::now();
        while self.running_checks.len() < MAX_OPEN_CHECKS
            && let Some((time, endpoint)) = self.scheduled_checks.first().copied()
            && time <= now
        {
            self.scheduled_checks.remove(&(time, endpoint));
            let check = self.running_checks.spawn(async move {
                let result = timeout(CHECK_TIMEOUT, check_endpoint(endpoint)).await;
                (endpoint, matches!(result, Ok(Ok(()))))
            });
            if let Some(checked_endpoint) = self.endpoints.get_mut(&endpoint) {
                checked_endpoint.state = CheckState::Running(check);
            }
        }
    }

    /// Returns whether an endpoint has responded.
    fn record_result(&mut self, result: Result<(Id, CheckResult), JoinError>) -> bool {
        // The checks of removed endpoints were aborted, also if the endpoint has returned meanwhile.
        let Ok((id, (endpoint, has_responded))) = result else { return false };
        let Some(checked_endpoint) = self.endpoints.get_mut(&endpoint) else { return false };
        if !matches!(&checked_endpoint.state, CheckState::Running(check) if check.id() == id) {
            return false;
        }
        if has_responded {
            checked_endpoint.state = CheckState::Responded;
            return true;
        }
        let delay = sys::doubled_delay(MIN_RETRY_DELAY, checked_endpoint.failed_checks, MAX_RETRY_DELAY);
        checked_endpoint.failed_checks = checked_endpoint.failed_checks.saturating_add(1);
        tracing::debug!(%endpoint, "endpoint does not accept connections, checking it again in {delay:?}");
        let time = Instant::now() + delay;
        checked_endpoint.state = CheckState::Scheduled(time);
        self.scheduled_checks.insert((time, endpoint));
        false
    }

    pub(super) fn has_responded(&self, endpoint: &SocketAddr) -> bool {
        self.endpoints.get(endpoint).is_some_and(|endpoint| matches!(endpoint.state, CheckState::Responded))
    }

    /// Whether any endpoint has not responded yet.
    pub(super) fn are_pending(&self) -> bool {
        self.endpoints.values().any(|endpoint| !matches!(endpoint.state, CheckState::Responded))
    }
}

/// Opens a connection, and resets it before it is complete, so that the program at the endpoint does not notice. If
/// this process stalls for longer than the kernel delays an ACK, the program accepts a connection that is reset.
async fn check_endpoint(endpoint: SocketAddr) -> io::Result<()> {
    let socket = if endpoint.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // The kernel then delays the last packet of the handshake, and the reset takes its place.
    sockopt::set_tcp_quickack(&socket, false)?;
    let connection = socket.connect(endpoint).await?;
    connection.set_zero_linger()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn program_at_endpoint_does_not_notice_check() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap();
        check_endpoint(endpoint).await.unwrap();
        let client = TcpStream::connect(endpoint).await.unwrap();
        let (_, first_client) = listener.accept().await.unwrap();
        assert_eq!(first_client, client.local_addr().unwrap());
        drop(listener);
        assert!(check_endpoint(endpoint).await.is_err());
    }

    #[tokio::test]
    async fn endpoint_is_new_after_its_last_service_was_removed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap();
        let mut checks = EndpointChecks::default();
        checks.add_endpoint(endpoint);
        checks.add_endpoint(endpoint);
        assert!(checks.are_pending());
        checks.wait_for_response().await;
        assert!(checks.has_responded(&endpoint) && !checks.are_pending());
        checks.remove_endpoint(endpoint);
        assert!(checks.has_responded(&endpoint), "another service has it");
        checks.remove_endpoint(endpoint);
        assert!(!checks.has_responded(&endpoint));
        checks.add_endpoint(endpoint);
        assert!(!checks.has_responded(&endpoint));
    }
}
