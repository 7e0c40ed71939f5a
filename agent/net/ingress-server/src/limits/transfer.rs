//! Charges a request and its response to the client, and records their progress.

use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Request, Version};
use hyper::body::Body;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::limits::connection_usage::{ConnectionUsage, TransferState, UploadState};
use crate::limits::memory_budget::{ChargePurpose, ClientKey};
use crate::limits::message_limits::{
    CONNECTION_BYTES, ENDPOINT_TLS_BYTES, FORWARDING_BYTES, HTTP2_STREAM_BYTES, HTTP2_UPLOAD_WINDOW,
    MAX_HEADER_BYTES, MAX_HTTP2_STREAMS, REQUEST_BYTES, TLS_SEND_BUFFER_BYTES, header_memory_bytes,
};
use crate::limits::request_limiter::RequestPermit;
use crate::routing::backend_protocol::BackendProtocol;

/// A short part of a response counts as this many bytes, because it keeps a whole read buffer in memory.
const MIN_PART_BYTES: usize = 1 << 10;

/// A request with its response. It ends when the last part of the response has left this process.
pub struct Transfer {
    usage: Arc<ConnectionUsage>,
    id: u64,
    client: ClientKey,
    /// True if the connection had no other request when this one arrived.
    is_single: bool,
    /// False if the body could use up the window of HTTP/2 while it waits, and so block the other uploads.
    can_wait: bool,
}

/// A part of a response, which hyper drops after it has written it.
struct UnsentPart {
    data: Bytes,
    transfer: Arc<Transfer>,
}

impl Transfer {
    /// Returns `None` if the client has no room for the request. If it has none for a refusal either, the connection
    /// ends. `client` differs from the address of the connection behind a trusted proxy.
    pub fn begin(
        usage: &Arc<ConnectionUsage>,
        client: IpAddr,
        request: &Request<impl Body>,
    ) -> Option<Arc<Self>> {
        let client = usage.budget.client_key(client);
        let is_http2 = request.version() == Version::HTTP_2;
        let mut state = usage.lock();
        state.request_count += 1;
        state.idle_since = is_http2.then(Instant::now);
        let id = state.request_count;
        if is_http2
            && (2..=u64::from(MAX_HTTP2_STREAMS)).contains(&id)
            && !state.charge.try_add(ChargePurpose::ConnectionGrowth, HTTP2_STREAM_BYTES)
        {
            usage.end.cancel();
            return None;
        }
        let is_single = !is_http2 || state.transfers.is_empty();
        let uri_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
        // The handler keeps a copy of the header.
        let header_bytes = uri_bytes + 2 * header_memory_bytes(request.headers());
        let mut charge = usage.budget.empty_charge(client);
        if is_single {
            charge.resize(header_bytes);
        } else if !charge.try_add(ChargePurpose::QueuedRequest, REQUEST_BYTES + header_bytes) {
            return None;
        }
        let end = if is_http2 { usage.end.child_token() } else { usage.end.clone() };
        if is_http2 {
            state.new_stream_end = Some(end.clone());
        } else {
            state.retained_input_bytes =
                state.retained_input_bytes.max(state.input_bytes.min(MAX_HEADER_BYTES));
        }
        let has_body = !request.body().is_end_stream();
        let upload = if has_body { UploadState::WaitingForApplication } else { UploadState::Idle };
        state.unforwarded_uploads += usize::from(has_body);
        state.settle_input();
        let last_progress = Instant::now();
        state.last_progress = last_progress;
        let transfer = TransferState {
            charge,
            end,
            permits: Vec::new(),
            endpoint_stream: None,
            upload,
            unsent_bytes: 0,
            paused_download: None,
            last_progress,
        };
        state.transfers.insert(id, transfer);
        let window_part = u64::from(HTTP2_UPLOAD_WINDOW / MAX_HTTP2_STREAMS / 2);
        let is_small =
            !has_body || request.body().size_hint().exact().is_some_and(|length| length <= window_part);
        Some(Arc::new(Self { usage: usage.clone(), id, client, is_single, can_wait: is_single || is_small }))
    }

    /// Cancelled when the client's connection has ended.
    pub fn connection_end(&self) -> &CancellationToken {
        &self.usage.end
    }

    /// Waits for the memory that forwarding needs. Returns false if the client does not get it in time.
    pub async fn reserve_forwarding(&self, protocol: BackendProtocol) -> bool {
        if protocol.is_http2() {
            self.change_state(|transfer| {
                transfer.endpoint_stream = Some(self.usage.budget.endpoint_stream.clone())
            });
        }
        let mut bytes = FORWARDING_BYTES;
        if protocol == BackendProtocol::Http1OverTls {
            bytes += ENDPOINT_TLS_BYTES;
        }
        if self.is_single {
            bytes += REQUEST_BYTES + if self.usage.connection.uses_tls { TLS_SEND_BUFFER_BYTES } else { 0 };
        }
        if !self.can_wait {
            return self.try_add_charge(ChargePurpose::QueuedRequest, bytes);
        }
        let purpose =
            if self.is_single { ChargePurpose::SingleRequest } else { ChargePurpose::ParallelRequest };
        let Some(charge) = self.usage.budget.charge_in_order(self.client, purpose, bytes).await else {
            return false;
        };
        self.change_state(|transfer| transfer.charge.merge(charge));
        true
    }

    /// Returns whether the client has room for this memory.
    pub fn try_add_charge(&self, purpose: ChargePurpose, bytes: usize) -> bool {
        self.change_state(|transfer| transfer.charge.try_add(purpose, bytes)).unwrap_or(false)
    }

    /// Records memory that is in use already.
    pub fn add_charge(&self, bytes: usize) {
        self.change_state(|transfer| transfer.charge.add(bytes));
    }

    /// Keeps a permit until the response has left this process, or until an upgraded connection ends.
    pub fn keep_permit(&self, permit: RequestPermit) {
        self.change_state(|transfer| transfer.permits.push(permit));
    }

    /// Records that the connection continues with another protocol, and from now on belongs to this request's client.
    pub fn record_upgrade(&self) {
        let mut state = self.usage.lock();
        state.is_upgraded = true;
        let permits = state.transfers.get_mut(&self.id).map(|transfer| std::mem::take(&mut transfer.permits));
        state.upgrade_permits = permits.unwrap_or_default();
        state.retained_input_bytes = 0;
        state.settle_input();
        state.charge = self.usage.budget.empty_charge(self.client);
        state.charge.resize(CONNECTION_BYTES);
    }

    pub fn record_upload(&self, upload: UploadState) {
        let mut state = self.usage.lock();
        let Some(transfer) = state.transfers.get_mut(&self.id) else { return };
        let previous = std::mem::replace(&mut transfer.upload, upload);
        // A body that is polled again without new data has made no progress.
        if previous != upload || upload == UploadState::WaitingForApplication {
            transfer.last_progress = Instant::now();
            state.last_progress = Instant::now();
        }
        state.unforwarded_uploads += usize::from(upload == UploadState::WaitingForApplication);
        state.unforwarded_uploads -= usize::from(previous == UploadState::WaitingForApplication);
        if previous != upload {
            state.settle_input();
        }
    }

    /// Is pending while at least this many bytes of the response wait for the client.
    pub fn poll_unsent_below(&self, cx: &mut Context<'_>, limit: usize) -> Poll<()> {
        let poll = self.change_state(|transfer| {
            if transfer.unsent_bytes < limit {
                return Poll::Ready(());
            }
            transfer.paused_download = Some(cx.waker().clone());
            Poll::Pending
        });
        poll.unwrap_or(Poll::Ready(()))
    }

    /// Returns the same data, which counts as unsent until it is dropped.
    pub fn track_unsent(self: &Arc<Self>, data: Bytes) -> Bytes {
        self.record_download(|unsent_bytes| unsent_bytes + data.len().max(MIN_PART_BYTES));
        Bytes::from_owner(UnsentPart { data, transfer: self.clone() })
    }

    fn record_download(&self, new_unsent_bytes: impl FnOnce(usize) -> usize) {
        let mut state = self.usage.lock();
        let Some(transfer) = state.transfers.get_mut(&self.id) else { return };
        transfer.unsent_bytes = new_unsent_bytes(transfer.unsent_bytes);
        transfer.last_progress = Instant::now();
        if let Some(download) = transfer.paused_download.take() {
            download.wake();
        }
        state.last_progress = Instant::now();
        // The charge for received data is released, because the client's HTTP/2 window updates are read but not kept.
        state.settle_input();
    }

    fn change_state<T>(&self, change: impl FnOnce(&mut TransferState) -> T) -> Option<T> {
        self.usage.lock().transfers.get_mut(&self.id).map(change)
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.record_upload(UploadState::Idle);
        let mut state = self.usage.lock();
        state.transfers.remove(&self.id);
        state.last_progress = Instant::now();
    }
}

impl AsRef<[u8]> for UnsentPart {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnsentPart {
    fn drop(&mut self) {
        self.transfer.record_download(|unsent_bytes| unsent_bytes - self.data.len().max(MIN_PART_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::limits::memory_budget::{ClientLimits, MemoryBudget};
    use crate::serving::forwarded_headers::ClientConnection;

    #[tokio::test(start_paused = true)]
    async fn requests_delay_the_end_of_an_idle_connection() {
        let seconds = Duration::from_secs;
        for (version, expected) in [(Version::HTTP_2, Some(seconds(100))), (Version::HTTP_11, None)] {
            let connection = ClientConnection { address: [192, 0, 2, 1].into(), port: 80, uses_tls: false };
            let budget = MemoryBudget::new(ClientLimits::default(), Default::default());
            let (usage, start) = (ConnectionUsage::open(budget, connection).unwrap(), Instant::now());
            let send_request = async {
                sleep(seconds(40)).await;
                let request = Request::get("/").version(version).body(String::new()).unwrap();
                Transfer::begin(&usage, connection.address, &request);
            };
            let (idle, ()) =
                tokio::join!(timeout(seconds(600), usage.wait_until_idle(seconds(60))), send_request);
            assert_eq!(idle.ok().map(|()| start.elapsed()), expected);
        }
    }
}
