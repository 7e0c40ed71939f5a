//! The memory and the progress of one client connection. Ends the connection or single transfers when they stall.
//!
//! A transfer is stalled only if it waits for the client. Long polls and silent streams wait for the application, and
//! idle WebSockets for nothing. A stalled download may be a paused film, so it stays until its resources are needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::limits::memory_budget::{
    ChargePurpose, ClientKey, EndpointStreamSlot, MemoryBudget, MemoryCharge,
};
use crate::limits::message_limits::{
    CONNECTION_BYTES, FORWARDING_BYTES, HTTP2_UPLOAD_WINDOW, INCLUDED_INPUT_BYTES, MAX_HEADER_BYTES,
};
use crate::limits::request_limiter::RequestPermit;
use crate::serving::forwarded_headers::ClientConnection;

pub struct ConnectionUsage {
    pub budget: Arc<MemoryBudget>,
    pub connection: ClientConnection,
    client: ClientKey,
    /// Cancelled when the connection has ended, or has to end.
    pub end: CancellationToken,
    state: Mutex<UsageState>,
}

pub struct UsageState {
    /// The connection itself.
    pub charge: MemoryCharge,
    pub transfers: BTreeMap<u64, TransferState>,
    /// The number of requests so far.
    pub request_count: u64,
    /// When the connection was opened, or its last HTTP/2 request arrived. `None` after a request with HTTP/1.
    pub idle_since: Option<Instant>,
    /// The token of the newest HTTP/2 request, until the task of its stream is started.
    pub new_stream_end: Option<CancellationToken>,
    /// When the client last sent or received a part of any message.
    pub last_progress: Instant,
    /// True after an upgrade, for example to WebSocket. The buffers have a fixed size from then on.
    pub is_upgraded: bool,
    /// The permits of the request that upgraded the connection.
    pub upgrade_permits: Vec<RequestPermit>,
    /// The number of transfers with [`UploadState::WaitingForApplication`].
    pub unforwarded_uploads: usize,
    /// The bytes that were read since the buffers of the connection were last known to be empty.
    pub input_bytes: usize,
    /// The read buffer of HTTP/1 keeps the size of the largest header.
    pub retained_input_bytes: usize,
    input_charge: MemoryCharge,
    paused_reader: Option<Waker>,
}

/// One request with its response.
pub struct TransferState {
    pub charge: MemoryCharge,
    /// Ends the stream with HTTP/2, and the connection with HTTP/1.
    pub end: CancellationToken,
    pub permits: Vec<RequestPermit>,
    pub endpoint_stream: Option<EndpointStreamSlot>,
    pub upload: UploadState,
    /// The bytes of the response that are in memory and wait for the client.
    pub unsent_bytes: usize,
    /// The task that waits until fewer bytes are unsent.
    pub paused_download: Option<Waker>,
    pub last_progress: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadState {
    /// Received data may be in memory.
    WaitingForApplication,
    WaitingForClient,
    /// The body has ended, or it is a stream that may be silent.
    Idle,
}

impl TransferState {
    pub fn is_waiting_for_client(&self) -> bool {
        self.unsent_bytes > 0 || self.upload == UploadState::WaitingForClient
    }
}

impl UsageState {
    /// Releases the charge for received data, unless an upload may still hold some.
    pub fn settle_input(&mut self) {
        if self.unforwarded_uploads == 0 {
            self.input_bytes = 0;
            self.update_input_charge();
            if let Some(reader) = self.paused_reader.take() {
                reader.wake();
            }
        }
    }

    fn update_input_charge(&mut self) {
        let bytes = self.input_bytes.max(self.retained_input_bytes).saturating_sub(INCLUDED_INPUT_BYTES);
        // The read buffer grows by doubling.
        self.input_charge.resize(bytes + bytes.min(MAX_HEADER_BYTES));
    }
}

impl ConnectionUsage {
    /// Returns `None` if the client has no room for another connection.
    pub fn open(budget: Arc<MemoryBudget>, connection: ClientConnection) -> Option<Arc<Self>> {
        let client = budget.client_key(connection.address);
        let state = UsageState {
            charge: budget.try_charge(client, ChargePurpose::Connection, CONNECTION_BYTES)?,
            transfers: BTreeMap::new(),
            request_count: 0,
            idle_since: Some(Instant::now()),
            new_stream_end: None,
            last_progress: Instant::now(),
            is_upgraded: false,
            upgrade_permits: Vec::new(),
            unforwarded_uploads: 0,
            input_bytes: 0,
            retained_input_bytes: 0,
            input_charge: budget.empty_charge(client),
            paused_reader: None,
        };
        Some(Arc::new(Self {
            budget,
            connection,
            client,
            end: CancellationToken::new(),
            state: Mutex::new(state),
        }))
    }

    pub fn lock(&self) -> MutexGuard<'_, UsageState> {
        self.state.lock()
    }

    /// Is pending while the connection holds received data and its client has no room for more.
    pub fn poll_read_allowed(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.input_bytes <= INCLUDED_INPUT_BYTES
            || self.budget.has_room(self.client, ChargePurpose::ConnectionGrowth, 0)
        {
            return Poll::Ready(());
        }
        state.paused_reader = Some(cx.waker().clone());
        Poll::Pending
    }

    pub fn record_input(&self, bytes: usize) {
        let mut state = self.lock();
        if !state.is_upgraded {
            // Flow control limits what the connection can hold.
            state.input_bytes =
                (state.input_bytes + bytes).min(HTTP2_UPLOAD_WINDOW as usize + MAX_HEADER_BYTES);
            state.update_input_charge();
        }
    }

    /// Waits until the client has sent no new request for this long. With HTTP/1, hyper closes idle connections itself,
    /// but only after it has received enough to know the version.
    pub async fn wait_until_idle(&self, limit: Duration) {
        loop {
            let idle_since = self.lock().idle_since;
            match idle_since {
                Some(since) if since.elapsed() >= limit => return,
                Some(since) => sleep_until(since + limit).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Ends stalled transfers. Returns when the whole connection has to end.
    pub async fn watch_for_stalls(&self) {
        let limits = self.budget.limits;
        let check_forever = async {
            loop {
                sleep(limits.shortage_stall_timeout / 3).await;
                // A client that is short of memory reports this during the check, and so is checked again soon.
                let shortage = self.budget.next_shortage();
                self.end_stalled_transfers();
                let _ = timeout(limits.stall_timeout / 4, shortage).await;
            }
        };
        self.end.run_until_cancelled(check_forever).await;
    }

    /// Whether the connection has to make room if its client reads nothing.
    pub fn holds_needed_resources(&self) -> bool {
        let state = self.lock();
        self.are_resources_needed(&state.charge, &state.upgrade_permits)
    }

    fn are_resources_needed(&self, charge: &MemoryCharge, permits: &[RequestPermit]) -> bool {
        self.budget.is_scarce()
            || self.is_short_of_memory(charge.client())
            || permits.iter().any(|permit| permit.was_needed_within(self.budget.limits.stall_timeout))
    }

    fn is_short_of_memory(&self, client: ClientKey) -> bool {
        !self.budget.has_room(client, ChargePurpose::ParallelRequest, FORWARDING_BYTES)
    }

    fn end_stalled_transfers(&self) {
        let limits = self.budget.limits;
        let is_proxy = matches!(self.client, ClientKey::TrustedProxy(_));
        let mut state = self.lock();
        if let Some(reader) = state.paused_reader.take() {
            reader.wake();
        }
        // The streams of a slow client take turns, so a shortage only ends a connection without any progress.
        let is_stalled = !is_proxy && state.transfers.values().any(TransferState::is_waiting_for_client);
        if self.is_short_of_memory(self.client)
            && (is_stalled || state.transfers.is_empty())
            && state.last_progress.elapsed() >= limits.shortage_stall_timeout
        {
            tracing::debug!("closing stalled connection because its client is short of memory");
            self.end.cancel();
        }
        // An idle HTTP/2 connection stays open until its client confirms the shutdown.
        let is_idle = state.transfers.is_empty() && !state.is_upgraded;
        if is_idle && state.last_progress.elapsed() >= limits.stall_timeout && self.budget.is_scarce() {
            self.end.cancel();
        }
        for transfer in state.transfers.values_mut().filter(|transfer| transfer.is_waiting_for_client()) {
            let is_urgent = is_proxy && self.is_short_of_memory(transfer.charge.client());
            let limit = if is_urgent { limits.shortage_stall_timeout } else { limits.stall_timeout };
            if transfer.last_progress.elapsed() >= limit
                && (transfer.upload == UploadState::WaitingForClient
                    || transfer.endpoint_stream.as_ref().is_some_and(EndpointStreamSlot::is_scarce)
                    || self.are_resources_needed(&transfer.charge, &transfer.permits))
            {
                tracing::debug!("ending stalled transfer");
                // The last part of a response is no longer owned by the task of its stream.
                let end = if transfer.end.is_cancelled() { &self.end } else { &transfer.end };
                end.cancel();
                transfer.last_progress = Instant::now();
            }
        }
    }
}
