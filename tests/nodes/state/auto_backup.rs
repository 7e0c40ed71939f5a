//! Automatic backups with the real restic, and real servers and disks as their targets.

mod faults;
mod histories;
mod maintenance;
mod namespaces;
mod node_data;
mod servers;
mod volumes;

use serde_json::{Value, json};
use tests::pods::apply_manifest;
use tests::web::CURL;
use tests::{TestCluster, in_terminal, repository_root};

use crate::applications::notifications::{FAST_CLOCK, NtfyServer};
use crate::lan_server::{LanServer, lan_address};
use crate::pods::volume_copies::{database_pod_spec, deploy_application, pod_spec, read_database_check};
use crate::slow_link::SlowLink;

const SITE_FILES: &str = "/var/ssd/pvc-*_default_site";
/// Prints everything that a backup has to keep of the working directory.
const DESCRIBE_FILES: &str = "find . -printf '%p %y %m %U %T@ %l\n' | LC_ALL=C sort; cat index.html video | sha256sum; \
     test video -ef 'same video' && python3 -c 'import os; print(os.getxattr(\"video\", \"user.title\"))'";

/// Serves `site.example` from a volume outside of the data directory, on the only node that accepts pods.
fn deploy_site(cluster: &TestCluster) {
    let mut spec = pod_spec(&json!(["httpd", "-f", "-h", "/data"]), 0);
    spec["volumes"][0]["persistentVolumeClaim"]["claimName"] = json!("site");
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "ssd"}, "parameters": {"nodePath": "/var/ssd"},
            "provisioner": "rancher.io/local-path", "volumeBindingMode": "WaitForFirstConsumer"},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "site"},
            "spec": {"storageClassName": "ssd", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}},
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "site"}, "spec": {
            "selector": {"matchLabels": {"app": "site"}}, "template": {"metadata": {"labels": {"app": "site"}}, "spec": spec}}}]});
    apply_manifest(cluster, &objects.to_string());
    cluster.run(1, "kubectl expose deployment site --port 80 && kubectl create ingress site --rule 'site.example/*=site:80'");
    cluster.wait_for_ready_pods("app=site", 1);
}

fn wait_for_page(cluster: &TestCluster, text: &str) {
    cluster.wait_for_stdout(
        "lan",
        &format!("{CURL} -H 'Host: site.example' http://{}/", cluster.node_address(1)),
        text,
    );
}

/// Returns the IDs of the backups of a claim, oldest first.
fn list_backups(cluster: &TestCluster, claim: &str) -> Vec<String> {
    let list: Value =
        serde_json::from_str(&cluster.run(1, "kube-config --json auto-backup ls")).expect("JSON");
    let snapshots =
        list["snapshots"].as_array().expect("a list").iter().filter(|snapshot| snapshot["claim"] == claim);
    snapshots.map(|snapshot| snapshot["id"].as_str().expect("an ID").to_owned()).collect()
}

/// Gives the first machine a new card, which has only the recovery key.
fn start_new_card(cluster: &TestCluster, name: &str, key: &str) {
    cluster.run_node_actions(1, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(1);
    cluster.run(1, &format!("sed -i '1i node_name = \"{name}\"' /etc/bramble/config.toml"));
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_agent(1, "has its new name", |info| info.node == name);
    // The key file has a byte order mark and CRLF, as if it was saved on Windows.
    cluster.write_file("key.txt", &format!("\u{feff}{}", key.replace('\n', "\r\n")));
}

#[test]
fn applications_return_after_the_loss_of_one_node_and_of_all_nodes() {
    let cluster = &TestCluster::start_with_environment("auto-backup", "--nodes 3 --memory 1G", FAST_CLOCK);
    let (ntfy, nas) = (NtfyServer::start(cluster), format!("{}:8000", lan_address(cluster)));
    let _server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    cluster.wait_for_three_voters(1);
    deploy_application(cluster, &json!({"bramble.io/copy-interval": "off"}), &database_pod_spec());
    cluster.run(1, "kubectl cordon node2");
    deploy_site(cluster);
    cluster.run(1, &format!("kubectl uncordon node1 node2 && kube-config notify {}", ntfy.topic_url()));
    cluster.run(3, &format!(
        "cd {SITE_FILES} && echo Monday >index.html && head -c 40M /dev/urandom >video && ln video 'same video' && \
         ln -s /etc link && mkfifo pipe && chown 7 . video && python3 -c 'import os; os.setxattr(\"video\", \"user.title\", b\"x\")'"
    ));
    let describe_site = |node| cluster.run(node, &format!("cd {SITE_FILES} && {DESCRIBE_FILES}"));
    let site_files = describe_site(3);
    assert_eq!(read_database_check(cluster, "node2"), [0, 0]);
    // No scheduled backup runs during the test.
    let enable =
        format!("kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R) >key.txt");
    // Node 2 shows the progress, although it neither leads nor has the site.
    SlowLink::start(cluster, 3).run_with_progress(2, &enable, "Saving: [0-9.]+ MiB of 80 MiB");
    let key = cluster.run(2, "cat key.txt");
    let page = format!("{CURL} http://{}:8080/", cluster.node_address(1));
    cluster.wait_for_success("lan", &format!("{page} | grep '2 / 2 with a backup'"));

    // The site returns to its backup, and the newer page is kept.
    cluster.run(3, &format!("cd {SITE_FILES} && echo Tuesday >index.html"));
    wait_for_page(cluster, "Tuesday\n");
    assert!(
        cluster
            .expect_failure(1, "kube-config volume restore --yes site --at 2020-01-01")
            .contains("choose one of these")
    );
    let restore = "kube-config volume restore --yes site --at $(date +%F)";
    SlowLink::start(cluster, "lan").run_with_progress(2, restore, "Downloading: [0-9.]+ [KM]iB of 40 MiB");
    wait_for_page(cluster, "Monday\n");
    assert_eq!(cluster.run(3, "cat /var/ssd/.replaced/*/index.html"), "Tuesday\n");

    cluster.run_node_actions(2, "--kill");
    let command = "kube-config volume restore default/data";
    ntfy.wait_for_message(cluster, &format!("`{command}`"));
    let output = cluster
        .run(1, &format!("export TERM=xterm; {}", in_terminal(&format!("{command} --yes --json"), "")));
    assert!(serde_json::from_str::<Value>(&output).is_ok(), "{output:?}");
    let counts = read_database_check(cluster, "node1");
    assert!(counts[0] > 0 && counts[1] > 0, "{counts:?}");

    cluster.run_node_actions(2, "--wipe");
    cluster.run_node_actions(3, "--kill --wipe");
    start_new_card(cluster, "attic", &key);
    // The disk of the site is not mounted yet.
    let output = cluster.try_run(1, "kube-config auto-backup restore key.txt");
    assert!(output.code == 1 && output.stdout.contains("/var/ssd for volumes does not exist"), "{output:?}");
    assert_eq!(read_database_check(cluster, "attic"), counts);
    cluster.run(1, "mkdir /var/ssd && kube-config auto-backup restore - <key.txt");
    wait_for_page(cluster, "Monday\n");
    assert_eq!(describe_site(1), site_files);
    assert_eq!(cluster.run(1, "kubectl get nodes -o name"), "node/attic\n");

    let (tools, directory) = (repository_root().join("out/tools"), cluster.host_directory());
    let script = format!(
        "{key}\ncd {} && {}/restic -q --no-cache restore latest --tag claim=default/site --target stock >&2 && \
         cd stock/default/site && {DESCRIBE_FILES}",
        directory.display(),
        tools.display()
    );
    assert_eq!(cluster.run("lan", &script), site_files);
}
