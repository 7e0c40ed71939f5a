//! Limits the memory of the requests in progress to a part of the node's memory.
//!
//! Each stage of a request has its own pool. A request never waits for a pool of which it holds bytes, and it leaves the
//! pool of running requests before it calls another server. So requests cannot wait for each other in a cycle.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::fair_pool::{FairPool, PoolPermit};
use crate::status::{Result, Status};

/// A pool has the node's memory divided by this number, within `POOL_BYTES_RANGE`.
const MEMORY_DIVISOR: u64 = 32;
const POOL_BYTES_RANGE: (u64, u64) = (16 << 20, 256 << 20);
/// Upstream lets a request wait as long: a quarter of its timeout for requests.
pub(super) const MAX_QUEUE_TIME: Duration = Duration::from_secs(15);
/// One client can fill half of the queue. The queue is long, because a controller lists all its kinds at once when it starts.
pub(super) const MAX_WAITING_REQUESTS: usize = 2048;
/// The estimated memory of an idle watch.
const WATCH_BYTES: usize = 8 << 10;
/// Nodes have this many times the watches and waiting requests of users. Each node watches all kinds that its components
/// need, and each ConfigMap and Secret of its pods and of all Ingresses. After a power cut, all these watches list at once.
pub(super) const NODE_WATCH_FACTOR: usize = 4;
/// Estimates the memory for decoding and changing an object, as a multiple of its JSON.
pub(crate) const DECODED_SIZE_FACTOR: usize = 8;

tokio::task_local! {
    static CURRENT_ACCOUNT: RequestAccount;
}

/// The memory for the requests of one class of clients.
pub(crate) struct MemoryBudget {
    /// The first bytes of all bodies, until their request runs. In `bodies`, large bodies would displace the small ones.
    uploads: Arc<FairPool>,
    /// Large bodies, until their request runs. They do not wait, because an unread body fills the window of its HTTP/2
    /// connection, and the bodies of running requests could then not arrive.
    bodies: Arc<FairPool>,
    /// Requests from their admission until the client has read the response, or the initial events of a watch.
    requests: Arc<FairPool>,
    /// Requests that have called a webhook, a kubelet or another server. They do not wait, because they would do so in
    /// `requests`, which that server may need for a request of its own.
    external_calls: Arc<FairPool>,
    watches: Arc<FairPool>,
    /// Encoded events that a client has not read.
    events: Arc<FairPool>,
    refusals: watch::Sender<String>,
}

impl MemoryBudget {
    pub fn new(node_memory_bytes: u64, refusals: watch::Sender<String>) -> Arc<Self> {
        Self::with_watch_factor(node_memory_bytes, 1, refusals)
    }

    pub fn for_nodes(node_memory_bytes: u64, refusals: watch::Sender<String>) -> Arc<Self> {
        Self::with_watch_factor(node_memory_bytes, NODE_WATCH_FACTOR, refusals)
    }

    fn with_watch_factor(
        node_memory_bytes: u64,
        watch_factor: usize,
        refusals: watch::Sender<String>,
    ) -> Arc<Self> {
        let bytes =
            (node_memory_bytes / MEMORY_DIVISOR).clamp(POOL_BYTES_RANGE.0, POOL_BYTES_RANGE.1) as usize;
        Arc::new(Self {
            // Pools without a queue are larger, so that a burst is not refused.
            uploads: FairPool::new(2 * bytes, 0),
            bodies: FairPool::new(2 * bytes, 0),
            requests: FairPool::new(bytes, watch_factor * MAX_WAITING_REQUESTS),
            external_calls: FairPool::new(2 * bytes, 0),
            watches: FairPool::new(watch_factor * bytes, 0),
            events: FairPool::new(bytes, usize::MAX),
            refusals,
        })
    }

    pub fn open_account(self: &Arc<Self>, client: &str, abort_token: CancellationToken) -> RequestAccount {
        let (budget, stage) = (Arc::clone(self), Mutex::default());
        RequestAccount(Some(Arc::new(AccountState { budget, client: client.into(), stage, abort_token })))
    }
}

/// Charges the memory of one request to its client. The default has no limits.
#[derive(Clone, Default)]
pub(crate) struct RequestAccount(Option<Arc<AccountState>>);

struct AccountState {
    budget: Arc<MemoryBudget>,
    client: Arc<str>,
    stage: Mutex<RequestStage>,
    abort_token: CancellationToken,
}

#[derive(Default)]
struct RequestStage {
    permit: Option<PoolPermit>,
    has_called_server: bool,
}

impl AccountState {
    /// The report names the client that fills the pool, which may not be the refused one.
    fn refuse(&self, pool: &FairPool, work: &str) -> Status {
        let largest_client = pool.largest_client().unwrap_or_else(|| Arc::clone(&self.client));
        self.budget.refusals.send_replace(format!("{largest_client} has too many {work}"));
        Status::too_many_requests(&format!("the server has no memory for further {work} of {}", self.client))
    }

    fn try_acquire(&self, pool: &Arc<FairPool>, bytes: usize, work: &str) -> Result<PoolPermit> {
        pool.try_acquire(&self.client, bytes).ok_or_else(|| self.refuse(pool, work))
    }

    async fn acquire(&self, pool: &Arc<FairPool>, bytes: usize, work: &str) -> Result<PoolPermit> {
        pool.acquire(&self.client, bytes, MAX_QUEUE_TIME).await.ok_or_else(|| self.refuse(pool, work))
    }
}

impl RequestAccount {
    /// Returns the account of the request that this task handles.
    pub fn current() -> Self {
        CURRENT_ACCOUNT.try_with(Self::clone).unwrap_or_default()
    }

    /// Handles a request with this account.
    pub fn charge_during<F: Future>(&self, request: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT_ACCOUNT.scope(self.clone(), request)
    }

    pub fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the token that aborts the response, unless the request has no limits.
    pub fn abort_token(&self) -> Option<CancellationToken> {
        Some(self.0.as_ref()?.abort_token.clone())
    }

    /// Reserves memory for the first bytes of the request's body, while the body arrives or waits.
    pub fn reserve_upload(&self, bytes: usize) -> Result<Option<PoolPermit>> {
        let Some(state) = &self.0 else { return Ok(None) };
        state.try_acquire(&state.budget.uploads, bytes, "unfinished request bodies").map(Some)
    }

    /// Reserves memory for a large body, until `wait_for_admission` returns.
    pub fn reserve_body(&self, bytes: usize) -> Result<()> {
        let Some(state) = &self.0 else { return Ok(()) };
        state.stage.lock().permit =
            Some(state.try_acquire(&state.budget.bodies, bytes, "large request bodies")?);
        Ok(())
    }

    /// Waits until the request may run with this estimate of its memory.
    pub async fn wait_for_admission(&self, bytes: usize) -> Result<()> {
        let Some(state) = &self.0 else { return Ok(()) };
        let permit = state.acquire(&state.budget.requests, bytes, "requests in progress").await?;
        state.stage.lock().permit = Some(permit);
        Ok(())
    }

    /// Adds memory that the estimate did not include. It delays the client's next requests.
    pub fn add_bytes(&self, bytes: usize) {
        if let Some(state) = &self.0
            && let Some(permit) = &mut state.stage.lock().permit
        {
            permit.set_bytes(permit.bytes().saturating_add(bytes));
        }
    }

    /// Call this before the request is sent to another server. Only the first call of a request can fail.
    pub fn begin_external_call(&self) -> Result<()> {
        let Some(state) = &self.0 else { return Ok(()) };
        let mut stage = state.stage.lock();
        if let Some(bytes) = stage.permit.as_ref().filter(|_| !stage.has_called_server).map(PoolPermit::bytes)
        {
            let work = "requests that wait for webhooks, kubelets or other servers";
            let permit = Some(state.try_acquire(&state.budget.external_calls, bytes, work)?);
            *stage = RequestStage { permit, has_called_server: true };
        }
        Ok(())
    }

    /// Hands the request's memory to its response.
    pub fn take_permit(&self) -> Option<PoolPermit> {
        self.0.as_ref()?.stage.lock().permit.take()
    }

    pub fn reserve_watch(&self) -> Result<Option<PoolPermit>> {
        self.0
            .as_ref()
            .map(|state| state.try_acquire(&state.budget.watches, WATCH_BYTES, "watches"))
            .transpose()
    }

    /// Waits for the memory for encoding events of a watch.
    pub async fn reserve_events(&self, bytes: usize) -> Result<Option<PoolPermit>> {
        let Some(state) = &self.0 else { return Ok(None) };
        state.acquire(&state.budget.events, bytes, "unread watch events").await.map(Some)
    }
}
