//! Decides which limits apply to the client of a request, and estimates the memory of the request.

use std::sync::Arc;

use axum::body::Body;
use http::{Method, Request, header};
use tcp_connections::{ConnectionOwner, ConnectionShare};
use tokio::sync::watch;

use super::encoding::request_body::read_body;
use super::encoding::response_format::header_str;
use crate::authorization::{MASTERS_GROUP, User};
use crate::config::ApiServerConfig;
use crate::request::{DECODED_SIZE_FACTOR, MemoryBudget, RequestAccount, ResourceTarget};
use crate::status::{Result, Status};
use crate::storage::ObjectStorage;

/// The estimated memory of a request without its objects.
pub(super) const REQUEST_BYTES: usize = 64 << 10;
/// The estimated memory of a response that is encoded while the client reads it: its chunks, the compressor, and the
/// buffers of the connection.
pub(super) const STREAMED_RESPONSE_BYTES: usize = 1 << 20;
/// Of the 1,024 connections of a node, the last 128 are for nodes and administrators.
const USER_CONNECTIONS: ConnectionShare = ConnectionShare { max_connections: 256, reserved_for_others: 128 };
const PRIVILEGED_CONNECTIONS: ConnectionShare =
    ConnectionShare { reserved_for_others: 0, ..USER_CONNECTIONS };
const MAX_PROGRAM_NAME_BYTES: usize = 64;
const POD_NAME_EXTRA: &str = "authentication.kubernetes.io/pod-name";

/// Marks a request of a component in the agent's own process.
#[derive(Clone, Copy)]
pub(crate) struct ComponentRequest;

pub(super) struct ClientLimits {
    users: Arc<MemoryBudget>,
    administrators: Arc<MemoryBudget>,
    refusals: watch::Sender<String>,
}

impl ClientLimits {
    pub fn new(config: &ApiServerConfig) -> Self {
        let budget = || MemoryBudget::new(config.node_memory_bytes, config.refusals.clone());
        Self { users: budget(), administrators: budget(), refusals: config.refusals.clone() }
    }

    /// Counts the connection of a request for its client, and returns the account for the request's memory. `user` is the
    /// authenticated one, because impersonation would multiply a client's share.
    pub fn open_account(&self, user: &User, request: &Request<Body>) -> Result<RequestAccount> {
        if request.extensions().get::<ComponentRequest>().is_some() {
            return Ok(RequestAccount::default());
        }
        if user.node_name().is_some() {
            // A node must never miss a heartbeat, and its own code limits its requests.
            self.assign_connection(request, || user.name.clone(), PRIVILEGED_CONNECTIONS)?;
            return Ok(RequestAccount::default());
        }
        let owner = request.extensions().get::<ConnectionOwner>();
        let end_of_connection = owner.map(|owner| owner.refusal().clone()).unwrap_or_default();
        if user.is_in_group(MASTERS_GROUP) {
            // All programs with the administrator's kubeconfig are one user, and kubectl has to work when another fails.
            let program = header_str(request.headers(), header::USER_AGENT).split(['/', ' ']).next();
            let client = match resources::truncate_str(program.unwrap_or_default(), MAX_PROGRAM_NAME_BYTES) {
                "" => user.name.clone(),
                program => format!("{} (program {program})", user.name),
            };
            self.assign_connection(request, || client.clone(), PRIVILEGED_CONNECTIONS)?;
            return Ok(self.administrators.open_account(&client, end_of_connection));
        }
        // The pods of a DaemonSet together can have more connections than one client may have.
        let client = || match user.extra.get(POD_NAME_EXTRA).and_then(|names| names.first()) {
            Some(pod) => format!("{} (pod {pod})", user.name),
            None => user.name.clone(),
        };
        self.assign_connection(request, client, USER_CONNECTIONS)?;
        Ok(self.users.open_account(&user.name, end_of_connection))
    }

    /// The address of a connection is often that of a node that forwards it, so only authentication tells its client.
    fn assign_connection(
        &self,
        request: &Request<Body>,
        client: impl Fn() -> String,
        share: ConnectionShare,
    ) -> Result<()> {
        let owner = request.extensions().get::<ConnectionOwner>();
        owner.map_or(Ok(()), |owner| owner.assign(&client, share)).map_err(|error| {
            self.refusals.send_replace(error.to_string());
            Status::too_many_requests(&format!("the server accepts no further connections of {}", client()))
        })
    }
}

/// Reads the body of a request, and waits until the budget has room for the work on it and on the stored object.
pub(super) async fn admit_with_body(
    request: Request<Body>,
    work: RequestWork,
    max_body_bytes: usize,
) -> Result<Request<Body>> {
    let (parts, body) = request.into_parts();
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    let body = if is_read { Default::default() } else { read_body(body, max_body_bytes).await? };
    let object_bytes = body.len().max(work.stored_bytes) * DECODED_SIZE_FACTOR;
    RequestAccount::current().wait_for_admission(work.base_bytes + object_bytes).await?;
    Ok(Request::from_parts(parts, body.into()))
}

/// What the memory of a request depends on, besides its body.
#[derive(Clone, Copy)]
pub(super) struct RequestWork {
    base_bytes: usize,
    /// The size of the stored object.
    stored_bytes: usize,
}

impl RequestWork {
    pub const WITHOUT_OBJECT: Self = Self { base_bytes: REQUEST_BYTES, stored_bytes: 0 };

    pub fn estimate(verb: &str, target: &ResourceTarget, storage: &ObjectStorage) -> Self {
        match &target.name {
            Some(name) if RequestAccount::current().is_limited() => {
                let stored_bytes = storage.stored_size(&target.kind, target.namespace.as_deref(), name);
                Self { stored_bytes, ..Self::WITHOUT_OBJECT }
            }
            None if verb != "create" => Self { base_bytes: STREAMED_RESPONSE_BYTES, stored_bytes: 0 },
            _ => Self::WITHOUT_OBJECT,
        }
    }
}
