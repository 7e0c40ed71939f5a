//! What the status page shows of applications, and its layout in Chromium with 10 and with 500 pods.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use k8s_openapi::api::apps::v1::Deployment;
use serde_json::{Value, json};
use tests::pods::apply_manifest;
use tests::{CommandOutput, TestCluster};

/// Node 2 serves the pages, so it has to ask node 1 for the values of the database.
const READ_PAGE: &str = "curl -s --max-time 180 http://127.0.0.1:8080";

/// Ten pods, one of which crashes.
const APPLICATIONS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: home-assistant-frontend}
spec:
  replicas: 5
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: luxas/nginx-test}]}
---
apiVersion: v1
kind: Service
metadata: {name: home-assistant-frontend}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{name: web, port: 8123, targetPort: 80}, {name: mqtt, port: 1883}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      nodeSelector: {kubernetes.io/hostname: node1}
      containers:
      - name: database
        image: busybox
        command: [sh, -c, 'head -c 3145728 /dev/urandom > /data/file; exec sleep 9999']
        env: [{name: PASSWORD, value: correct-horse}]
        resources: {limits: {memory: 48Mi, example.com/dongle: 1}}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data, annotations: {bramble.io/copy-interval: 10s}}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: temperaturesensorexporter}
spec:
  selector: {matchLabels: {app: sensors}}
  template:
    metadata: {labels: {app: sensors}}
    spec: {containers: [{name: main, image: busybox, command: [sleep, '9999']}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: backup}
spec:
  template:
    spec: {restartPolicy: Never, containers: [{name: main, image: busybox, command: ['true']}]}
---
apiVersion: v1
kind: Pod
metadata: {name: crashing}
spec: {containers: [{name: main, image: busybox, command: [sh, -c, 'exit 3']}]}
";

/// Waits until a page of node 2 has all these texts. A node does not report how far it has collected their values.
#[track_caller]
fn wait_for_page(cluster: &TestCluster, path_and_options: &str, texts: &[&str]) -> String {
    let has_texts = |output: &CommandOutput| texts.iter().all(|text| output.stdout.contains(text));
    let command = format!("{READ_PAGE}{path_and_options}");
    cluster.wait_for_command(2, &command, &format!("shows {texts:?}"), has_texts).stdout
}

#[test]
#[ignore = "slow: hack/test --release"]
fn status_page_shows_applications_and_stays_short() {
    let cluster = TestCluster::start("page-layout", "--nodes 2");
    let dongle = r#"{"status":{"capacity":{"example.com/dongle":"1"}}}"#;
    cluster.run(1, &format!("kubectl patch node node1 --subresource=status --type=merge -p '{dongle}'"));
    apply_manifest(&cluster, APPLICATIONS);
    cluster.wait_for_deployment("home-assistant-frontend", 5);
    cluster.wait_for_ready_pod("database-0");
    let texts = ["5/5 ready", "2/2 ready", "1/1 ready", "Completed", "1 of 1 in use", ">3.0 MiB<", "s old"];
    wait_for_page(&cluster, "/", &texts);
    // The first sample is taken within a minute.
    let pod_page = wait_for_page(&cluster, "/pods/default/database-0", &["<svg "]);
    assert!(pod_page.contains("memory 48Mi") && !pod_page.contains("correct-horse"), "{pod_page}");
    cluster.wait_until("the usage of the database in the list of pods", |cluster| {
        let status: Value = serde_json::from_str(&cluster.run(2, &format!("{READ_PAGE}/api/status"))).ok()?;
        let pod = status["pods"]["items"].as_array()?.iter().find(|pod| pod["name"] == "database-0")?;
        (pod["usage"]["memoryKib"].as_u64()? > 0).then_some(())
    });
    check_agent_log(&cluster);
    check_layout(&cluster, 10, 3300);

    add_pending_pods(&cluster);
    wait_for_page(&cluster, "/", &["500 pods"]);
    check_layout(&cluster, 500, 4500);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn status_page_stays_current_in_a_browser() {
    let cluster = TestCluster::start("page-updates", "--nodes 3");
    let addresses = [1, 2, 3].map(|node| cluster.node_address(node)).join(" ");
    let root = tests::repository_root().display().to_string();
    let name = cluster.cluster_name();
    let line = format!(
        "{root}/hack/node --name {name} lan /usr/bin/python3 -B {root}/tests/clients/page_updates.py {addresses}"
    );
    let mut script =
        cluster.host_command(&line).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("bash");
    let mut answers = script.stdin.take().expect("a pipe");
    for request in BufReader::new(script.stdout.take().expect("a pipe")).lines() {
        let (node, command): (usize, String) = serde_json::from_str(&request.expect("text")).expect("JSON");
        let mut output = String::new();
        if command.starts_with("--") {
            cluster.run_node_actions(node, &command);
        } else {
            output = cluster.run(node, &command);
        }
        writeln!(answers, "{}", json!(output)).expect("the script reads");
    }
    assert!(script.wait().expect("a status").success(), "see the script's error above");
}

fn check_agent_log(cluster: &TestCluster) {
    cluster.run(
        1,
        "kubectl create serviceaccount viewer && kubectl create serviceaccount operator && \
         kubectl create clusterrolebinding viewer --clusterrole=view --serviceaccount=default:viewer && \
         kubectl create clusterrole node-logs --verb=get --resource=nodes/log && \
         kubectl create clusterrolebinding node-logs --clusterrole=node-logs --serviceaccount=default:operator",
    );
    for (account, may_read) in [("viewer", false), ("operator", true)] {
        let token = cluster.run(1, &format!("kubectl create token {account}"));
        let request = format!("/nodes/node1 -H 'Authorization: Bearer {}'", token.trim());
        let log_text = if may_read { " INFO " } else { "is forbidden" };
        let page = wait_for_page(cluster, &request, &[log_text, "48 MiB of ", "database-0"]);
        assert_eq!(page.contains(" INFO "), may_read, "{page}");
    }
}

/// Adds 49 Deployments of 10 pods, each with a Service. No scheduler has this name, so no container runs.
fn add_pending_pods(cluster: &TestCluster) {
    let objects = (0..49).flat_map(|number| {
        let name = format!("application-{number}");
        let pod = json!({"schedulerName": "none", "containers": [{"name": "main", "image": "busybox"}]});
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
        [
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
                "spec": {"replicas": 10, "selector": {"matchLabels": {"app": name}}, "template": template}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
                "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}}),
        ]
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects.collect::<Vec<_>>()});
    apply_manifest(cluster, &list.to_string());
    cluster.api::<Deployment>().wait_for_list("49 have their pods", |deployments| {
        let replicas = deployments.iter().filter_map(|deployment| deployment.status.as_ref()?.replicas);
        replicas.filter(|count| *count == 10).count() == 49
    });
}

/// Leaves screenshots in `out/`.
fn check_layout(cluster: &TestCluster, pods: usize, max_height: u64) {
    const MAX_TRANSFERRED_BYTES: u64 = 25_000;
    let root = tests::repository_root();
    let paths =
        ["/", "/pods/default/database-0", "/workloads/default/StatefulSet/database", "/nodes/node1", "/raft"];
    let urls = paths.map(|path| format!("http://{}:8080{path}", cluster.node_address(2))).join(" ");
    let script = format!("{0}/tests/clients/page_layout.py {0}/out/page-{pods}", root.display());
    let output = cluster.run("lan", &format!("timeout 300 /usr/bin/python3 -B {script} {urls}"));
    let pages: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    assert_eq!(pages.len(), 2 * paths.len(), "{output}");
    for (page, expected_text) in
        pages.iter().zip(["data-database-0", "48Mi", "limit 48 MiB", "Uptime", "Committed"].iter().cycle())
    {
        let name = format!("{} on a {} with {pods} pods", page["url"], page["screen"]);
        assert!(page["text"].as_str().is_some_and(|text| text.contains(expected_text)), "{name}: {page}");
        assert_eq!((&page["overflowing"], &page["brokenWords"]), (&json!([]), &json!([])), "{name}");
        let (height, bytes) =
            (page["height"].as_u64().expect("pixels"), page["bytes"].as_u64().expect("bytes"));
        println!("{name}: {height} pixels, {bytes} bytes");
        assert!(height <= max_height, "{name}: {height} pixels");
        assert!((1..=MAX_TRANSFERRED_BYTES).contains(&bytes), "{name}: {bytes} bytes");
    }
}
