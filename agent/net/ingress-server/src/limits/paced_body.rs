//! Passes a response on only as fast as the client receives it.
//!
//! A download begins with small buffers. It gets large ones after the client has received a part, if there is room.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use hyper::body::{Body, Frame, SizeHint};
use tower::BoxError;

use crate::limits::memory_budget::ChargePurpose;
use crate::limits::message_limits::{LARGE_BUFFERS_BYTES, MAX_HEADER_BYTES, header_memory_bytes};
use crate::limits::transfer::Transfer;
use crate::serving::endpoint_stream::ReadLimit;
use crate::serving::message_body::ResponseBody;

/// The next part is taken when fewer bytes wait for the client.
const SMALL_UNSENT_LIMIT: usize = 4 << 10;
const LARGE_UNSENT_LIMIT: usize = MAX_HEADER_BYTES;
/// A download asks for large buffers each time that it has passed on this much. It is more than the kernel accepts for a
/// client that reads nothing.
const BYTES_BEFORE_LARGE_BUFFERS: usize = 512 << 10;

pub struct PacedBody {
    body: ResponseBody,
    /// `None` for the empty response to a refused request.
    transfer: Option<Arc<Transfer>>,
    /// Exists while the reads from an endpoint with HTTP/1 are small.
    read_limit: Option<ReadLimit>,
    unsent_limit: usize,
    bytes_with_small_buffers: usize,
}

impl PacedBody {
    pub fn wrap_response(
        mut response: Response<ResponseBody>,
        transfer: Option<Arc<Transfer>>,
    ) -> Response<Self> {
        if let Some(transfer) = &transfer {
            transfer.add_charge(header_memory_bytes(response.headers()));
        }
        let read_limit = response.extensions_mut().remove();
        let unsent_limit = SMALL_UNSENT_LIMIT;
        response.map(|body| Self { body, transfer, read_limit, unsent_limit, bytes_with_small_buffers: 0 })
    }
}

impl Body for PacedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Some(transfer) = &this.transfer else { return Pin::new(&mut this.body).poll_frame(cx) };
        ready!(transfer.poll_unsent_below(cx, this.unsent_limit));
        if this.bytes_with_small_buffers >= BYTES_BEFORE_LARGE_BUFFERS {
            this.bytes_with_small_buffers = 0;
            let has_room =
                |_: &mut ReadLimit| transfer.try_add_charge(ChargePurpose::LargeBuffers, LARGE_BUFFERS_BYTES);
            if let Some(read_limit) = this.read_limit.take_if(has_room) {
                read_limit.set(MAX_HEADER_BYTES);
                this.unsent_limit = LARGE_UNSENT_LIMIT;
            }
        }
        Pin::new(&mut this.body).poll_frame(cx).map_ok(|frame| {
            frame.map_data(|data| {
                this.bytes_with_small_buffers += data.len();
                transfer.track_unsent(data)
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
