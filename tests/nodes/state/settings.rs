//! The object ClusterSettings, with real servers for backups and notifications.

use serde_json::{Value, json};
use tests::TestCluster;
use tests::web::CURL;

use crate::applications::notifications::{FAST_CLOCK, NtfyServer};
use crate::lan_server::{LanServer, lan_address};

/// Returns an address in the network of the nodes that no machine has.
pub fn free_address(cluster: &TestCluster, host: u8) -> String {
    format!("{}.{host}", cluster.node_address(1).rsplit_once('.').expect("an IPv4 address").0)
}

/// Returns the server and its URL for restic.
pub fn start_backup_server(cluster: &TestCluster) -> (LanServer, String) {
    let address = format!("{}:8000", lan_address(cluster));
    let command = format!("restic-rest-server --no-auth --path nas --listen {address}");
    (LanServer::start(cluster, &command, &address), format!("rest:http://{address}/"))
}

pub fn patch_command(spec: &Value) -> String {
    format!("kubectl patch clustersettings cluster --type merge -p '{}'", json!({"spec": spec}))
}

/// Waits until the leader has seen the current spec and the object has a value. Returns the object.
pub fn wait_for_value(cluster: &TestCluster, pointer: &str, expected: impl Into<Value>) -> Value {
    let expected = expected.into();
    cluster.wait_until_ok(&format!("the settings have {expected} at {pointer}"), |cluster| {
        let output = cluster.try_run(1, "kubectl get clustersettings cluster -o json");
        let object: Value = serde_json::from_str(&output.stdout).map_err(|_| output.stderr)?;
        let is_observed = object["status"]["observedGeneration"] == object["metadata"]["generation"];
        let has_value = *object.pointer(pointer).unwrap_or(&Value::Null) == expected;
        if is_observed && has_value { Ok(object) } else { Err(output.stdout) }
    })
}

pub fn wait_until_applied(cluster: &TestCluster) -> Value {
    wait_for_value(cluster, "/status/conditions/0/status", "True")
}

/// Returns the HTTP status of the first answer that the status page at this address gives.
pub fn read_page_status(cluster: &TestCluster, address: &str) -> String {
    let request =
        format!("{CURL} --connect-timeout 2 -o /dev/null -w '%{{http_code}}' http://{address}:8080/metrics");
    // A node that has not joined yet answers 503.
    cluster.wait_for_success("lan", &format!("{request} | grep -vx -e 503 -e 000")).trim().to_owned()
}

#[test]
fn one_file_sets_up_a_new_cluster_and_its_settings_survive_mistakes() {
    let cluster = &TestCluster::start_with_environment("settings", "--nodes 2 --no-enable", FAST_CLOCK);
    let (ntfy, (_nas, repository)) = (NtfyServer::start(cluster), start_backup_server(cluster));
    let address = &free_address(cluster, 50);
    let page = include_str!("../../../docs/how-to/care/settings.md");
    let example = page.split("```").find_map(|block| block.strip_prefix("yaml")).expect("an example");
    let example = example
        .replace("192.168.1.50", address)
        .replace("rest:https://nas.home:8000/", &repository)
        .replace("https://ntfy.sh/TOPIC", &ntfy.topic_url());
    cluster.write_file("settings.yaml", &example);
    cluster.wait_for_agent_without_role(1);
    let output = cluster.run(1, "kube-config enable-master 2>&1 && kubectl apply -f settings.yaml");
    assert!(
        output.contains("now apply to all nodes") && output.contains("registries.docker.io.mirrors"),
        "{output}"
    );
    wait_until_applied(cluster);
    assert_eq!(read_page_status(cluster, address), "401");
    check_refused_writes(cluster);

    // The notification about the edit shows that both the URL and the problem work. The problem is advice.
    cluster.run(1, &patch_command(&json!({"notifications": {"advice": true}})));
    // The leader cannot tell an edit from a change of the settings that it sees at the same time.
    wait_until_applied(cluster);
    cluster.run(1, "kubectl annotate namespace kube-system bramble.io/cluster-address-");
    ntfy.wait_for_message(cluster, "An edit of the Namespace kube-system was undone");
    assert_eq!(cluster.kubectl_get("clustersettings cluster")["spec"]["clusterAddress"], *address);
    assert_eq!(read_page_status(cluster, address), "401");
    cluster.wait_until("a backup is complete", |cluster| {
        cluster.kubectl_get("clustersettings cluster")["status"].get("lastBackup").map(drop)
    });
    let key = cluster.run(1, "kube-config auto-backup key");
    assert!(key.contains("RESTIC_PASSWORD=LONG-RANDOM-TEXT"), "{key}");
    cluster.run(1, &patch_command(&json!({"ingress": {"httpPort": 81}})));
    wait_until_applied(cluster);

    check_new_node(cluster);
    check_key_in_file(cluster);
    check_removals(cluster, address);
    check_commands(cluster, &repository);

    cluster.run_node_actions(1, "--kill");
    cluster.run_node_actions(2, "--restart-agent");
    assert_eq!(read_page_status(cluster, &cluster.node_address(2)), "401", "without the API");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn node_pulls_with_the_ca_and_the_password_of_the_object() {
    let cluster = &TestCluster::start("settings-registry", "--nodes 1");
    let (address, directory) = (lan_address(cluster), cluster.host_directory());
    let host = format!("{address}:5443");
    let request = "openssl req -x509 -newkey ed25519 -nodes";
    let create_certificates = format!(
        "cd {} && {request} -subj /CN=ca -keyout ca.key -out ca.crt && {request} -subj /CN=registry -CA ca.crt -CAkey ca.key \
         -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{address} -keyout tls.key -out tls.crt",
        directory.display()
    );
    assert!(cluster.host_command(&create_certificates).status().unwrap().success());
    let config = json!({"version": "0.1", "storage": {"filesystem": {"rootdirectory": "registry/data"}},
        "http": {"addr": host, "tls": {"certificate": "tls.crt", "key": "tls.key"}},
        "auth": {"htpasswd": {"realm": "lab", "path": "users"}}});
    std::fs::write(directory.join("private.yml"), config.to_string()).unwrap();
    // The password is `secret`.
    std::fs::write(
        directory.join("users"),
        "bob:$2b$04$6VqT9YZGjrdgb/ZUn.dunO9K61kIe0/vfaCjx.UDvL0tST1PlhVt2\n",
    )
    .unwrap();
    let _registry =
        LanServer::start(cluster, "docker-registry serve private.yml", &format!("-k https://{host}/"));

    cluster.run(1, &format!("kubectl run private --image {host}/library/busybox --restart Never -- true"));
    cluster.wait_for_success(1, "kube-config info | grep '`ca` under `registries`'");
    cluster.run(1, "kubectl -n kube-system create secret generic bob --from-literal username=bob --from-literal password=secret");
    let ca = std::fs::read_to_string(directory.join("ca.crt")).unwrap();
    cluster.run(1, &patch_command(&json!({"registries": {host: {"ca": ca, "secretName": "bob"}}})));
    assert_eq!(tests::pods::wait_for_container_exit(cluster, "private"), "Completed 0");
}

fn check_refused_writes(cluster: &TestCluster) {
    assert!(
        cluster.run(1, "kubectl explain clustersettings.spec.backups.keepDaily").contains("default is 7")
    );
    for (edit, expected) in [
        ("s/Helsinki/Nowhere/", "spec.timeZone"),
        ("s/anonymous/anonymus/", "unknown field"),
        ("s/name: cluster/name: other/", "metadata.name"),
    ] {
        let error = cluster
            .expect_failure(1, &format!("sed '{edit}' settings.yaml | kubectl apply --dry-run=server -f -"));
        assert!(error.contains(expected), "{error}");
    }
    cluster.run(1, "kubectl create clusterrolebinding editor --clusterrole admin --user editor");
    for user in ["editor", "system:node:node1 --as-group system:nodes"] {
        let answer = cluster.try_run(1, &format!("kubectl auth can-i patch clustersettings --as {user}"));
        assert!(answer.stdout.starts_with("no"), "{answer:?}");
    }
}

/// The file of the new node has no registries, and none of the cluster's other settings.
fn check_new_node(cluster: &TestCluster) {
    cluster.run(2, "sed -i '/^.registries/,$d' /etc/bramble/config.toml");
    cluster.run_node_actions(2, "--restart-agent");
    cluster.wait_for_agent_without_role(2);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.run(2, &format!("kube-config enable-worker {}", cluster.node_address(1))));
        assert_eq!(read_page_status(cluster, &cluster.node_address(2)), "401");
    });
    cluster
        .run(1, r#"kubectl run web --image luxas/nginx-test --overrides '{"spec": {"nodeName": "node2"}}'"#);
    cluster.run(1, "kubectl expose pod web --port 80 && kubectl create ingress web --default-backend web:80");
    cluster.wait_for_success("lan", &format!("{CURL} -f http://{}:81/", cluster.node_address(2)));
}

/// Both nodes follow the object without a restart by hand, except where the file of node 2 may differ.
fn check_key_in_file(cluster: &TestCluster) {
    let keys = "ingress.https_port = 444\\npod_eviction_seconds = 9\\nstatus_page.anonymous = true";
    cluster.run(2, &format!("sed -i '1i {keys}' /etc/bramble/config.toml"));
    cluster.run_node_actions(2, "--restart-agent");
    cluster.wait_for_healthy_agent(2);
    cluster.run(1, &patch_command(&json!({"ingress": {"httpPort": 82, "httpsPort": 445}})));
    for node in 1..=2 {
        cluster.wait_for_success("lan", &format!("{CURL} -f http://{}:82/", cluster.node_address(node)));
    }
    let message = "config.toml of node2 has another value of ingress.https_port.";
    let object = wait_for_value(cluster, "/status/conditions/0/message", message);
    assert!(object["spec"]["podEvictionSeconds"].is_null(), "{object}");
    assert_eq!(read_page_status(cluster, &cluster.node_address(2)), "401");
    assert_eq!(cluster.kubectl_get("pod web")["status"]["containerStatuses"][0]["restartCount"], 0);
    cluster.run(1, &patch_command(&json!({"ingress": {"httpsPort": 444}})));
}

fn check_removals(cluster: &TestCluster, address: &str) {
    let before = wait_until_applied(cluster);
    for object in [
        "clustersettings cluster",
        "crd clustersettings.bramble.io",
        "-n kube-system secret bramble-settings",
        "-n kube-system secret bramble-notifications",
    ] {
        cluster.run(1, &format!("kubectl delete {object}"));
        assert_eq!(read_page_status(cluster, address), "401");
        cluster.wait_for_success(1, &format!("kubectl get {object}"));
        wait_for_value(cluster, "/status/inEffect", before["status"]["inEffect"].clone());
    }
    let output = cluster.try_run(1, &patch_command(&json!({"backups": null, "statusPage": null})));
    assert!(output.stderr.contains("keep their values"), "{output:?}");
    wait_for_value(cluster, "/spec", before["spec"].clone());

    cluster.run(1, "kubectl create namespace kube-system --dry-run=client -o json | kubectl replace -f -");
    cluster.wait_until("the address has returned", |cluster| {
        let namespace = cluster.kubectl_get("namespace kube-system");
        (namespace["metadata"]["annotations"]["bramble.io/cluster-address"] == address).then_some(())
    });

    cluster.run(1, &patch_command(&json!({"clusterAddress": cluster.node_address(2)})));
    let object = wait_for_value(cluster, "/status/conditions/0/status", "False");
    assert_eq!(object["status"]["inEffect"]["clusterAddress"], address);
}

fn check_commands(cluster: &TestCluster, repository: &str) {
    cluster.run(2, "kube-config cluster-address off && kube-config notify test && kube-config notify off");
    cluster.expect_failure(2, "kube-config notify test");
    let key = cluster.run(2, &format!("kube-config auto-backup enable --yes {repository} --at 4:30"));
    let spec = &cluster.kubectl_get("clustersettings cluster")["spec"];
    assert!(spec["clusterAddress"] == "" && spec["notifications"]["enabled"] == false, "{spec}");
    assert!(spec["backups"]["time"] == "04:30" && spec["backups"]["timeZone"].is_null(), "{spec}");
    for enabled in [false, true] {
        cluster.run(1, &patch_command(&json!({"backups": {"enabled": enabled}})));
        wait_for_value(cluster, "/status/inEffect/backups/enabled", enabled);
    }
    // Content in the format of an earlier command is an edit too, because the object names another Secret.
    let read_published =
        "kubectl -n kube-system get secret bramble-backups -o 'jsonpath={.data.*}' | base64 -d";
    let published = cluster.run(1, read_published);
    let mut edited: Value = serde_json::from_str(&published).expect("JSON");
    (edited["source"], edited["is_output"]) = (Value::Null, json!(false));
    edited["target"]["key"]["RESTIC_PASSWORD"] = json!("other");
    let patch = json!({"stringData": {"settings.json": edited.to_string()}});
    cluster.run(1, &format!("kubectl -n kube-system patch secret bramble-backups -p '{patch}'"));
    cluster.wait_for_stdout(1, read_published, &published);
    assert_eq!(cluster.run(2, "kube-config auto-backup key"), key);
    assert!(key.contains(&cluster.run(2, "kube-config auto-backup disable --yes | grep ^export")));
    assert!(!cluster.run(1, "kubectl -n kube-system get secrets").contains("bramble-backup"));
}
