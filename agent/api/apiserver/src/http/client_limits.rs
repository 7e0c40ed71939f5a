//! Decides which limits apply to the client of a request, and estimates the memory of the request.

use std::sync::Arc;

use axum::body::Body;
use http::{Method, Request, header};
use tcp_connections::{ConnectionClient, ConnectionOwner, ConnectionShare};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::encoding::request_body::{SMALL_BODY_BYTES, may_have_aliases, media_type, read_body};
use super::encoding::response_format::header_str;
use super::route::Route;
use crate::authorization::{NODE_LEASE_NAMESPACE, User};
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

/// An extension of a request. The server cancels the token if the client does not read the response. The listener then has to
/// drop what it has buffered of the response.
#[derive(Clone)]
pub struct ResponseAbortToken(pub CancellationToken);

pub(super) struct ClientLimits {
    users: Arc<MemoryBudget>,
    administrators: Arc<MemoryBudget>,
    nodes: Arc<MemoryBudget>,
    /// A heartbeat must not wait for other requests. Without any budget, a node could send any number of large ones.
    heartbeats: Arc<MemoryBudget>,
    refusals: watch::Sender<String>,
}

impl ClientLimits {
    pub fn new(config: &ApiServerConfig) -> Self {
        let budget = || MemoryBudget::new(config.node_memory_bytes, config.refusals.clone());
        Self {
            users: budget(),
            administrators: budget(),
            nodes: MemoryBudget::for_nodes(config.node_memory_bytes, config.refusals.clone()),
            heartbeats: budget(),
            refusals: config.refusals.clone(),
        }
    }

    /// Counts the connection of a request for its client, and returns the account for the request's memory. `user` is the
    /// authenticated one, because impersonation would multiply a client's share.
    pub fn open_account(
        &self,
        user: &User,
        is_administrator: bool,
        route: &Route,
        request: &Request<Body>,
    ) -> Result<RequestAccount> {
        if request.extensions().get::<ComponentRequest>().is_some() {
            return Ok(RequestAccount::default());
        }
        let abort_token = request.extensions().get::<ResponseAbortToken>();
        let abort_token = abort_token.map(|token| token.0.clone()).unwrap_or_default();
        if let Some(node) = user.node_name() {
            self.assign_connection(request, || ConnectionClient::new(&user.name), PRIVILEGED_CONNECTIONS)?;
            let budget =
                if is_heartbeat(node, route, request.method()) { &self.heartbeats } else { &self.nodes };
            return Ok(budget.open_account(&user.name, abort_token));
        }
        if is_administrator {
            // All programs with the administrator's kubeconfig are one user, and kubectl has to work when another fails.
            let program = header_str(request.headers(), header::USER_AGENT).split(['/', ' ']).next();
            let client = match resources::truncate_str(program.unwrap_or_default(), MAX_PROGRAM_NAME_BYTES) {
                "" => user.name.clone(),
                program => format!("{} (program {program})", user.name),
            };
            self.assign_connection(request, || ConnectionClient::new(&client), PRIVILEGED_CONNECTIONS)?;
            return Ok(self.administrators.open_account(&client, abort_token));
        }
        // The pods of a DaemonSet together can have more connections than one client may have.
        let client = || match user.extra.get(POD_NAME_EXTRA).and_then(|names| names.first()) {
            Some(pod) => ConnectionClient {
                name: format!("{} (pod {pod})", user.name),
                group: Some(user.name.clone()),
            },
            None => ConnectionClient::new(&user.name),
        };
        self.assign_connection(request, client, USER_CONNECTIONS)?;
        Ok(self.users.open_account(&user.name, abort_token))
    }

    /// The address of a connection is often that of a node that forwards it, so only authentication tells its client.
    fn assign_connection(
        &self,
        request: &Request<Body>,
        client: impl Fn() -> ConnectionClient,
        share: ConnectionShare,
    ) -> Result<()> {
        let owner = request.extensions().get::<ConnectionOwner>();
        owner.map_or(Ok(()), |owner| owner.assign(&client, share)).map_err(|error| {
            self.refusals.send_replace(error.to_string());
            let name = client().name;
            Status::too_many_requests(&format!("the server accepts no further connections of {name}"))
        })
    }
}

/// Whether a node reads or writes its own Lease or Node.
fn is_heartbeat(node: &str, route: &Route, method: &Method) -> bool {
    let Route::Resource(target) = route else { return false };
    let is_lease = target.kind.is_served_at("coordination.k8s.io", "v1", "leases")
        && target.namespace.as_deref() == Some(NODE_LEASE_NAMESPACE);
    // NodeRestriction checks the name of a new object.
    let is_own = target.name.as_deref().map_or(method == Method::POST, |name| name == node);
    is_own && (is_lease || target.kind.is_served_at("", "v1", "nodes"))
}

/// Reads the body of a request, and waits until the budget has room for the work on it and on the stored object.
pub(super) async fn admit_with_body(
    request: Request<Body>,
    work: RequestWork,
    max_body_bytes: usize,
) -> Result<Request<Body>> {
    let (parts, body) = request.into_parts();
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    let account = RequestAccount::current();
    let _upload_permit = if is_read { None } else { account.reserve_upload(SMALL_BODY_BYTES)? };
    let body = if is_read { Default::default() } else { read_body(body, max_body_bytes).await? };
    let body_bytes =
        if may_have_aliases(&media_type(&parts.headers), &body) { max_body_bytes } else { body.len() };
    let object_bytes = body_bytes.max(work.stored_bytes) * DECODED_SIZE_FACTOR;
    account.wait_for_admission(work.base_bytes + object_bytes).await?;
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
