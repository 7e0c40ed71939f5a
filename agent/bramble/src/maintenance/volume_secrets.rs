//! Keeps and returns the Secrets of local volumes while this node leads.

use std::time::Duration;

use api_client::ApiClient;
use bramble_control_plane::ControlPlane;
use bramble_control_plane::peers::node_client::system_user;
use store::{Kv, KvEvent, Revision, WATCH_RESTART_DELAY, run_while_leading, wait_for_change};
use tokio::time::sleep;
use volume_commands::{delete_unneeded_secrets, sync_volume_secrets};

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
        let result = Box::pin(sync_volume_secrets(client)).await;
        if let Err(error) = &result {
            tracing::warn!(error = format!("{error:#}"), "cannot sync secrets of volumes");
        }
        tokio::select! {
            () = wait_for_change(kv, "/registry/core/secrets/", revision) => {}
            () = wait_for_change(kv, "/registry/core/persistentvolumes/", revision) => {}
            () = wait_for_change(kv, "/registry/core/persistentvolumeclaims/", revision) => {}
            () = wait_for_pod_with_claim(kv, revision) => {}
            () = sleep(RETRY_DELAY), if result.is_err() => {}
        }
    }
}

/// The Secrets of a pod cannot change, so only its creation counts.
async fn wait_for_pod_with_claim(kv: &dyn Kv, revision: Revision) {
    let is_new_user = |event: &KvEvent| {
        let pod = event.current.as_ref().filter(|_| event.previous.is_none());
        pod.is_some_and(|pod| String::from_utf8_lossy(&pod.value).contains("persistentVolumeClaim"))
    };
    if let Ok(mut changes) = kv.watch("/registry/core/pods/", revision) {
        while changes.next().await.is_some_and(|event| !is_new_user(&event)) {}
    }
    sleep(WATCH_RESTART_DELAY).await;
}

async fn clean_up_regularly(client: &ApiClient) {
    loop {
        sleep(CLEANUP_INTERVAL).await;
        if let Err(error) = Box::pin(delete_unneeded_secrets(client)).await {
            tracing::warn!(error = format!("{error:#}"), "cannot delete secrets of erased volumes");
        }
    }
}
