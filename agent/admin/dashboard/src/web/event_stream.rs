//! Sends changed sections of the page to browsers as server-sent events.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use http::{StatusCode, header};
use problem_finder::ViewerGuard;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::sleep;

use crate::pages::handler::HandlerState;
use crate::pages::render::PageSection;
use crate::pages::rendered_sections::RenderedSections;

/// Maximum number of concurrent event streams. Each of them holds a connection.
pub(crate) const MAX_EVENT_STREAMS: usize = 64;
/// Regular keep-alive comments reveal connections that broke silently.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A stream that needs a token ends after this time. Browsers open it again, and the token is checked again.
const MAX_SIGNED_IN_DURATION: Duration = Duration::from_secs(300);

/// The state of one event stream.
struct EventStream {
    rendered_sections: watch::Receiver<RenderedSections>,
    sent_versions: [u64; PageSection::ALL.len()],
    queued_events: VecDeque<Event>,
    _permit: OwnedSemaphorePermit,
    _viewers: [ViewerGuard; 2],
}

impl EventStream {
    async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.queued_events.pop_front() {
                return Some(event);
            }
            self.rendered_sections.changed().await.ok()?;
            let rendered_sections = self.rendered_sections.borrow_and_update();
            if rendered_sections.is_closed {
                return None;
            }
            for ((section, rendered_section), sent_version) in
                PageSection::ALL.iter().zip(&rendered_sections.sections).zip(&mut self.sent_versions)
            {
                if rendered_section.version > *sent_version {
                    *sent_version = rendered_section.version;
                    // Browsers ignore events without data, and would keep the old content of the section.
                    let html = if rendered_section.html.is_empty() { "\n" } else { &*rendered_section.html };
                    self.queued_events.push_back(Event::default().event(section.id()).data(html));
                }
            }
        }
    }
}

/// Opens an event stream, or answers 503 if there are already `MAX_EVENT_STREAMS`.
pub(crate) fn event_stream_response(state: &HandlerState, is_open: bool) -> Response {
    let Ok(permit) = state.stream_permits.clone().try_acquire_owned() else {
        let retry = [(header::RETRY_AFTER, "30")];
        return (StatusCode::SERVICE_UNAVAILABLE, retry, "too many viewers: reload the page instead\n")
            .into_response();
    };
    let viewers = state.page_data.register_viewer();
    let mut rendered_sections = state.page_data.subscribe_sections();
    // The page in the browser may be older than the last event.
    rendered_sections.mark_changed();
    let event_stream = EventStream {
        rendered_sections,
        sent_versions: Default::default(),
        queued_events: VecDeque::new(),
        _permit: permit,
        _viewers: viewers,
    };
    let stream = stream::unfold(event_stream, |mut event_stream| async move {
        let event = event_stream.next().await?;
        Some((Ok::<_, Infallible>(event), event_stream))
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
