//! Reports the kubeconfigs that expire soon, while this node leads.

use std::time::Duration;

use bramble_control_plane::ControlPlane;
use bramble_control_plane::peers::node_client::system_user;
use problem_kinds::ProblemKind;
use store::{Kv, run_while_leading, wait_for_change};

const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A kubeconfig gets close to its expiry without an event.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

pub fn start_kubeconfig_expiry_check(plane: &ControlPlane) {
    let (client, store) = (plane.api_server.in_process_client(system_user()), plane.store.clone());
    let faults = plane.task_spawner().faults.clone();
    plane.task_spawner().spawn_until_shutdown(async move {
        let check = || async {
            let reporter =
                faults.add_reporter(Duration::ZERO).judging(&[ProblemKind::CertificateExpiresSoon]);
            loop {
                let revision = store.revision();
                let result = user_access::list_kubeconfigs(&client).await;
                let now = jiff::Timestamp::now();
                match &result {
                    Ok(list) => {
                        reporter.set(list.iter().filter_map(|kubeconfig| kubeconfig.expiry_fault(now)))
                    }
                    Err(error) => tracing::debug!(%error, "cannot list kubeconfigs"),
                }
                tokio::select! {
                    () = wait_for_change(&store, "/registry/rbac.authorization.k8s.io/", revision) => {}
                    () = tokio::time::sleep(if result.is_ok() { CHECK_INTERVAL } else { RETRY_DELAY }) => {}
                }
            }
        };
        run_while_leading(store.status(), check).await
    });
}
