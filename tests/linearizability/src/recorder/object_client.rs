//! A client that reads and writes ConfigMaps at random, and records each operation.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::SharedState;
use super::api_connection::{ApiConnection, ApiResponse, RequestError};
use crate::history::{Micros, ObjectVersion, Operation, Request, Response, Revision};

/// Average time between two requests of a client. It limits the load on the cluster.
const AVERAGE_PAUSE: Duration = Duration::from_millis(40);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

pub(super) struct ObjectClient {
    shared: Arc<SharedState>,
    index: usize,
    /// Index of the node in [`super::RecorderConfig::addresses`].
    node: usize,
    rng: StdRng,
    connection: Option<ApiConnection>,
    /// The version of each key that this client saw last.
    known_versions: HashMap<String, ObjectVersion>,
    pub operations: Vec<Operation>,
}

impl ObjectClient {
    pub fn new(shared: Arc<SharedState>, index: usize, node: usize, seed: u64) -> Self {
        Self {
            shared,
            index,
            node,
            rng: StdRng::seed_from_u64(seed),
            connection: None,
            known_versions: HashMap::new(),
            operations: Vec::new(),
        }
    }

    /// Sends requests until the recording stops.
    pub async fn run(mut self) -> Self {
        while !self.shared.is_stopping.load(Ordering::Relaxed) {
            let request = self.choose_request();
            if let Some(Response::Written(_) | Response::Deleted) = self.execute(request).await {
                self.shared.write_counts[self.index].fetch_add(1, Ordering::Relaxed);
            }
            let pause = AVERAGE_PAUSE.mul_f64(self.rng.random_range(0.0..2.0));
            tokio::time::sleep(pause).await;
        }
        self
    }

    fn choose_request(&mut self) -> Request {
        let keys = self.shared.keys();
        let key = keys.choose(&mut self.rng).cloned().unwrap_or_default();
        let write = self.shared.next_write.fetch_add(1, Ordering::Relaxed);
        let known_version = self.known_versions.get(&key).copied();
        match self.rng.random_range(0..100) {
            0..30 => Request::Get { key },
            30..40 => Request::List,
            40..55 => Request::Create { key, write },
            55..70 => Request::Update { key, write, expected: None },
            70..90 => Request::Update { key, write, expected: known_version },
            90..95 => Request::Delete { key, expected: known_version },
            _ => Request::Delete { key, expected: None },
        }
    }

    /// Executes a request and records it. Returns `None` if it was not sent.
    async fn execute(&mut self, request: Request) -> Option<Response> {
        let shared = Arc::clone(&self.shared);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => match ApiConnection::connect(&shared, self.node).await {
                Ok(connection) => connection,
                Err(_) => {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    return None;
                }
            },
        };
        if !connection.is_ready().await {
            return None;
        }
        let (method, uri, body) = build_request(&shared, &request);
        let start = shared.now();
        let response = match connection.request(&shared, method, &uri, body.as_ref()).await {
            Ok(response) => {
                self.connection = Some(connection);
                interpret_response(&request, &response)
            }
            Err(RequestError::NotSent) => return None,
            Err(RequestError::OutcomeUnknown(error)) => Response::Unknown(error),
        };
        self.record(start, request, response.clone());
        Some(response)
    }

    fn record(&mut self, start: Micros, request: Request, response: Response) {
        if let Some(key) = request.key() {
            let version = match (&response, request.write_id()) {
                (Response::Found(version), _) => Some(*version),
                (Response::Written(revision), Some(write)) => {
                    Some(ObjectVersion { write, revision: *revision })
                }
                _ => None,
            };
            if let Some(version) = version {
                self.known_versions.insert(key.to_owned(), version);
            }
        }
        self.operations.push(Operation {
            client: client_number(self.index),
            node: client_number(self.node),
            start,
            end: self.shared.now(),
            request,
            response,
        });
    }

    /// Lists all objects through a node.
    pub async fn list_through(&mut self, node: usize) -> Result<(), String> {
        (self.node, self.connection) = (node, None);
        self.execute_until("list", |_| Request::List, |response| matches!(response, Response::Listed { .. }))
            .await
            .map(drop)
    }

    /// Creates an object that no other client uses. Returns its revision.
    pub async fn write_last_object(&mut self) -> Result<Revision, String> {
        let create = |shared: &SharedState| {
            let write = shared.next_write.fetch_add(1, Ordering::Relaxed);
            // If the result of an attempt is unknown, the next one needs another name.
            Request::Create { key: format!("{}-end-{write}", shared.config.name), write }
        };
        let is_written = |response: &Response| matches!(response, Response::Written(_));
        match self.execute_until("create", create, is_written).await? {
            Response::Written(revision) => Ok(revision),
            response => Err(response.to_string()),
        }
    }

    async fn execute_until(
        &mut self,
        verb: &str,
        create_request: impl Fn(&SharedState) -> Request,
        is_expected: impl Fn(&Response) -> bool,
    ) -> Result<Response, String> {
        let deadline = Instant::now() + tests::WAIT_DEADLINE;
        let mut last_response = None;
        while Instant::now() < deadline {
            let request = create_request(&self.shared);
            match self.execute(request).await {
                Some(response) if is_expected(&response) => return Ok(response),
                response => last_response = response.or(last_response),
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
        let reason =
            last_response.map_or_else(|| "no connection".to_owned(), |response| response.to_string());
        Err(format!("{verb} through node {} fails after all faults ended: {reason}", self.node + 1))
    }
}

/// The number of a client or node in the history, from its index.
pub(super) fn client_number(index: usize) -> u32 {
    u32::try_from(index + 1).unwrap_or(u32::MAX)
}

/// The path of the recorded objects. The label selector excludes those of other recordings.
pub(super) fn collection_uri(shared: &SharedState) -> String {
    let config = &shared.config;
    format!("/api/v1/namespaces/{}/configmaps?labelSelector=recording%3D{}", config.namespace, config.name)
}

fn build_request(shared: &SharedState, request: &Request) -> (Method, String, Option<Value>) {
    let config = &shared.config;
    let collection = format!("/api/v1/namespaces/{}/configmaps", config.namespace);
    let object = |key: &str, write: u64, expected: &Option<ObjectVersion>| {
        let mut metadata = json!({"name": key, "labels": {"recording": config.name}});
        if let Some(version) = expected {
            metadata["resourceVersion"] = version.revision.to_string().into();
        }
        let data = json!({"write": write.to_string()});
        Some(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}))
    };
    match request {
        Request::Get { key } => (Method::GET, format!("{collection}/{key}"), None),
        Request::List => (Method::GET, collection_uri(shared), None),
        Request::Create { key, write } => (Method::POST, collection, object(key, *write, &None)),
        Request::Update { key, write, expected } => {
            (Method::PUT, format!("{collection}/{key}"), object(key, *write, expected))
        }
        Request::Delete { key, expected } => {
            let options = expected.map(|version| {
                let preconditions = json!({"resourceVersion": version.revision.to_string()});
                json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions})
            });
            (Method::DELETE, format!("{collection}/{key}"), options)
        }
    }
}

fn interpret_response(request: &Request, response: &ApiResponse) -> Response {
    let ApiResponse { status, has_retry_after, body } = response;
    let describe = || {
        let message = body["message"].as_str().unwrap_or("no message");
        format!("{status}: {message}")
    };
    let concerns_object = request.key().is_some_and(|key| body["details"]["name"] == key);
    let interpretation = match (*status, request) {
        (StatusCode::OK | StatusCode::CREATED, request) => interpret_success(request, body),
        (StatusCode::NOT_FOUND, _) if concerns_object => Some(Response::NotFound),
        (StatusCode::CONFLICT, Request::Create { .. }) if body["reason"] == "AlreadyExists" => {
            Some(Response::AlreadyExists)
        }
        (StatusCode::CONFLICT, Request::Update { .. } | Request::Delete { .. }) => Some(Response::Conflict),
        _ if *has_retry_after => Some(Response::Refused(describe())),
        _ if status.is_server_error() => Some(Response::Unknown(describe())),
        _ => None,
    };
    interpretation.unwrap_or_else(|| Response::Unexpected(format!("{}: {body}", describe())))
}

fn interpret_success(request: &Request, body: &Value) -> Option<Response> {
    match request {
        Request::Get { .. } => read_version(body).map(Response::Found),
        Request::List => {
            let items = body["items"].as_array()?.iter();
            let items = items.map(|item| Some((read_name(item)?, read_version(item)?)));
            Some(Response::Listed { revision: read_revision(body)?, items: items.collect::<Option<_>>()? })
        }
        Request::Create { write, .. } | Request::Update { write, .. } => {
            let version = read_version(body).filter(|version| version.write == *write)?;
            Some(Response::Written(version.revision))
        }
        Request::Delete { .. } => Some(Response::Deleted),
    }
}

pub(super) fn read_name(object: &Value) -> Option<String> {
    Some(object["metadata"]["name"].as_str()?.to_owned())
}

pub(super) fn read_revision(object: &Value) -> Option<Revision> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

pub(super) fn read_version(object: &Value) -> Option<ObjectVersion> {
    let write = object["data"]["write"].as_str()?.parse().ok()?;
    Some(ObjectVersion { write, revision: read_revision(object)? })
}
