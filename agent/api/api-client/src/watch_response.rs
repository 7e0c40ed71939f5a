//! Decodes the response of a watch: one JSON event per line.

use std::error::Error;
use std::future::ready;
use std::io::{self, ErrorKind};
use std::iter::successors;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use kube_core::{Status, WatchEvent};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;
use tower::BoxError;

use crate::ApiError;
use crate::client::ResponseBody;

/// Maximum size of a watch event. Servers accept objects of 3 MiB, and JSON escapes can make them six times
/// larger.
pub(crate) const MAX_EVENT_BYTES: usize = 32 << 20;
/// A master has about a hundred watches, and most of them only get bookmarks. The buffer grows for larger events.
const INITIAL_BUFFER_BYTES: usize = 512;
const EVENT_TYPES: [&str; 5] = ["ADDED", "MODIFIED", "DELETED", "BOOKMARK", "ERROR"];

/// The events of a watch as JSON text, for [`decode_watch_event`].
pub type EventLines = BoxStream<'static, Result<String, ApiError>>;

pub(crate) fn read_events(body: ResponseBody, max_bytes: usize) -> EventLines {
    let chunks = StreamReader::new(body.into_data_stream().map_err(to_io_error));
    let lines =
        FramedRead::with_capacity(chunks, LinesCodec::new_with_max_length(max_bytes), INITIAL_BUFFER_BYTES);
    Box::pin(lines.filter_map(move |line| {
        ready(match line {
            Ok(line) => Some(Ok(line)),
            Err(LinesCodecError::MaxLineLengthExceeded) => Some(Err(ApiError::EventTooLong(max_bytes))),
            // Some servers and proxies close a watch without a proper end of the HTTP body.
            Err(LinesCodecError::Io(error)) if error.kind() == ErrorKind::UnexpectedEof => None,
            Err(LinesCodecError::Io(error)) => Some(Err(ApiError::ReadEvents(error))),
        })
    }))
}

/// A watch event whose object is not decoded yet. Deserializing `WatchEvent` directly would compile the serde
/// code of each kind twice.
#[derive(Deserialize)]
struct RawWatchEvent<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// Decodes an event of a watch. Returns `None` if the connection ended in the middle of the event.
pub fn decode_watch_event<K: DeserializeOwned>(line: &str) -> Option<Result<WatchEvent<K>, ApiError>> {
    match serde_json::from_str(line).and_then(|event: RawWatchEvent<'_>| decode_object(&event)) {
        Ok(event) => Some(Ok(event)),
        Err(error) if error.is_eof() => None,
        Err(error) => Some(Err(match serde_json::from_str::<Status>(line) {
            Ok(status) => ApiError::Status(Box::new(status)),
            Err(_) => ApiError::InvalidResponse(error),
        })),
    }
}

fn decode_object<K: DeserializeOwned>(event: &RawWatchEvent<'_>) -> Result<WatchEvent<K>, serde_json::Error> {
    let object = event.object.get().as_bytes();
    Ok(match event.kind {
        "ADDED" => WatchEvent::Added(serde_json::from_slice(object)?),
        "MODIFIED" => WatchEvent::Modified(serde_json::from_slice(object)?),
        "DELETED" => WatchEvent::Deleted(serde_json::from_slice(object)?),
        "BOOKMARK" => WatchEvent::Bookmark(serde_json::from_slice(object)?),
        "ERROR" => WatchEvent::Error(serde_json::from_slice(object)?),
        other => return Err(serde::de::Error::unknown_variant(other, &EVENT_TYPES)),
    })
}

fn to_io_error(error: BoxError) -> io::Error {
    let first_error: &(dyn Error + 'static) = &*error;
    let is_eof = successors(Some(first_error), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == ErrorKind::UnexpectedEof);
    io::Error::new(if is_eof { ErrorKind::UnexpectedEof } else { ErrorKind::Other }, error)
}
