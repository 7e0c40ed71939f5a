//! A client that watches the ConfigMaps of a recording, and resumes its watch again and again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Method, StatusCode};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::time::timeout;

use super::SharedState;
use super::api_connection::ApiConnection;
use super::object_client::{client_number, collection_uri, read_name, read_revision, read_version};
use crate::history::{
    ChangeType, Micros, ObjectChange, ObjectVersion, Operation, Request, Response, Revision, WatchEvent,
    WatchStream,
};

const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Without an event for this long, the watcher resumes its watch over a new connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_EVENTS_PER_STREAM: usize = 200;
/// How many events a resumed watch repeats at most.
const MAX_REPEATED_EVENTS: usize = 5;

pub(super) struct ObjectWatcher {
    shared: Arc<SharedState>,
    index: usize,
    node: usize,
    rng: StdRng,
    /// The revision after which the next stream begins. `None` if that is no longer available.
    next_revision: Option<Revision>,
    /// The newest revision that any stream has reached.
    seen_revision: Revision,
    /// The initial objects of watches are recorded as lists.
    lists: Vec<Operation>,
    streams: Vec<WatchStream>,
}

/// The events of a response, one JSON value per line.
struct EventReader {
    body: Incoming,
    buffer: Vec<u8>,
    idle_timeout: Duration,
}

impl EventReader {
    /// Returns the next event, or `None` at the end or if nothing arrives in time.
    async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return serde_json::from_slice(&line).ok();
            }
            let frame = timeout(self.idle_timeout, self.body.frame()).await.ok()??.ok()?;
            self.buffer.extend_from_slice(frame.data_ref()?);
        }
    }
}

impl ObjectWatcher {
    pub fn new(shared: Arc<SharedState>, index: usize, node: usize, seed: u64) -> Self {
        Self {
            shared,
            index,
            node,
            rng: StdRng::seed_from_u64(seed),
            next_revision: None,
            seen_revision: 0,
            lists: Vec::new(),
            streams: Vec::new(),
        }
    }

    /// Reads the existing objects, so that the watch covers everything that happens from now on.
    pub async fn list_and_watch(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + tests::WAIT_DEADLINE;
        while self.next_revision.is_none() {
            if Instant::now() > deadline {
                return Err(format!("a watch through node {} does not begin", self.node + 1));
            }
            self.watch_once().await;
        }
        Ok(())
    }

    /// Watches until the recording ends. Returns the lists and the streams.
    pub async fn run(mut self) -> Result<(Vec<Operation>, Vec<WatchStream>), String> {
        let mut deadline = None;
        loop {
            let last_revision = self.shared.last_revision.load(Ordering::Relaxed);
            if self.seen_revision >= last_revision {
                return Ok((self.lists, self.streams));
            }
            if last_revision != Revision::MAX {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + tests::WAIT_DEADLINE);
                if Instant::now() > deadline {
                    return Err(format!(
                        "a watch through node {} stays at revision {}, before {last_revision}",
                        self.node + 1,
                        self.seen_revision
                    ));
                }
            }
            self.watch_once().await;
        }
    }

    /// Watches until the stream ends, or for a random number of events.
    async fn watch_once(&mut self) {
        let shared = Arc::clone(&self.shared);
        let Ok(mut connection) = ApiConnection::connect(&shared, self.node).await else {
            tokio::time::sleep(RECONNECT_DELAY).await;
            return;
        };
        let parameters = match self.next_revision {
            Some(revision) => format!("resourceVersion={revision}"),
            None => "sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned(),
        };
        let uri = format!("{}&watch=true&allowWatchBookmarks=true&{parameters}", collection_uri(&shared));
        let start = shared.now();
        let idle_timeout = shared.extend_timeout(IDLE_TIMEOUT);
        let response = timeout(idle_timeout, connection.send(Method::GET, &uri, None)).await;
        let Ok(Ok(response)) = response else { return };
        if response.status() != StatusCode::OK {
            tokio::time::sleep(RECONNECT_DELAY).await;
            return;
        }
        let mut reader = EventReader { body: response.into_body(), buffer: Vec::new(), idle_timeout };
        let after_revision = match self.next_revision {
            Some(revision) => revision,
            None => match self.read_initial_objects(&mut reader, start).await {
                Some(revision) => revision,
                None => return,
            },
        };
        self.seen_revision = self.seen_revision.max(after_revision);
        self.next_revision = Some(after_revision);
        self.read_changes(&mut reader, start, after_revision).await;
    }

    /// Reads the events up to the first bookmark, and records them as a list. Returns its revision.
    async fn read_initial_objects(&mut self, reader: &mut EventReader, start: Micros) -> Option<Revision> {
        let mut items: Vec<(String, ObjectVersion)> = Vec::new();
        loop {
            let event = reader.next().await?;
            let object = &event["object"];
            match event["type"].as_str()? {
                "ADDED" => items.push((read_name(object)?, read_version(object)?)),
                "BOOKMARK" => {
                    let revision = read_revision(object)?;
                    self.lists.push(Operation {
                        client: client_number(self.index),
                        node: client_number(self.node),
                        start,
                        end: self.shared.now(),
                        request: Request::List,
                        response: Response::Listed { revision, items },
                    });
                    return Some(revision);
                }
                _ => return None,
            }
        }
    }

    async fn read_changes(&mut self, reader: &mut EventReader, start: Micros, after_revision: Revision) {
        let mut events: Vec<WatchEvent> = Vec::new();
        let max_events = self.rng.random_range(1..=MAX_EVENTS_PER_STREAM);
        while events.len() < max_events
            && self.seen_revision < self.shared.last_revision.load(Ordering::Relaxed)
        {
            let Some(event) = reader.next().await else { break };
            if event["type"] == "ERROR" {
                // The revision is too old. The next stream begins with the existing objects.
                self.next_revision = None;
                break;
            }
            let Some(event) = parse_event(&event, self.shared.now()) else { break };
            self.seen_revision = self.seen_revision.max(event.revision);
            events.push(event);
        }
        if self.next_revision.is_some() {
            let repeated = self.rng.random_range(0..=MAX_REPEATED_EVENTS);
            let next_event = events.len().checked_sub(repeated + 1).and_then(|index| events.get(index));
            self.next_revision = Some(next_event.map_or(after_revision, |event| event.revision));
        }
        let (client, node) = (client_number(self.index), client_number(self.node));
        self.streams.push(WatchStream { client, node, start, after_revision, events });
    }
}

fn parse_event(event: &Value, time: Micros) -> Option<WatchEvent> {
    let object = &event["object"];
    let revision = read_revision(object)?;
    let change_type = match event["type"].as_str()? {
        "ADDED" => ChangeType::Added,
        "MODIFIED" => ChangeType::Modified,
        "DELETED" => ChangeType::Deleted,
        "BOOKMARK" => return Some(WatchEvent { time, revision, change: None }),
        _ => return None,
    };
    let change = ObjectChange { change_type, key: read_name(object)?, write: read_version(object)?.write };
    Some(WatchEvent { time, revision, change: Some(change) })
}
