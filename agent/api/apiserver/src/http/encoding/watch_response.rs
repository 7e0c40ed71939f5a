//! Streams the events of a watch to the client, as JSON lines or protobuf messages.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Response, StatusCode, header};
use resources::KindDescriptor;
use serde_json::json;
use store::{KvEvent, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::http::encoding::event_cache::encode_shared_event;
use crate::http::encoding::node_projection::NodeProjection;
use crate::http::encoding::response_format::{ObjectView, ResponseFormat};
use crate::http::encoding::unread_responses::{charged_chunk, end_when_unread};
use crate::request::{PoolPermit, QueryParams, RequestAccount, RequestContext, ResourceVersionMatch};
use crate::status::{Result, Status};
use crate::storage::is_system_user;
use crate::verbs::{ObjectChange, ObjectWatch, ResourceVerbs, SelectionPredicate, WatchStart};

/// How often an idle watch sends a bookmark with the current revision.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum duration in seconds of a watch without `timeoutSeconds`. A random time up to the same length is
/// added, so that clients do not all reconnect at once.
const MIN_WATCH_SECONDS: u64 = 1800;
const MAX_BATCH_EVENTS: usize = 256;
/// A batch may exceed this by one event.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// The parsed query parameters of a watch.
struct WatchParams {
    start: WatchStart,
    /// Send a bookmark after the existing objects.
    bookmark_initial_events: bool,
    bookmarks: bool,
    /// Send a bookmark after the changes that the store already has. With this extension of Bramble, a client learns at once
    /// that a quiet kind has not changed.
    bookmark_progress: bool,
    timeout: Duration,
}

impl WatchParams {
    fn from_query(query: &QueryParams) -> Result<Self> {
        let bookmarks = query.get_bool("allowWatchBookmarks");
        let revision = query.resource_version()?;
        let version_match = query.resource_version_match()?;
        let seconds =
            query.get_integer("timeoutSeconds")?.and_then(|s| u64::try_from(s).ok()).filter(|s| *s > 0);
        let timeout = Duration::from_secs(
            seconds.unwrap_or_else(|| MIN_WATCH_SECONDS + rand::random_range(0..MIN_WATCH_SECONDS)),
        );
        let send_initial_events = query.get("sendInitialEvents").map(|_| query.get_bool("sendInitialEvents"));
        if send_initial_events.is_some() && version_match != Some(ResourceVersionMatch::NotOlderThan) {
            return Err(forbidden_list_option(
                "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
            ));
        }
        if send_initial_events.is_none() && version_match.is_some() {
            return Err(forbidden_list_option(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        }
        let (start, bookmark_initial_events) = match send_initial_events {
            Some(true) => (WatchStart::Existing { min_revision: revision }, bookmarks),
            // For older clients, a watch without a revision starts with the existing objects.
            None if revision.is_none() => (WatchStart::Existing { min_revision: None }, false),
            _ => (WatchStart::After(revision), false),
        };
        let bookmark_progress = bookmarks && query.get_bool("sendProgressBookmark");
        Ok(Self { start, bookmark_initial_events, bookmarks, bookmark_progress, timeout })
    }
}

fn forbidden_list_option(message: &str) -> Status {
    Status::unprocessable(format!(
        "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Forbidden: {message}"
    ))
}

/// Answers a watch. Invalid requests get an error status. Later errors, for example an expired revision, are
/// `ERROR` events in a response with status 200, as upstream: clients list again only after an `ERROR` event.
pub(in crate::http) async fn watch_response(
    verbs: &ResourceVerbs,
    context: &RequestContext,
    format: ResponseFormat,
    projection: Option<NodeProjection>,
    is_leader: watch::Receiver<bool>,
) -> Result<Response<Body>> {
    let (target, kind) = (&context.target, &context.target.kind);
    let mut selection = SelectionPredicate::from_query(kind, &context.query)?;
    if let Some(name) = &target.name {
        selection = selection.with_name(kind, name)?;
    }
    let params = WatchParams::from_query(&context.query)?;
    let account = RequestAccount::current();
    let watch_permit = account.reserve_watch()?;
    let body = match verbs.watch(target, selection, params.start).await {
        Ok(watch) => {
            let user = &context.user;
            let is_low_priority = is_system_user(user);
            let mut stream = WatchStream::new(
                Arc::clone(kind),
                format,
                projection,
                watch,
                &params,
                is_leader,
                is_low_priority,
            );
            let initial_events = account.take_permit().filter(|_| stream.watch.has_existing());
            stream.memory = WatchMemory { account, _watch: watch_permit, initial_events, batch: None };
            end_when_unread(Body::from_stream(stream.into_chunks()))
        }
        Err(status) if status.code == StatusCode::TOO_MANY_REQUESTS => return Err(status),
        Err(status) => Body::from(format.encode_event("ERROR", &status.to_value())?),
    };
    let mut response = Response::new(body);
    let media_type = HeaderValue::from_static(format.watch_media_type());
    response.headers_mut().insert(header::CONTENT_TYPE, media_type);
    Ok(response)
}

/// What a watch has of its client's budget.
#[derive(Default)]
struct WatchMemory {
    account: RequestAccount,
    _watch: Option<PoolPermit>,
    /// The watch counts as a list until it has encoded the existing objects.
    initial_events: Option<PoolPermit>,
    /// One permit covers all events of the next batch. Watches that each waited for a second one could block each other.
    batch: Option<PoolPermit>,
}

struct WatchStream {
    memory: WatchMemory,
    kind: Arc<KindDescriptor>,
    format: ResponseFormat,
    projection: Option<NodeProjection>,
    watch: ObjectWatch,
    /// Revision of the bookmark after the existing objects; `None` if there is none or it was sent.
    initial_bookmark: Option<Revision>,
    /// A bookmark is due when the watch has reached this revision; `None` if none was requested or it was sent.
    progress_bookmark: Option<Revision>,
    encoded_events: VecDeque<Bytes>,
    /// Completes at the timeout or at the loss of the leadership. A future for each event would register its timer each time.
    end: BoxFuture<'static, ()>,
    bookmarks: Option<Interval>,
    last_bookmark: Revision,
    columns_sent: bool,
    /// In-process watchers are served last: they do most work per event and would delay external clients.
    is_low_priority: bool,
    /// The store's revision when a watch of low priority last yielded. Earlier events do not yield again, because one
    /// event for each round of a busy runtime would leave the controllers far behind.
    yielded_revision: Revision,
    is_finished: bool,
}

impl WatchStream {
    fn new(
        kind: Arc<KindDescriptor>,
        format: ResponseFormat,
        projection: Option<NodeProjection>,
        watch: ObjectWatch,
        params: &WatchParams,
        mut is_leader: watch::Receiver<bool>,
        is_low_priority: bool,
    ) -> Self {
        let deadline = Instant::now() + params.timeout;
        let end = Box::pin(async move {
            let _ = tokio::time::timeout_at(deadline, is_leader.wait_for(|is_leader| !is_leader)).await;
        });
        let bookmarks = params.bookmarks.then(|| {
            let mut interval =
                tokio::time::interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
            interval
        });
        Self {
            memory: WatchMemory::default(),
            kind,
            format,
            projection,
            initial_bookmark: params.bookmark_initial_events.then_some(watch.start_revision),
            progress_bookmark: params.bookmark_progress.then_some(watch.store_revision),
            last_bookmark: watch.start_revision,
            watch,
            encoded_events: VecDeque::new(),
            end,
            bookmarks,
            columns_sent: false,
            is_low_priority,
            yielded_revision: 0,
            is_finished: false,
        }
    }

    fn into_chunks(self) -> impl futures::Stream<Item = std::result::Result<Bytes, Infallible>> + Send {
        // An idle leader has over 100 watches. The boxes keep the future of a waiting watch small.
        futures::stream::unfold(Box::new(self), |mut stream| async move {
            let bytes = stream.next().await?;
            Some((Ok(bytes), stream))
        })
    }

    /// Returns the next batch of events, or `None` at the end of the watch.
    async fn next(&mut self) -> Option<Bytes> {
        Box::pin(self.encode_initial_events()).await;
        while self.encoded_events.is_empty() && !self.is_finished {
            self.process_next().await;
        }
        let count = self.encoded_events.len().min(MAX_BATCH_EVENTS);
        let batch: Vec<Bytes> = self.encoded_events.drain(..count).collect();
        let chunk = match batch.as_slice() {
            [] => return None,
            [event] => event.clone(),
            many => many.concat().into(),
        };
        let Some(mut permit) = self.memory.batch.take() else { return Some(chunk) };
        permit.set_bytes(chunk.len());
        Some(charged_chunk(chunk, Arc::new(permit)))
    }

    /// Encodes the next existing objects, but only as many as the client reads at once. So a client that does
    /// not read costs little memory.
    async fn encode_initial_events(&mut self) {
        let mut bytes = 0;
        while self.encoded_events.len() < MAX_BATCH_EVENTS && bytes < MAX_BATCH_BYTES && !self.is_finished {
            let result = if let Some(record) = self.watch.next_existing().await {
                match record {
                    Ok(record) => {
                        let revision = record.mod_revision;
                        self.push_change(ObjectChange { event_type: "ADDED", record, revision }).await
                    }
                    Err(status) => Err(status),
                }
            } else if let Some(revision) = self.initial_bookmark.take() {
                self.push_bookmark_event(revision, true)
            } else {
                self.memory.initial_events = None;
                return;
            };
            if let Err(status) = result {
                self.end_with_error(&status);
            }
            bytes += self.encoded_events.back().map_or(0, Bytes::len);
        }
    }

    async fn process_next(&mut self) {
        enum WatchStep {
            Event(Option<Arc<KvEvent>>),
            Bookmark,
            CheckProgress,
            End,
        }
        let next = tokio::select! {
            event = self.watch.next_event() => WatchStep::Event(event),
            () = wait_for_bookmark(&mut self.bookmarks) => WatchStep::Bookmark,
            // `next_event` does not return after it has skipped the last event that the selectors exclude.
            () = tokio::task::yield_now(), if self.progress_bookmark.is_some() => WatchStep::CheckProgress,
            () = &mut self.end => WatchStep::End,
        };
        match next {
            WatchStep::Event(Some(event)) => {
                if self.is_low_priority && event.revision > self.yielded_revision {
                    self.yielded_revision = self.watch.current_store_revision();
                    tokio::task::yield_now().await;
                }
                if let Err(status) = Box::pin(self.push_store_event(event)).await {
                    self.end_with_error(&status);
                }
            }
            WatchStep::Bookmark => {
                let revision = self.watch.progress_revision();
                if revision > self.last_bookmark && self.push_bookmark_event(revision, false).is_err() {
                    self.is_finished = true;
                }
            }
            WatchStep::CheckProgress => {
                let revision = self.watch.progress_revision();
                if self.progress_bookmark.take_if(|due_revision| revision >= *due_revision).is_some() {
                    self.is_finished = self.push_bookmark_event(revision, false).is_err();
                }
            }
            WatchStep::Event(None) | WatchStep::End => self.is_finished = true,
        }
    }

    async fn push_store_event(&mut self, event: Arc<KvEvent>) -> Result<()> {
        match self.watch.read_change(event).await? {
            Some(change) => self.push_change(change).await,
            None => Ok(()),
        }
    }

    async fn push_change(&mut self, mut change: ObjectChange) -> Result<()> {
        if self.memory.batch.is_none() {
            self.memory.batch = self.memory.account.reserve_events(change.record.value.len()).await?;
        }
        if let Some(projection) = &self.projection {
            projection.reduce_record(&mut change.record)?;
        }
        // Only this watch sends its existing objects now, so they would needlessly displace shared events.
        let is_existing_object = change.revision <= self.watch.start_revision;
        let encoded_event = if is_existing_object || self.format.view.is_table() {
            self.format.encode_change(&self.kind, &change, !self.columns_sent)?
        } else {
            encode_shared_event(&self.format, &self.kind, change)?
        };
        self.columns_sent = true;
        self.encoded_events.push_back(encoded_event);
        Ok(())
    }

    fn push_bookmark_event(&mut self, revision: Revision, is_initial: bool) -> Result<()> {
        let mut meta = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if is_initial {
            meta["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({"kind": self.kind.kind, "apiVersion": self.kind.api_version(), "metadata": meta});
        let object = match self.format.view {
            ObjectView::Table(_) => {
                // The bookmark of a Table is a Table with one row. The row has no cells, and the bookmark as
                // its object.
                let mut table = self.format.convert_object(&self.kind, object.clone(), !self.columns_sent);
                self.columns_sent = true;
                table["metadata"] = json!({"resourceVersion": revision.to_string()});
                table
            }
            _ => self.format.convert_object(&self.kind, object, false),
        };
        self.last_bookmark = revision;
        self.encoded_events.push_back(self.format.encode_event("BOOKMARK", &object)?);
        Ok(())
    }

    fn end_with_error(&mut self, status: &Status) {
        self.is_finished = true;
        self.encoded_events.extend(self.format.encode_event("ERROR", &status.to_value()));
    }
}

/// Waits until the next bookmark is due, or forever without bookmarks.
async fn wait_for_bookmark(bookmarks: &mut Option<Interval>) {
    match bookmarks {
        Some(interval) => {
            interval.tick().await;
        }
        None => std::future::pending().await,
    }
}
