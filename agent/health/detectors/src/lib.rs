//! Finds what does not work although no part of the agent has failed, and no watched object shows it.
//!
//! Each detector is a task that records its faults in the node's [`problem_kinds::FaultRegistry`]. A detector measures: it
//! reads counters of the kernel, the status of objects, or the answer to a request. It never infers a fault from what is
//! merely unusual, because false alarms hide real ones.

mod card_writes;
mod denied_access;
mod failing_webhooks;
mod free_space;
mod mounts;
mod outside_names;
mod restarts;
mod self_test;
mod stalled_listeners;
mod unready_resources;

use std::sync::Arc;

use apiserver::ApiServer;
use problem_kinds::FaultRegistry;
use store::{Kv, Store};

pub use card_writes::report_card_wear;
pub use free_space::{report_disk_space, report_volume_space};
pub use mounts::report_mounts;
pub use outside_names::report_outside_names;
pub use restarts::{AgentRun, report_agent_restarts, report_process_restarts};
pub use self_test::NodeSelfTest;
pub use stalled_listeners::report_stalled_listeners;

/// Runs the detectors of the leader until the future is dropped. `decrypted_store` has the same keys as `store`.
pub async fn report_api_faults(
    api_server: ApiServer,
    store: Store,
    decrypted_store: Arc<dyn Kv>,
    registry: FaultRegistry,
) {
    let _finder = denied_access::report_denied_access(api_server.clone(), &registry);
    tokio::join!(
        unready_resources::report_unready_resources(
            Arc::new(store.clone()),
            decrypted_store,
            registry.clone()
        ),
        failing_webhooks::report_failing_webhooks(api_server, store, registry),
    );
}
