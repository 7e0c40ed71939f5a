//! ReplicationControllers, Deployments, Jobs, CronJobs, DaemonSets and StatefulSets.

use api_client::pod::{assigned_node, is_pod_ready};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube_core::ResourceExt;
use tests::TestCluster;

use crate::nginx::assert_nginx_answers_pod;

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
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: luxas/nginx-test
        ports: [{containerPort: 80}]
"#;

/// Waits until exactly this many pods have the labels, and all are ready and have this image.
#[track_caller]
fn wait_for_image(cluster: &TestCluster, label_selector: &str, count: usize, image: &str) -> Vec<Pod> {
    let is_updated = |pod: &Pod| {
        let has_image = pod.spec.as_ref().and_then(|spec| spec.containers[0].image.as_deref()) == Some(image);
        has_image && is_pod_ready(pod) && pod.metadata.deletion_timestamp.is_none()
    };
    let pods = cluster.api::<Pod>().with_labels(label_selector);
    pods.wait_for_list(&format!("{count} run {image}"), |pods| {
        pods.len() == count && pods.iter().all(is_updated)
    })
}

#[test]
fn replicas_are_scaled_and_replaced() {
    let cluster = &TestCluster::shared("replicas", "");
    cluster.write_file("web.yaml", REPLICATION_CONTROLLER);
    assert_eq!(cluster.run(1, "kubectl apply -f web.yaml"), "replicationcontroller/web created\n");
    cluster.run(1, "kubectl expose rc web --port=80 && kubectl run client --image=luxas/nginx-test");
    cluster.wait_for_web_servers("app=web", 2);
    cluster.wait_for_ready_pod("client");
    cluster.wait_for_service("web", 2);
    assert_nginx_answers_pod(cluster, "client", "web");

    let names = cluster.run(1, "kubectl get pods -l tier=front -o name");
    assert_eq!(names.lines().count(), 2, "{names}");
    assert_eq!(cluster.run(1, "kubectl get pods -l 'run in (client)' -o name"), "pod/client\n");

    cluster.run(1, "kubectl scale rc web --replicas=4");
    cluster.wait_for_ready_pods("app=web", 4);
    cluster.run(1, "kubectl scale rc web --replicas=2");
    let old_pods: Vec<String> = cluster.wait_for_ready_pods("app=web", 2).iter().map(Pod::name_any).collect();

    cluster.run(1, &format!("kubectl delete pod {}", old_pods[0]));
    let new_pods: Vec<String> = cluster.wait_for_ready_pods("app=web", 2).iter().map(Pod::name_any).collect();
    assert!(!new_pods.contains(&old_pods[0]) && new_pods.contains(&old_pods[1]), "{old_pods:?} {new_pods:?}");
}

#[test]
fn deployment_replaces_its_pods_after_an_update() {
    let cluster = &TestCluster::shared("rollout", "");
    cluster.run(1, "kubectl create deployment roll --image=luxas/nginx-test --replicas=2");
    // nginx ignores the signal to stop until it has started, and would then use up its grace period.
    cluster.wait_for_web_servers("app=roll", 2);
    cluster.run(1, "kubectl set image deployment/roll nginx-test=hypriot/rpi-nano-httpd");
    wait_for_image(cluster, "app=roll", 2, "hypriot/rpi-nano-httpd");
}

#[test]
fn deleted_namespace_loses_its_objects() {
    let cluster = TestCluster::shared("deleted", "");
    cluster.run(1, "kubectl create configmap c --from-literal=a=b");
    cluster.run(1, "kubectl delete namespace deleted --timeout=180s");
    assert_eq!(cluster.api::<ConfigMap>().list(), []);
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
    let works = cluster.wait_for_job("works", "Complete");
    assert_eq!((works.succeeded, works.completed_indexes.as_deref()), (Some(3), Some("0-2")), "{works:?}");
    let logs = cluster.run(1, "kubectl logs -l job-name=works --tail=-1 --prefix=false");
    for index in 0..3 {
        assert!(logs.contains(&format!("index {index} on works-{index}")), "{logs}");
    }
    let pods = cluster.api::<Pod>().with_labels("job-name=works").list();
    assert!(pods.len() == 3 && pods.iter().all(|pod| pod.finalizers().is_empty()), "{pods:?}");

    let breaks = cluster.wait_for_job("breaks", "Failed");
    assert_eq!(breaks.failed, Some(1), "{breaks:?}");
    let reasons: Vec<_> = breaks.conditions.into_iter().flatten().filter_map(|c| c.reason).collect();
    assert_eq!(reasons, ["BackoffLimitExceeded"; 2]);
    // Deleting a job also deletes its pods, even those that run.
    cluster.run(1, "kubectl delete job works breaks");
    cluster.wait_for_ready_pods("job-name in (works,breaks)", 0);
    cluster.run(1, "kubectl create job sleeps --image=bramble/curl -- sh -c 'trap exit TERM; while sleep 0.2; do :; done'");
    cluster.wait_for_ready_pods("job-name=sleeps", 1);
    cluster.run(1, "kubectl delete job sleeps --cascade=foreground --timeout=180s");
    assert_eq!(cluster.api::<Pod>().with_labels("job-name=sleeps").list(), []);
    cluster.wait_for_job("now", "Complete");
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
    let pods = wait_for_image(&cluster, "app=everywhere", 3, "luxas/nginx-test");
    let mut nodes: Vec<&str> = pods.iter().filter_map(assigned_node).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, ["node1", "node2", "node3"]);
    cluster.run(1, "kubectl set image ds/everywhere c=hypriot/rpi-nano-httpd");
    wait_for_image(&cluster, "app=everywhere", 3, "hypriot/rpi-nano-httpd");
    let history = cluster.run(1, "kubectl rollout history ds/everywhere");
    assert!(history.contains("\n1 ") && history.contains("\n2 "), "{history}");
    cluster.run(1, "kubectl rollout undo ds/everywhere");
    wait_for_image(&cluster, "app=everywhere", 3, "luxas/nginx-test");
    // The status has what kubectl needs to see the end of a rollout.
    cluster.run(1, "kubectl rollout status ds/everywhere --timeout=180s");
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
    let pods = cluster.wait_for_web_servers("app=db", 2);
    assert!(pods[0].creation_timestamp() <= pods[1].creation_timestamp());
    // The status has what kubectl needs to see the end of a rollout.
    cluster.run(1, "kubectl rollout status sts/web --timeout=180s");
    cluster.wait_for_service("db", 2);
    // Each pod has a DNS name of its own.
    for (name, other_pod) in [("web-0", "web-1"), ("web-1", "web-0")] {
        assert_eq!(cluster.run(1, &format!("kubectl exec {name} -- hostname")), format!("{name}\n"));
        assert_nginx_answers_pod(&cluster, name, &format!("{other_pod}.db"));
    }
    cluster.run(1, "kubectl scale sts/web --replicas=1");
    assert_eq!(cluster.wait_for_ready_pods("app=db", 1)[0].name_any(), "web-0");
}
