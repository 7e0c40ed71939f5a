//! Keeps and returns the Secrets of local volumes while this node leads.

use std::collections::BTreeSet;
use std::time::Duration;

use api_client::ApiClient;
use bramble_control_plane::ControlPlane;
use bramble_control_plane::peers::node_client::system_user;
use futures::future::select_all;
use store::{Kv, KvEvent, WATCH_RESTART_DELAY, Watch, run_while_leading};
use tokio::time::{Instant, sleep};
use volume_commands::{RECORD_NAMESPACE, delete_unneeded_secrets, sync_volume_secrets};

const KEY_PREFIX: &str = "/registry/core/";
const WATCHED_RESOURCES: [&str; 4] = ["persistentvolumeclaims", "persistentvolumes", "pods", "secrets"];
/// Changes within this time are handled together.
const SETTLE_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A node erases data without an event in the API, so the leader asks the nodes.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

pub fn start_volume_secrets(plane: &ControlPlane) {
    let (client, store) = (plane.api_server.in_process_client(system_user()), plane.store.clone());
    plane.task_spawner().spawn_until_shutdown(async move {
        let run = || async {
            tokio::join!(sync_after_changes(&client, &store), clean_up_regularly(&client));
        };
        run_while_leading(store.status(), run).await
    });
}

async fn sync_after_changes(client: &ApiClient, kv: &dyn Kv) {
    loop {
        let revision = kv.revision();
        let watch = |resource| kv.watch(&format!("{KEY_PREFIX}{resource}/"), revision);
        if let Ok(watches) = WATCHED_RESOURCES.into_iter().map(watch).collect() {
            follow_changes(client, kv, watches).await;
        }
        sleep(WATCH_RESTART_DELAY).await;
    }
}

/// Syncs all volumes once, and then only the affected ones, because each volume needs several requests. Returns when a watch ends.
async fn follow_changes(client: &ApiClient, kv: &dyn Kv, mut watches: Vec<Box<dyn Watch>>) {
    let mut affected: Option<BTreeSet<String>> = None;
    loop {
        let mut deadline = None;
        match Box::pin(sync_volume_secrets(client, affected.as_ref())).await {
            Ok(()) => affected = Some(BTreeSet::new()),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "cannot sync secrets of volumes");
                deadline = Some(Instant::now() + RETRY_DELAY);
            }
        }
        loop {
            let (event, ..) = tokio::select! {
                event = select_all(watches.iter_mut().map(|watch| watch.next())) => event,
                () = sys::sleep_until_deadline(deadline) => break,
            };
            let Some(event) = event else { return };
            if let Some(name) = find_affected_name(kv, &event) {
                affected.as_mut().map(|names| names.insert(name.to_owned()));
                deadline = deadline.into_iter().chain([Instant::now() + SETTLE_DELAY]).min();
            }
        }
    }
}

/// Returns the name of the volume, or of the namespace with claims, whose Secrets a change can affect.
fn find_affected_name<'a>(kv: &dyn Kv, event: &'a KvEvent) -> Option<&'a str> {
    let (resource, path) = event.key.strip_prefix(KEY_PREFIX)?.split_once('/')?;
    let Some((namespace, name)) = path.split_once('/') else { return Some(path) };
    let is_relevant = match resource {
        "secrets" if namespace == RECORD_NAMESPACE => return Some(name.rsplit_once('.')?.0),
        "secrets" => {
            let claims = format!("{KEY_PREFIX}persistentvolumeclaims/{namespace}/");
            !kv.list(&claims, None, 1).records.is_empty()
        }
        // The Secrets of a pod cannot change, so only its creation counts.
        "pods" => {
            let pod = event.current.as_ref().filter(|_| event.previous.is_none());
            pod.is_some_and(|pod| String::from_utf8_lossy(&pod.value).contains("persistentVolumeClaim"))
        }
        _ => true,
    };
    is_relevant.then_some(namespace)
}

async fn clean_up_regularly(client: &ApiClient) {
    loop {
        sleep(CLEANUP_INTERVAL).await;
        if let Err(error) = Box::pin(delete_unneeded_secrets(client, &[])).await {
            tracing::warn!(error = format!("{error:#}"), "cannot delete secrets of erased volumes");
        }
    }
}
