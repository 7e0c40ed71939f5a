//! Writes events to the API in the background. All components of the agent use it.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use kube_core::params::Patch;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::events::aggregator::{EventAggregator, EventWrite, single_event};
use crate::{ApiClient, ApiError, ApiEvent, ResourceApi};

/// Maximum number of events that wait to be written. Further events are dropped, because nothing depends on
/// them.
const EVENT_QUEUE_CAPACITY: usize = 256;
/// The maximum length of a message in characters. Longer ones are cut off.
const MAX_MESSAGE_CHARS: usize = 1024;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Records events without blocking the caller. Clones share one queue.
#[derive(Clone, Debug)]
pub struct EventRecorder {
    queue: mpsc::Sender<(Timestamp, ApiEvent)>,
}

impl EventRecorder {
    /// Returns a recorder, and the task that writes its events until all clones of the recorder are dropped.
    pub fn new(client: ApiClient) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (queue, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        (Self { queue }, write_events(client, events))
    }

    /// Queues an event. Drops it if the queue is full.
    pub fn record(&self, mut event: ApiEvent) {
        truncate_message(&mut event);
        if let Err(error) = self.queue.try_send((Timestamp::now(), event)) {
            tracing::debug!(%error, "dropped event");
        }
    }
}

/// Writes an event at once, for callers that have to know whether it was lost.
pub async fn create_event(client: &ApiClient, mut event: ApiEvent) -> Result<(), ApiError> {
    truncate_message(&mut event);
    let event = single_event(event, Timestamp::now());
    let namespace = event.metadata.namespace.as_deref().unwrap_or_default();
    ResourceApi::<Event>::namespaced(client.clone(), namespace).create(&event).await.map(drop)
}

fn truncate_message(event: &mut ApiEvent) {
    event.message = event.message.chars().take(MAX_MESSAGE_CHARS).collect();
}

async fn write_events(client: ApiClient, mut events: mpsc::Receiver<(Timestamp, ApiEvent)>) {
    let mut aggregator = EventAggregator::default();
    loop {
        tokio::select! {
            event = events.recv() => match event {
                Some((time, event)) => aggregator.add(event, time, Instant::now()),
                None => return,
            },
            () = sys::sleep_until_deadline(aggregator.next_write_at()) => {}
        }
        while let Some(write) = aggregator.take_due_write(Instant::now()) {
            write_event(&client, write, &mut aggregator).await;
        }
    }
}

async fn write_event(client: &ApiClient, write: EventWrite, aggregator: &mut EventAggregator) {
    let (EventWrite::Create(event) | EventWrite::UpdateCount(event)) = &write;
    let name = event.metadata.name.as_deref().unwrap_or_default();
    let namespace = event.metadata.namespace.as_deref().unwrap_or_default();
    let api: ResourceApi<Event> = ResourceApi::namespaced(client.clone(), namespace);
    let request = async {
        match &write {
            EventWrite::Create(event) => api.create(event).await,
            EventWrite::UpdateCount(event) => {
                let patch = json!({"count": event.count, "lastTimestamp": event.last_timestamp, "message": event.message});
                api.patch(name, &Patch::Merge(patch)).await
            }
        }
    };
    let result = timeout(WRITE_TIMEOUT, request).await;
    let Err(error) = result.unwrap_or_else(|elapsed| Err(ApiError::Service(Box::new(elapsed)))) else {
        return;
    };
    match &write {
        EventWrite::UpdateCount(_) if error.status_code() == Some(404) => {
            aggregator.restart(name, Instant::now());
            return;
        }
        // The next repetition writes the count.
        EventWrite::UpdateCount(_) => {}
        EventWrite::Create(_) => aggregator.forget(name),
    }
    tracing::debug!(%error, event = name, "failed to write event");
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use bytes::Bytes;
    use http::{Method, Request, Response};
    use http_body_util::Full;
    use k8s_openapi::api::core::v1::Pod;
    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::*;

    /// Returns a client, and the methods of the requests that it has sent. The fake server responds after
    /// `delay`. Its response to a patch has the status `patch_code`.
    fn recording_client(patch_code: u16, delay: Duration) -> (ApiClient, Arc<Mutex<Vec<Method>>>) {
        let methods = Arc::new(Mutex::new(Vec::new()));
        let method_log = methods.clone();
        let client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
            let code = if request.method() == Method::PATCH { patch_code } else { 201 };
            method_log.lock().push(request.method().clone());
            async move {
                sleep(delay).await;
                let body = json!({"code": code}).to_string();
                Ok::<_, Infallible>(Response::builder().status(code).body(Full::<Bytes>::from(body)).unwrap())
            }
        }));
        (client, methods)
    }

    fn pod_event(message: String) -> ApiEvent {
        ApiEvent::warning("c", &Pod::default(), "Failed", message)
    }

    #[tokio::test(start_paused = true)]
    async fn expired_event_is_created_again() {
        for (patch_code, expected) in [
            (200, vec![Method::POST, Method::PATCH]),
            (404, vec![Method::POST, Method::PATCH, Method::POST]),
            (500, vec![Method::POST, Method::PATCH]),
        ] {
            let (client, methods) = recording_client(patch_code, Duration::ZERO);
            let (recorder, event_writer) = EventRecorder::new(client);
            tokio::spawn(event_writer);
            for _ in 0..3 {
                recorder.record(pod_event("m".to_owned()));
            }
            sleep(Duration::from_secs(3600)).await;
            assert_eq!(*methods.lock(), expected, "{patch_code}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_dropped_while_the_server_does_not_answer() {
        let (client, methods) = recording_client(200, Duration::from_secs(3600));
        let (recorder, event_writer) = EventRecorder::new(client);
        tokio::spawn(event_writer);
        for number in 0..2 * EVENT_QUEUE_CAPACITY {
            recorder.record(pod_event(number.to_string()));
        }
        assert_eq!(recorder.queue.capacity(), 0);
        sleep(2 * WRITE_TIMEOUT - Duration::from_secs(1)).await;
        assert_eq!(methods.lock().len(), 2, "the second write starts after the first timeout");
    }
}
