//! The current agent boots from the disks of nodes that an older agent has written. The scripts in
//! `tests/compatibility/fixtures/node` create these fixtures.

use std::time::Instant;

use agent_socket::{BackupSnapshot, VolumeList, VolumeSummary};
use api_client::node::is_node_ready;
use api_client::pod::is_pod_ready;
use k8s_openapi::api::core::v1::{ContainerStatus, Node, PersistentVolumeClaim, Pod};
use kube_core::ResourceExt;
use serde_json::Value;
use tests::TestCluster;

use crate::lan_server::{LanServer, lan_address};
use crate::state::settings::read_page_status;

/// The claims of `record-volumes`. Each has a Deployment of the same name.
const CLAIMS: [&str; 2] = ["moved", "unmoved"];

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the images of the fixture are for amd64")]
fn node_of_df7a8769_keeps_its_images_containers_and_volumes() {
    let cluster = &boot_fixture("old-node", "df7a8769", 1);
    check_container_restarts_with_its_volumes(cluster);
    check_failed_container_is_remembered(cluster);
    check_images(cluster);
    check_removal(cluster);
    check_agent_log(cluster, 1);
}

/// Both boots are in one test, because they need the same name for their cluster.
#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the images of the fixture are for amd64")]
fn volumes_of_f4480a1e_are_used_and_recovered_from_their_copies() {
    check_volumes_are_used_and_copied(&boot_fixture("old-volumes", "f4480a1e-volumes", 2));
    // The node with the volumes never starts, so the current agent cannot replace the old copies.
    check_recovery_from_old_copies(&boot_fixture("old-volumes", "f4480a1e-volumes", 1));
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the images of the fixture are for amd64")]
fn volumes_of_a33e4d3e_continue_their_histories() {
    check_volumes_are_used_and_copied(&boot_fixture("copy-a33e4d3e", "a33e4d3e-volumes", 2));
    check_recovery_from_old_copies(&boot_fixture("copy-a33e4d3e", "a33e4d3e-volumes", 1));
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the images of the fixture are for amd64")]
fn nightly_backups_are_restored_with_their_recovery_keys() {
    check_restore(&start_fixture_nodes("old-backups", "a33e4d3e-backups", 1));
    check_restore(&start_fixture_nodes("save-25db34d3", "25db34d3-backups", 1));
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the images of the fixture are for amd64")]
fn node_of_25db34d3_keeps_its_settings_certificates_backups_and_deleted_volume() {
    let cluster = &boot_fixture("settings-25db34d3", "25db34d3-settings", 1);
    // The stored problems and the settings name a kind of problem that this version lacks.
    cluster.wait_for_success(1, "kube-config info --json | grep PathMatchingChanged");
    let recorded_settings =
        serde_json::from_str(&read_recorded_file(cluster, "settings.json")).expect("JSON");
    assert_contains_fields(&cluster.kubectl_get("clustersettings cluster")["spec"], &recorded_settings);
    let cluster_address = recorded_settings["clusterAddress"].as_str().expect("an address");
    assert_eq!(read_page_status(cluster, cluster_address), "401");
    check_home_certificates(cluster);
    check_deleted_volume_returns(cluster);
    check_backups_continue_their_history(cluster);
    cluster.run(1, "kube-config unmute reported/Ingress/default/shop/PathMatchingChanged");
    check_agent_log(cluster, 1);
}

fn read_recorded_file(cluster: &TestCluster, name: &str) -> String {
    std::fs::read_to_string(cluster.host_directory().join(name)).expect("a fixture")
}

/// The site's certificate is renewed a year after the recording, so only its issuer is checked.
fn check_home_certificates(cluster: &TestCluster) {
    let home_ca = read_recorded_file(cluster, "home-ca.pem");
    cluster.wait_for_stdout(1, "kube-config certificates home-ca --print", &home_ca);
    cluster.write_file("home-ca.pem", &home_ca);
    let address = cluster.node_address(1);
    let options = format!("--noproxy '*' --cacert home-ca.pem --resolve shop.home.arpa:443:{address}");
    cluster.wait_for_success(1, &format!("curl -sS {options} https://shop.home.arpa/"));
}

fn check_deleted_volume_returns(cluster: &TestCluster) {
    cluster.wait_for_success(1, "kube-config volume ls | grep default/deleted");
    cluster.run(1, "kube-config volume undelete default/deleted");
    let manifest = include_str!("../../compatibility/fixtures/node/volumes.yaml");
    tests::pods::apply_manifest(cluster, &manifest.replace("NAME", "deleted"));
    check_recorded_files(cluster, "deleted", "deployment/deleted");
}

fn check_backups_continue_their_history(cluster: &TestCluster) {
    let _server = start_recorded_repository(cluster);
    cluster.run(1, "kube-config auto-backup run");
    let key = cluster.run(1, "kube-config auto-backup key | grep ^export");
    assert!(read_recorded_file(cluster, "recovery-key.txt").contains(&key), "{key}");
    let listed = cluster.run(1, "kube-config auto-backup ls --json");
    let mut list: Value = serde_json::from_str(&listed).expect("JSON");
    let snapshots: Vec<BackupSnapshot> = serde_json::from_value(list["snapshots"].take()).expect("a list");
    let histories: Vec<_> = snapshots
        .iter()
        .filter(|snapshot| snapshot.claim == "default/deleted")
        .map(|snapshot| &snapshot.lineage.as_ref().expect("a lineage").history)
        .collect();
    assert!(histories.len() >= 2 && histories.iter().all(|history| *history == histories[0]), "{listed}");
}

fn start_recorded_repository(cluster: &TestCluster) -> LanServer {
    let nas = format!("{}:8000", lan_address(cluster));
    LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas)
}

fn check_restore(cluster: &TestCluster) {
    let _server = start_recorded_repository(cluster);
    cluster.wait_for_agent_without_role(1);
    for name in ["empty.image.tar", "recovery-key.txt"] {
        std::fs::copy(cluster.host_directory().join(name), cluster.working_dir_on_host(1).join(name))
            .expect("a fixture");
    }
    cluster.run(1, "kube-config load empty.image.tar && kube-config auto-backup restore recovery-key.txt");
    check_recorded_files(cluster, "saved", "deployment/saved");
    assert_eq!(
        cluster.run(1, "kubectl get secret password -o jsonpath={.data.value} | base64 -d"),
        "recorded"
    );
}

fn boot_fixture(name: &str, fixture: &str, nodes: usize) -> TestCluster {
    let cluster = start_fixture_nodes(name, fixture, nodes);
    cluster.wait_for_success(1, "kube-config kubeconfig");
    // The fixture's certificates expire after a year. kubectl then fails until the agent has renewed them.
    cluster.wait_for_success(1, "kubectl get nodes");
    cluster
}

/// Starts the first `nodes` nodes of a fixture. The registry of the cluster lacks the fixture's images, so the nodes
/// cannot pull them again. The agent must not set the machine's clock to a time from the fixture.
fn start_fixture_nodes(name: &str, fixture: &str, nodes: usize) -> TestCluster {
    let cluster = TestCluster::not_started(name);
    let output = cluster.run_on_host(&format!(
        "mkdir -p {directory} &&
         tar -xzf tests/compatibility/fixtures/node/{fixture}.tar.gz --xattrs --xattrs-include='*' \
           --numeric-owner -C {directory} &&
         sed -i 's/^NODES=[0-9]*/NODES={nodes}/' {directory}/cluster.env &&
         setpriv --bounding-set -sys_time hack/up --no-enable --name {name} --bin {agent}",
        directory = cluster.host_directory().display(),
        name = cluster.cluster_name(),
        agent = tests::agent_path().display()
    ));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    cluster
}

fn check_agent_log(cluster: &TestCluster, node: usize) {
    let log = std::fs::read_to_string(cluster.host_directory().join(format!("n{node}.log")));
    let log = log.expect("the agent logs");
    assert!(!log.contains("damaged") && !log.contains("node-init: the agent exited"), "{log}");
}

/// The status in the fixture also says that the container runs, but has no restart.
fn is_running_after_restart(status: &ContainerStatus) -> bool {
    status.restart_count == 1 && status.state.as_ref().is_some_and(|state| state.running.is_some())
}

fn check_volumes_are_used_and_copied(cluster: &TestCluster) {
    let booted_at = Instant::now();
    for claim in CLAIMS {
        let pod = wait_for_pod_on(cluster, claim, "node2");
        cluster.wait_for_container(&pod, "has restarted", is_running_after_restart);
        check_recorded_files(cluster, claim, &pod);
    }
    let list = wait_for_volumes(cluster, "have new copies on node1", |volume| {
        let is_copy_new = age_of_copy_on_node1(volume).is_some_and(|age| age < booted_at.elapsed().as_secs());
        volume.node == "node2" && volume.problem.is_none() && is_copy_new
    });
    assert!(list.other_data.is_empty(), "{list:#?}");
    check_agent_log(cluster, 1);
    check_agent_log(cluster, 2);
}

fn check_recovery_from_old_copies(cluster: &TestCluster) {
    cluster.api::<Node>().wait_for("node2", "is not ready", |node| !is_node_ready(node));
    cluster.wait_for_ready_node(1);
    wait_for_volumes(cluster, "have their old copies on node1", |volume| {
        volume.node == "node2" && age_of_copy_on_node1(volume).is_some()
    });
    for claim in CLAIMS {
        cluster.run(1, &format!("kube-config volume recover --yes {claim}"));
        check_recorded_files(cluster, claim, &wait_for_pod_on(cluster, claim, "node1"));
    }
    check_agent_log(cluster, 1);
}

/// Waits for a ready pod of a claim's Deployment, and returns the pod's name.
fn wait_for_pod_on(cluster: &TestCluster, claim: &str, node: &str) -> String {
    let pods = cluster.api::<Pod>().with_labels(&format!("app={claim}"));
    let pods = pods.with_fields(&format!("spec.nodeName={node}"));
    pods.wait_for_any(&format!("a pod of {claim} is ready on {node}"), is_pod_ready).name_any()
}

/// Waits until all volumes in the list of `kube-config volume ls` meet a condition.
fn wait_for_volumes(
    cluster: &TestCluster,
    condition: &str,
    is_met: impl Fn(&VolumeSummary) -> bool,
) -> VolumeList {
    cluster.wait_for_volumes(1, &format!("the volumes {condition}"), |list| {
        list.volumes.iter().filter(|volume| is_met(volume)).map(|volume| &volume.claim.name).eq(CLAIMS)
    })
}

fn age_of_copy_on_node1(volume: &VolumeSummary) -> Option<u64> {
    volume.copy.as_ref().filter(|copy| copy.node == "node1")?.age_seconds
}

/// Compares the names, contents, owners, permissions, times and links of the files with those before the power cut.
fn check_recorded_files(cluster: &TestCluster, claim: &str, pod: &str) {
    let recorded = read_recorded_file(cluster, &format!("{claim}.txt"));
    let listed =
        cluster.wait_for_success(1, &format!("kubectl exec {pod} -- /busybox sh -c 'eval \"$LIST_FILES\"'"));
    assert_eq!(listed, recorded, "This breaks the compatibility promise");
}

fn check_container_restarts_with_its_volumes(cluster: &TestCluster) {
    cluster.wait_for_container("running", "has restarted", is_running_after_restart);
    let read = |files: &str| format!("kubectl exec running -- /busybox cat {files}");
    for file in ["/claim/starts", "/scratch/starts"] {
        cluster.wait_for_stdout(1, &read(file), "start\nstart\n");
    }
    assert_eq!(cluster.run(1, &read("/settings/value /password/value")), "from a ConfigMap\nfrom a Secret\n");
    assert_eq!(cluster.run(1, "kubectl logs --previous running"), "start\n");
}

fn check_failed_container_is_remembered(cluster: &TestCluster) {
    assert_eq!(cluster.wait_for_log_line("failed", "pulled"), "pulled\n");
    assert_eq!(tests::pods::wait_for_container_exit(cluster, "failed"), "Error 7");
}

/// Compares the list with that of the older agent, and looks at each image from a new container.
fn check_images(cluster: &TestCluster) {
    let recorded = read_recorded_file(cluster, "images.json");
    let listed = cluster.run(1, "kube-config image ls --json");
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("JSON");
    assert_contains_fields(&parse(&listed), &parse(&recorded));
    let script = "echo $IMAGE; cd /files; /busybox find * -type f | /busybox sort; \
                  /busybox stat -c %u lower; /busybox cat lower";
    for (image, files) in
        [("loaded", "lower\nreplaced/new"), ("pulled", "deleted\nlower\npulled\nreplaced/old")]
    {
        let pod = serde_json::json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": image},
            "spec": {
                "restartPolicy": "Never",
                "containers": [{
                    "name": "main", "image": format!("fixture/{image}:1"), "imagePullPolicy": "Never",
                    "command": ["/busybox", "sh", "-c", script],
                    "volumeMounts": [{"name": "busybox", "mountPath": "/busybox"}],
                }],
                "volumes": [{"name": "busybox", "hostPath": {"path": "/bin/busybox"}}],
            },
        });
        tests::pods::apply_manifest(cluster, &pod.to_string());
        assert_eq!(tests::pods::wait_for_container_exit(cluster, image), "Completed 0");
        assert_eq!(
            cluster.run(1, &format!("kubectl logs {image}")),
            format!("{image}\n{files}\n1000\nlower\n")
        );
    }
}

/// Later agents may add fields. The age of an image is not compared.
fn assert_contains_fields(actual: &Value, recorded: &Value) {
    match (actual, recorded) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, value) in fields.iter().filter(|(name, _)| *name != "ageSeconds") {
                assert_contains_fields(&actual[name], value);
            }
        }
        (Value::Array(items), Value::Array(recorded_items)) if items.len() == recorded_items.len() => {
            for (item, recorded_item) in items.iter().zip(recorded_items) {
                assert_contains_fields(item, recorded_item);
            }
        }
        _ => assert_eq!(actual, recorded, "This breaks the compatibility promise"),
    }
}

/// The agent can only remove the files that it has recognized.
fn check_removal(cluster: &TestCluster) {
    cluster.run(1, "kubectl delete pods,persistentvolumeclaims --all --wait=false");
    cluster.api::<Pod>().wait_for_list("all are deleted", <[_]>::is_empty);
    cluster.api::<PersistentVolumeClaim>().wait_for_deletion("data");
    cluster.run(1, "kube-config volume erase --yes default/data");
    for image in ["loaded", "pulled"] {
        cluster.wait_for_success(1, &format!("kube-config image rm --yes fixture/{image}:1"));
    }
    let list_files = "cd /var/lib/bramble && find containers pods layers images/blobs/sha256 volumes \
                      /var/log/pods /var/log/containers -mindepth 1 -maxdepth 1 ! '(' -name .replaced -empty ')'";
    cluster.wait_until("the files of pods, volumes and images are removed", |cluster| {
        cluster.run(1, list_files).is_empty().then_some(())
    });
}
