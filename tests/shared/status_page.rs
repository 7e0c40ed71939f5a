//! Reads the status page with curl and with headless Chromium.

use std::process::Command;

use k8s_openapi::api::core::v1::Event;
use kube_core::ResourceExt;
use tests::pods::apply_manifest;
use tests::{CommandOutput, TestCluster};

const READ_PAGE: &str = "curl -sS --max-time 180 http://127.0.0.1:8080";

/// A pod whose claim stays unbound, because its storage class does not exist.
const POD_WITH_UNBOUND_CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: unbound}
spec:
  storageClassName: no-such-class
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: unbound}
spec:
  containers: [{name: main, image: busybox, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: unbound}}]
";

/// Objects that do not work, although no pod fails.
const FAULTS_WITHOUT_PODS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: no-account}
spec:
  selector: {matchLabels: {app: no-account}}
  template:
    metadata: {labels: {app: no-account}}
    spec: {serviceAccountName: missing, containers: [{name: main, image: busybox}]}
---
apiVersion: v1
kind: Service
metadata: {name: no-endpoints}
spec: {selector: {app: missing}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: no-backend}
spec:
  # No controller has this class, so the ingress of the shared cluster is not affected.
  ingressClassName: status-page-test
  rules:
  - host: no-backend.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: missing, port: {number: 80}}}}]}
";

/// Waits until the page that a command prints has all these texts. A node starts to list the objects when it gets its
/// first viewer, and does not report how far it is.
#[track_caller]
fn wait_for_page(
    cluster: &TestCluster,
    client: impl std::fmt::Display,
    command: &str,
    texts: &[&str],
) -> String {
    let has_texts = |output: &CommandOutput| texts.iter().all(|text| output.stdout.contains(text));
    cluster.wait_for_command(client, command, &format!("shows {texts:?}"), has_texts).stdout
}

#[test]
fn status_page_shows_the_cluster() {
    let cluster = TestCluster::shared("pages", "");
    cluster.wait_for_three_voters(1);
    cluster.run(1, "kubectl run seen --image=luxas/nginx-test --replicas=2 --expose --port=80");
    cluster.wait_for_deployment("seen", 2);
    keep_event_on_page(&cluster, "SuccessfulCreate");

    // Without JavaScript, every node serves the whole page.
    for node in 1..=3 {
        let line = format!("curl -sS --max-time 180 http://{}:8080/", cluster.node_address(node));
        wait_for_page(
            &cluster,
            "lan",
            &line,
            &["node1", "node2", "node3", "seen-", "Leader", "SuccessfulCreate"],
        );
    }
    let status: serde_json::Value =
        serde_json::from_str(&cluster.run(2, "curl -s http://127.0.0.1:8080/api/status")).expect("JSON");
    assert_eq!(status["raft"]["voters"].as_array().map(Vec::len), Some(3), "{status}");
    let metrics = cluster.run(3, "curl -s http://127.0.0.1:8080/metrics");
    assert!(metrics.contains("# TYPE"), "{metrics}");

    // The page is read-only and shows no secrets.
    cluster.run(1, "kubectl create secret generic hidden --from-literal=password=correct-horse");
    let page = cluster.run(1, "curl -s http://127.0.0.1:8080/; curl -s http://127.0.0.1:8080/api/status");
    assert!(!page.contains("correct-horse") && !page.contains("PRIVATE KEY"));
    for method in ["POST", "PUT", "PATCH", "DELETE"] {
        let line = format!("curl -s -o /dev/null -w '%{{http_code}}' -X {method} http://127.0.0.1:8080/");
        assert_eq!(cluster.run(1, &line), "405", "{method}");
    }
    for (host, code) in [("node2.local", "200"), ("node2.foreign.test", "403")] {
        let line = format!("{READ_PAGE}/raft -o /dev/null -w '%{{http_code}}' -H 'Host: {host}'");
        assert_eq!(cluster.run(1, &line), code, "{host}");
    }

    check_page_in_browser(&cluster);
}

#[test]
fn status_page_explains_problems_and_shows_machines() {
    let cluster = TestCluster::shared("problems", "");
    // Without the name of the lab's registry, the node would also ask Docker Hub, and the cause would be the network.
    let registry = cluster.cluster_setting("SUBNET").replace("0/24", "1:5000");
    cluster.run(1, &format!("kubectl run unknown --image={registry}/luxas/no-such-image:1"));
    cluster.run(
        1,
        "kubectl run greedy --image=busybox --overrides='{\"spec\":{\"containers\":[{\"name\":\"greedy\",\
        \"image\":\"busybox\",\"resources\":{\"requests\":{\"memory\":\"900Gi\"}}}]}}'",
    );
    apply_manifest(&cluster, POD_WITH_UNBOUND_CLAIM);
    apply_manifest(&cluster, FAULTS_WITHOUT_PODS);
    cluster.run(
        1,
        "kubectl run crashing --image=busybox -- sh -c 'for i in $(seq 300); do echo line $i; done; exit 3'",
    );
    cluster.run(
        1,
        "kubectl create serviceaccount viewer && \
         kubectl create rolebinding viewer --clusterrole=view --serviceaccount=problems:viewer",
    );
    cluster.wait_for_waiting_reason("crashing", "CrashLoopBackOff");
    for (pod, explanation, next_step) in [
        ("unknown", "The image or its tag does not exist", "Correct <code>image:</code>"),
        ("greedy", "as much free memory as the pod requests", "lower <code>resources.requests.memory</code>"),
        ("unbound", "PersistentVolumeClaim has no volume.", "kubectl -n problems describe "),
        ("crashing", "The program ended with exit code 3.", "kubectl -n problems logs crashing"),
    ] {
        let html = wait_for_page(&cluster, 2, &format!("{READ_PAGE}/pods/problems/{pod}"), &[explanation]);
        assert!(html.contains(next_step), "{html}");
        assert!(!html.contains("line 300"), "the log is visible without a token: {html}");
    }
    let texts = [
        "The Deployment cannot create pods.",
        "The PersistentVolumeClaim has no volume.",
        "The Service has no endpoints.",
        "A backend of the Ingress does not exist.",
        "href=\"http://no-backend.test/\"",
    ];
    let html = wait_for_page(&cluster, 2, &format!("{READ_PAGE}/?namespace=problems"), &texts);
    assert!(!html.contains("no-such-class"), "a message is visible without a token: {html}");
    // After signing in, the page of the crashing pod also has the last 200 lines of its log.
    let token = cluster.run(1, "kubectl create token viewer");
    let sign_in = format!("{READ_PAGE}/login --cookie-jar cookies --data-urlencode 'token={}'", token.trim());
    cluster.run(2, &sign_in);
    let read_problems = format!("{READ_PAGE}/?namespace=problems --cookie cookies");
    let html = wait_for_page(&cluster, 2, &read_problems, &["no-such-class"]);
    assert!(
        !html.contains("messages are hidden"),
        "the role view shows all messages of its namespace: {html}"
    );
    let read_page = format!("{READ_PAGE}/pods/problems/crashing --cookie cookies");
    let html = wait_for_page(&cluster, 2, &read_page, &["exit code 3.", "line 299\nline 300\n"]);
    assert!(html.contains("line 101\n") && !html.contains("line 100\n"), "{html}");
    // Each node shows the machines of all nodes.
    for node in 1..=3 {
        cluster.wait_until("reports of three machines", |cluster| {
            let status = cluster.try_run(node, &format!("{READ_PAGE}/api/status")).stdout;
            let status: serde_json::Value = serde_json::from_str(&status).ok()?;
            (status["machines"].as_array()?.len() == 3).then_some(())
        });
    }
    // If a node is late with one report, its machine is missing until the next one.
    wait_for_page(&cluster, 1, &format!("{READ_PAGE}/nodes/node2"), &["Last day"]);
}

#[test]
fn log_on_the_status_page_needs_a_permission() {
    let cluster = TestCluster::shared("page-logs", "");
    cluster.run(1, "kubectl run talker --image=busybox --restart=Never -- sh -c 'echo hello from the log'");
    cluster.wait_for_pod_phase("talker", "Succeeded");
    cluster.wait_for_log_line("talker", "hello from the log");
    cluster.run(
        1,
        "kubectl create serviceaccount viewer; kubectl create serviceaccount guest; \
         kubectl create rolebinding viewer --clusterrole=view --serviceaccount=page-logs:viewer",
    );
    let create_token =
        |account: &str| cluster.run(1, &format!("kubectl create token {account}")).trim().to_owned();
    // The leader answers in its own process, the other nodes over the network.
    for node in 1..=3 {
        let path = "http://127.0.0.1:8080/pods/page-logs/talker";
        wait_for_page(&cluster, node, &format!("curl -s {path}"), &["to read the log", "Completed"]);
        let read_page =
            |token: &str| cluster.run(node, &format!("curl -s -H 'Authorization: Bearer {token}' {path}"));
        assert!(read_page(&create_token("viewer")).contains("hello from the log"), "node {node}");
        assert!(read_page(&create_token("guest")).contains("is forbidden"), "node {node}");
        let page = cluster.run(node, &format!("curl -s {path}"));
        assert!(page.contains("to read the log") && !page.contains("hello from the log"), "node {node}");
    }
    // The form starts a session, also over TLS.
    let token = create_token("viewer");
    let headers = cluster.run(
        2,
        &format!("curl -sk -D - -o /dev/null --data-urlencode 'token={token}' https://127.0.0.1:8080/login"),
    );
    assert!(headers.contains(" 303 ") && headers.contains("HttpOnly; SameSite=Strict; Secure"), "{headers}");
    check_sign_in_from_another_machine(&cluster, &token);

    // The last lines outlive the pod, and need the same permission.
    cluster.run(1, "kubectl delete pod talker");
    for node in 1..=3 {
        let read_page = |token: &str, text: &str| {
            let command =
                format!("{READ_PAGE}/workloads/page-logs/Pod/talker -H 'Authorization: Bearer {token}'");
            wait_for_page(&cluster, node, &command, &["Completed", "exit code 0", text])
        };
        read_page(&token, "hello from the log");
        assert!(!read_page(&create_token("guest"), "is forbidden").contains("hello from the log"));
    }
}

/// The form is only shown over HTTPS, and leads to no other site.
fn check_sign_in_from_another_machine(cluster: &TestCluster, token: &str) {
    let address = format!("{}:8080/login", cluster.node_address(2));
    for (scheme, has_form) in [("http", false), ("https", true)] {
        let page = cluster.run("lan", &format!("curl -fsk {scheme}://{address}"));
        assert_eq!(page.contains(r#"name="token""#), has_form, "{page}");
    }
    let sign_in = format!("curl -sk -D - -d 'token={token}&next=/%09/example.org' https://{address}");
    let headers = cluster.run("lan", &sign_in);
    assert!(headers.contains("location: /\r\n"), "{headers}");
}

/// Moves an event with this reason into the future. The page shows only the newest 50 events, and other tests cause
/// events too.
fn keep_event_on_page(cluster: &TestCluster, reason: &str) {
    let has_reason = |event: &Event| event.reason.as_deref() == Some(reason);
    let name = cluster.api().wait_for_any(&format!("one has the reason {reason}"), has_reason).name_any();
    let patch = r#"{"lastTimestamp": "2100-01-01T00:00:00Z"}"#;
    cluster.run(1, &format!("kubectl patch event {name} --type merge -p '{patch}'"));
}

/// Takes screenshots of the page on a desktop and on a phone, in `out/`. The page's script adds a pod that was created
/// after the page was first loaded.
fn check_page_in_browser(cluster: &TestCluster) {
    let url = format!("http://127.0.0.1:{}/", cluster.status_page_port());
    let profile = tempfile::tempdir().expect("a directory");
    let run_chromium = |arguments: &[String]| {
        let output = Command::new("timeout")
            .args([
                "180",
                "chromium",
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-quic",
                "--no-first-run",
            ])
            .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .args(arguments)
            .output()
            .expect("chromium is installed by hack/setup --test");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    // The page has its layout for phones below 600 pixels.
    for (name, size) in [("page", "1280,1600"), ("page-phone", "375,2400")] {
        let path = tests::repository_root().join(format!("out/{name}.png"));
        run_chromium(&[
            format!("--screenshot={}", path.display()),
            format!("--window-size={size}"),
            "--hide-scrollbars".into(),
            url.clone(),
        ]);
        assert!(
            std::fs::metadata(&path).is_ok_and(|file| file.len() > 10_000),
            "Chromium made no screenshot {}",
            path.display()
        );
    }
    cluster.run(1, "kubectl create deployment later --image=luxas/nginx-test");
    // Chromium prints the page as soon as it is loaded, and any node may serve it.
    for node in 1..=3 {
        wait_for_page(cluster, node, &format!("{READ_PAGE}/"), &["node3", "later-"]);
    }
    let dom = run_chromium(&["--dump-dom".into(), url]);
    assert!(dom.contains("node3") && dom.contains("later-"), "{dom}");
}
