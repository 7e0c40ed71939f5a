//! Remembers the newest encoded watch events. Each watcher would otherwise encode the same change again, which for protobuf
//! includes the decoding of the stored JSON.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use resources::KindDescriptor;

use super::response_format::ResponseFormat;
use crate::status::Result;
use crate::verbs::ObjectChange;

const MAX_CACHED_EVENTS: usize = 16;
const MAX_CACHED_OBJECT_BYTES: usize = 16 << 10;

struct CachedEvent {
    format: ResponseFormat,
    kind: Arc<KindDescriptor>,
    change: ObjectChange,
    encoded: Bytes,
}

impl CachedEvent {
    fn is_encoding_of(
        &self,
        format: &ResponseFormat,
        kind: &Arc<KindDescriptor>,
        change: &ObjectChange,
    ) -> bool {
        self.format == *format && Arc::ptr_eq(&self.kind, kind) && self.change == *change
    }
}

static EVENTS: Mutex<VecDeque<CachedEvent>> = Mutex::new(VecDeque::new());

/// Encodes a change in a format other than a Table, whose ages and columns differ between watchers.
pub(super) fn encode_shared_event(
    format: &ResponseFormat,
    kind: &Arc<KindDescriptor>,
    change: ObjectChange,
) -> Result<Bytes> {
    if let Some(event) = EVENTS.lock().iter().find(|event| event.is_encoding_of(format, kind, &change)) {
        return Ok(event.encoded.clone());
    }
    let encoded = format.encode_change(kind, &change, false)?;
    if change.record.value.len() <= MAX_CACHED_OBJECT_BYTES {
        let mut events = EVENTS.lock();
        events.truncate(MAX_CACHED_EVENTS - 1);
        events.push_front(CachedEvent {
            format: *format,
            kind: Arc::clone(kind),
            change,
            encoded: encoded.clone(),
        });
    }
    Ok(encoded)
}
