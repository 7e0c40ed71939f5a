//! Runs the controller for the certificates of sites while this node leads.

use std::path::Path;
use std::sync::Arc;

use bramble_control_plane::ControlPlane;
use bramble_control_plane::peers::node_client::system_user;
use site_certificates::CertificateController;

use store::run_while_leading;

pub fn start_site_certificates(plane: &ControlPlane, data_dir: &Path) {
    let controller = CertificateController {
        client: plane.api_server.in_process_client(system_user()),
        kv: Arc::new(plane.store.clone()),
        sites: plane.sites.clone(),
        members: plane.roster.subscribe(),
        cluster_host: cluster::pki::CLUSTER_LOCAL_NAME,
        budget_file: data_dir.join("certificate-budgets.json"),
        faults: plane.faults.clone(),
    };
    let store_status = plane.store.status();
    plane
        .task_spawner()
        .spawn_until_shutdown(async move { run_while_leading(store_status, || controller.run()).await });
}
