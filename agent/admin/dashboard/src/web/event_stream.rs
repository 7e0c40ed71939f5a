//! Signals changes of the cluster to browsers as server-sent events. A browser then requests its page again.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use http::{StatusCode, header};
use tokio::time::sleep;

use crate::pages::handler::HandlerState;

/// Maximum number of concurrent event streams. Each of them holds a connection.
pub(crate) const MAX_EVENT_STREAMS: usize = 64;
/// Regular keep-alive comments reveal connections that broke silently.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A stream that needs a token ends after this time. Browsers open it again, and the token is checked again.
const MAX_SIGNED_IN_DURATION: Duration = Duration::from_secs(300);
/// Changes within this time share one signal.
const SIGNAL_DELAY: Duration = Duration::from_millis(500);

/// Opens an event stream, or answers 503 if there are already `MAX_EVENT_STREAMS`.
pub(crate) fn event_stream_response(state: &HandlerState, is_open: bool) -> Response {
    let Ok(permit) = state.stream_permits.clone().try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "30")], "too many viewers\n")
            .into_response();
    };
    let guards = (permit, state.page_data.register_viewer());
    let stream =
        stream::unfold((state.page_data.subscribe(), guards), |((mut cache, mut raft), guards)| async move {
            tokio::select! {
                changed = cache.changed() => changed.ok()?,
                // This fails when the agent stops. An open stream would delay the shutdown of the server.
                Err(_) = async { raft.wait_for(|_| false).await.map(drop) } => return None,
            }
            sleep(SIGNAL_DELAY).await;
            cache.mark_unchanged();
            Some((Ok::<_, Infallible>(Event::default().data("changed")), ((cache, raft), guards)))
        });
    let mut allows_anonymous = state.config.allows_anonymous.clone();
    let stream = stream.take_until(async move {
        if !is_open {
            sleep(MAX_SIGNED_IN_DURATION).await;
        } else if allows_anonymous.wait_for(|is_allowed| !is_allowed).await.is_err() {
            pending::<()>().await;
        }
    });
    Sse::new(stream).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL)).into_response()
}
