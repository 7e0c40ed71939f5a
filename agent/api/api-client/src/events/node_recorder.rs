//! Records events of a node about problems that only its user can solve.

use crate::{ApiClient, ApiEvent, EventRecorder, ResourceApi};
use k8s_openapi::api::core::v1::Node;

/// Records warnings about one node. Repetitions are combined and limited for as long as the recorder exists.
pub struct NodeEventRecorder {
    nodes: ResourceApi<Node>,
    node_name: String,
    recorder: EventRecorder,
}

impl NodeEventRecorder {
    /// Starts the task that writes the events. The task ends after the recorder is dropped.
    pub fn start(client: ApiClient, node_name: &str) -> Self {
        let (recorder, event_writer) = EventRecorder::new(client.clone());
        tokio::spawn(event_writer);
        Self { nodes: ResourceApi::all(client), node_name: node_name.to_owned(), recorder }
    }

    /// Records a warning for each message. Without the API, the messages are only in the log.
    pub async fn record_warnings(&self, reason: &'static str, messages: impl IntoIterator<Item = String>) {
        let node = match self.nodes.get(&self.node_name).await {
            Ok(node) => node,
            Err(error) => return tracing::debug!(%error, reason, "cannot record event of this node"),
        };
        for message in messages {
            self.recorder.record(ApiEvent::warning("bramble", &node, reason, message));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use axum::body::Bytes;
    use http::{Method, Request, Response};
    use http_body_util::Full;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_warning_creates_one_event() {
        let created_events = Arc::new(AtomicUsize::new(0));
        let counter = created_events.clone();
        let client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
            counter.fetch_add(usize::from(request.method() == Method::POST), Ordering::Relaxed);
            async {
                Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(r#"{"metadata": {"name": "node1"}}"#)))
            }
        }));
        let events = NodeEventRecorder::start(client, "node1");
        for _ in 0..3 {
            events.record_warnings("InvalidManifest", ["a.yaml: kind is missing".to_owned()]).await;
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        assert_eq!(created_events.load(Ordering::Relaxed), 1);
    }
}
