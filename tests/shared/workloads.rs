//! ReplicationControllers, Deployments, Jobs, CronJobs, DaemonSets and StatefulSets.

use tests::TestCluster;

const REPLICATION_CONTROLLER: &str = r#"
apiVersion: v1
kind: ReplicationController
metadata: {name: web}
spec:
  replicas: 2
  selector: {app: web}
  template:
    metadata: {labels: {app: web, tier: front}}
    spec:
      containers:
      - name: web
        image: luxas/nginx-test
        ports: [{containerPort: 80}]
---
apiVersion: v1
kind: Pod
metadata: {name: pair, labels: {app: pair}}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: shared, emptyDir: {}}]
  containers:
  - name: writer
    image: bramble/curl
    command: [sh, -c, "echo from the writer > /out/note; exec sleep 1000000"]
    volumeMounts: [{name: shared, mountPath: /out}]
  - name: reader
    image: bramble/curl
    command: [sh, -c, "until [ -s /in/note ]; do sleep 0.1; done; cat /in/note; exec sleep 1000000"]
    volumeMounts: [{name: shared, mountPath: /in, readOnly: true}]
"#;

#[test]
fn replicas_are_scaled_replaced_and_updated() {
    let cluster =
        TestCluster::shared("replicas", "kubectl delete namespace replicas-gone --ignore-not-found");
    cluster.write_file("all.yaml", REPLICATION_CONTROLLER);
    let output = cluster.run(1, "kubectl apply -f all.yaml");
    assert!(
        output.contains("replicationcontroller/web created") && output.contains("pod/pair created"),
        "{output}"
    );
    cluster.wait_until("two replicas", |cluster| {
        (cluster.running_pod_names("app=web").len() == 2).then_some(())
    });
    cluster.run(1, "kubectl expose rc web --port=80");

    // Two containers share an emptyDir volume. One has mounted it read-only.
    cluster.wait_for_output(1, "kubectl logs pair -c reader", "from the writer", 60);
    let error = cluster.expect_failure(1, "kubectl exec pair -c reader -- sh -c 'echo x > /in/note'");
    assert!(error.to_lowercase().contains("read-only"), "{error}");
    cluster.wait_for_output(
        1,
        "kubectl exec pair -c writer -- curl -s --max-time 5 web",
        "WELCOME TO NGINX",
        15,
    );

    let names = cluster.run(1, "kubectl get pods -l tier=front -o name");
    assert_eq!(names.lines().count(), 2, "{names}");
    assert_eq!(cluster.run(1, "kubectl get pods -l 'app in (pair)' -o name"), "pod/pair\n");

    cluster.run(1, "kubectl scale rc web --replicas=4");
    cluster.wait_until("four replicas", |cluster| {
        (cluster.running_pod_names("app=web").len() == 4).then_some(())
    });
    cluster.run(1, "kubectl scale rc web --replicas=2");
    cluster.wait_until("two replicas again", |cluster| {
        (cluster.running_pod_names("app=web").len() == 2).then_some(())
    });

    // A deleted pod is replaced.
    let old_pods = cluster.running_pod_names("app=web");
    cluster.run(1, &format!("kubectl delete pod {}", old_pods[0]));
    let new_pods = cluster.wait_until("two replicas, one new", |cluster| {
        let pods = cluster.running_pod_names("app=web");
        (pods.len() == 2 && !pods.contains(&old_pods[0])).then_some(pods)
    });
    assert!(new_pods.contains(&old_pods[1]), "{old_pods:?} {new_pods:?}");

    cluster.run(1, "kubectl create deployment roll --image=luxas/nginx-test --replicas=2");
    cluster.run(1, "kubectl rollout status deployment/roll --timeout=90s");
    cluster.run(1, "kubectl set image deployment/roll nginx-test=hypriot/rpi-nano-httpd");
    cluster.run(1, "kubectl rollout status deployment/roll --timeout=90s");
    let image = "kubectl get pods -l app=roll -o jsonpath='{.items[*].spec.containers[0].image}'";
    cluster.wait_until("only pods with the new image", |cluster| {
        let images = cluster.run(1, image);
        (images == "hypriot/rpi-nano-httpd hypriot/rpi-nano-httpd").then_some(())
    });

    // Deleting a namespace deletes its objects.
    cluster.run(1, "kubectl create namespace replicas-gone && kubectl -n replicas-gone create configmap c --from-literal=a=b");
    cluster.run(1, "kubectl delete namespace replicas-gone --timeout=60s");
    assert!(cluster.expect_failure(1, "kubectl -n replicas-gone get configmap c").contains("not found"));
}

const JOB_MANIFESTS: &str = r#"
apiVersion: batch/v1
kind: Job
metadata: {name: works}
spec:
  completions: 3
  parallelism: 2
  completionMode: Indexed
  template:
    spec:
      restartPolicy: Never
      containers:
      - {name: c, image: bramble/curl, command: [sh, -c, "echo index $JOB_COMPLETION_INDEX on $(hostname)"]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: breaks}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
      - {name: c, image: bramble/curl, command: [sh, -c, "exit 3"]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: yearly}
spec:
  schedule: "@yearly"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: OnFailure
          containers:
          - {name: c, image: bramble/curl, command: [echo, a happy new year]}
"#;

#[test]
fn jobs_complete_fail_and_delete_their_pods() {
    let cluster = TestCluster::shared("jobs", "");
    cluster.write_file("jobs.yaml", JOB_MANIFESTS);
    let output = cluster.try_run(1, "kubectl apply -f jobs.yaml");
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    cluster.run(1, "kubectl create job now --from=cronjob/yearly");
    cluster.run(1, "kubectl wait --for=condition=complete job/works --timeout=90s");
    let works = cluster.kubectl_get("job works");
    assert_eq!(works["status"]["succeeded"], 3, "{}", works["status"]);
    assert_eq!(works["status"]["completedIndexes"], "0-2");
    let logs = cluster.run(1, "kubectl logs -l job-name=works --tail=-1 --prefix=false");
    for index in 0..3 {
        assert!(logs.contains(&format!("index {index} on works-{index}")), "{logs}");
    }
    let pods = cluster.kubectl_get("pods -l job-name=works");
    let items = pods["items"].as_array().expect("a list");
    let has_no_finalizers =
        |p: &serde_json::Value| p["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty);
    assert!(items.len() == 3 && items.iter().all(has_no_finalizers), "{pods}");

    cluster.run(1, "kubectl wait --for=condition=failed job/breaks --timeout=90s");
    let breaks = cluster.kubectl_get("job breaks");
    assert_eq!(breaks["status"]["failed"], 1, "{}", breaks["status"]);
    let reasons = cluster.run(1, "kubectl get job breaks -o jsonpath='{.status.conditions[*].reason}'");
    assert_eq!(reasons, "BackoffLimitExceeded BackoffLimitExceeded");
    // Deleting a job also deletes its pods, even those that run.
    cluster.run(1, "kubectl delete job works breaks --timeout=60s");
    cluster.wait_until("the pods of the deleted jobs are gone", |cluster| {
        let pods = cluster.run(1, "kubectl get pods -l 'job-name in (works,breaks)' -o name");
        pods.is_empty().then_some(())
    });
    cluster.run(1, "kubectl create job sleeps --image=bramble/curl -- sh -c 'trap exit TERM; while sleep 0.2; do :; done'");
    cluster.wait_until("the job's pod runs", |cluster| {
        (cluster.running_pod_names("job-name=sleeps").len() == 1).then_some(())
    });
    cluster.run(1, "kubectl delete job sleeps --cascade=foreground --timeout=90s");
    assert_eq!(cluster.run(1, "kubectl get pods -l job-name=sleeps -o name"), "");
    cluster.run(1, "kubectl wait --for=condition=complete job/now --timeout=60s");
    assert_eq!(cluster.run(1, "kubectl logs job/now"), "a happy new year\n");
}

const DAEMON_SET: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: everywhere}
spec:
  selector: {matchLabels: {app: everywhere}}
  template:
    metadata: {labels: {app: everywhere}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: c, image: luxas/nginx-test}
"#;

#[test]
fn daemon_set_runs_and_updates_one_pod_per_node() {
    let cluster = TestCluster::shared("daemon-sets", "");
    cluster.write_file("daemon-set.yaml", DAEMON_SET);
    cluster.run(1, "kubectl apply -f daemon-set.yaml");
    cluster.run(1, "kubectl rollout status ds/everywhere --timeout=120s");
    let nodes = "kubectl get pods -l app=everywhere -o jsonpath='{.items[*].spec.nodeName}'";
    let mut nodes_with_pod: Vec<String> = cluster.run(1, nodes).split(' ').map(str::to_owned).collect();
    nodes_with_pod.sort();
    let mut all_nodes: Vec<String> =
        cluster.run(1, "kubectl get nodes -o name").lines().map(|l| l.replace("node/", "")).collect();
    all_nodes.sort();
    assert!(nodes_with_pod == all_nodes && all_nodes.len() == 3, "{nodes_with_pod:?} {all_nodes:?}");
    let images = "kubectl get pods -l app=everywhere -o jsonpath='{.items[*].spec.containers[0].image}'";
    cluster.run(1, "kubectl set image ds/everywhere c=hypriot/rpi-nano-httpd");
    cluster.run(1, "kubectl rollout status ds/everywhere --timeout=120s");
    assert_eq!(cluster.run(1, images), ["hypriot/rpi-nano-httpd"; 3].join(" "));
    let history = cluster.run(1, "kubectl rollout history ds/everywhere");
    assert!(history.contains("\n1 ") && history.contains("\n2 "), "{history}");
    cluster.run(1, "kubectl rollout undo ds/everywhere");
    cluster.run(1, "kubectl rollout status ds/everywhere --timeout=120s");
    assert_eq!(cluster.run(1, images), ["luxas/nginx-test"; 3].join(" "));
}

const STATEFUL_SET: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  clusterIP: None
  selector: {app: db}
  ports: [{port: 80}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  serviceName: db
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: c, image: luxas/nginx-test}
"#;

#[test]
fn stateful_set_pods_have_stable_names_and_order() {
    let cluster = TestCluster::shared("stateful-sets", "");
    cluster.write_file("stateful-set.yaml", STATEFUL_SET);
    cluster.run(1, "kubectl apply -f stateful-set.yaml");
    cluster.run(1, "kubectl rollout status sts/web --timeout=120s");
    let creation_time = |name: &str| {
        let pod = cluster.kubectl_get(&format!("pod {name}"));
        pod["metadata"]["creationTimestamp"].as_str().expect("a time").to_owned()
    };
    assert!(creation_time("web-0") <= creation_time("web-1"));
    // Each pod has a DNS name of its own.
    for (name, other_pod) in [("web-0", "web-1"), ("web-1", "web-0")] {
        assert_eq!(cluster.run(1, &format!("kubectl exec {name} -- hostname")), format!("{name}\n"));
        let line = format!("kubectl exec {name} -- curl -s --max-time 5 {other_pod}.db");
        cluster.wait_for_output(1, &line, "WELCOME TO NGINX", 15);
    }
    cluster.run(1, "kubectl scale sts/web --replicas=1");
    cluster.wait_until("the last pod is deleted", |cluster| {
        (cluster.running_pod_names("app=db") == ["web-0"]).then_some(())
    });
}
