//! Runs common kubectl commands with the oldest and the newest upstream kubectl, and checks their output. In
//! the commands, `$CLIENT` is `old` or `new`.

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use serde_json::Value;
use tests::{NEWEST_KUBECTL, OLDEST_KUBECTL, TestCluster};

/// The kubectl versions that run a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KubectlVersions {
    Both,
    Old,
    New,
}
use KubectlVersions::{Both, New, Old};

enum KubectlStep {
    /// A shell command that must succeed, and the texts that its output must contain.
    Run(KubectlVersions, &'static str, &'static [&'static str]),
    /// Waits for the state that the next command needs.
    Wait(KubectlVersions, fn(&TestCluster)),
}
use KubectlStep::{Run, Wait};

const CONFIG_MAP_MANIFEST: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: conf}\ndata: {color: red, size: big}";
const DEPLOYMENT_MANIFEST: &str = "apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {set: mine}}
spec:
  replicas: 1
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web, client: CLIENT}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: luxas/nginx-test
        ports: [{containerPort: 80}]";
const POD_MANIFEST: &str = "apiVersion: v1
kind: Pod
metadata: {name: tool}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: tool
    image: busybox
    stdin: true
    stdinOnce: true
    command: [sh, -c, 'echo I am ready; exec cat']";

/// Commands that read and change objects: create, get, describe, label, annotate, patch, edit, replace,
/// delete.
const OBJECT_CHECKS: &[KubectlStep] = &[
    Run(Both, "kubectl create configmap a --from-literal=x=1 --from-literal=y=2", &["configmap/a created"]),
    Run(Both, "kubectl get configmap a", &["NAME", "DATA", "a      2"]),
    Run(Both, "kubectl get cm a -o jsonpath='{.data.x}{.data.y}'", &["12"]),
    Run(Both, "kubectl describe configmap a", &["Name:         a", "x:\n----\n1"]),
    Run(Both, "kubectl label configmap a tier=db", &["configmap/a labeled"]),
    Run(Both, "kubectl get configmap -l tier=db -o name", &["configmap/a"]),
    Run(Both, "kubectl annotate configmap a note=yes", &["configmap/a annotated"]),
    Run(
        Both,
        "kubectl patch configmap a --type=merge -p '{\"data\":{\"x\":\"9\"}}'",
        &["configmap/a patched"],
    ),
    Run(
        Both,
        "kubectl patch configmap a --type=json -p '[{\"op\":\"remove\",\"path\":\"/data/y\"}]'",
        &["configmap/a patched"],
    ),
    Run(Both, "kubectl get cm a -o jsonpath='{.data}'", &["{\"x\":\"9\"}"]),
    Run(Both, "EDITOR='sed -i s/x:.*/x:\\ \"edited\"/' kubectl edit configmap a", &["configmap/a edited"]),
    Run(Both, "kubectl get cm a -o go-template='{{.data.x}}'", &["edited"]),
    Run(
        Both,
        "kubectl get cm a -o yaml | sed s/edited/replaced/ | kubectl replace -f -",
        &["configmap/a replaced"],
    ),
    Run(Both, "kubectl create secret generic s --from-literal=k=v", &["secret/s created"]),
    Run(Both, "kubectl get secret s -o jsonpath='{.data.k}' | base64 -d", &["v"]),
    Run(
        Both,
        "kubectl create namespace other-$CLIENT && kubectl delete ns other-$CLIENT",
        &["created", "deleted"],
    ),
    Run(
        Both,
        "kubectl create quota q --hard=pods=5; kubectl describe quota q",
        &["Name:       q", "Resource"],
    ),
    Run(Both, "kubectl delete configmap a", &["configmap \"a\" deleted"]),
];

const APPLY_AND_DIFF_CHECKS: &[KubectlStep] = &[
    Run(Both, "kubectl apply -f conf.yaml", &["configmap/conf created"]),
    Run(Both, "kubectl apply -f conf.yaml", &["configmap/conf unchanged"]),
    Run(Both, "kubectl diff -f conf.yaml && echo no difference", &["no difference"]),
    Run(
        Both,
        "sed s/red/blue/ conf.yaml | kubectl diff -f - ; echo $?",
        &["-  color: red", "+  color: blue", "\n1\n"],
    ),
    Run(Both, "sed s/red/blue/ conf.yaml | kubectl apply -f -", &["configmap/conf configured"]),
    Run(Both, "kubectl get cm conf -o jsonpath='{.data.color}'", &["blue"]),
    Run(
        Both,
        "printf 'apiVersion: v1\\nkind: ConfigMap\\nmetadata: {name: conf}\\ndata: {size: big}\\n' | kubectl apply -f -",
        &["configured"],
    ),
    Run(Both, "kubectl get cm conf -o jsonpath='{.data}'", &["{\"size\":\"big\"}"]),
    Run(
        Both,
        "kubectl apply set-last-applied -f conf.yaml; kubectl apply view-last-applied -f conf.yaml",
        &["color: red"],
    ),
    Run(
        Both,
        "kubectl apply --server-side -f conf.yaml --force-conflicts",
        &["configmap/conf serverside-applied"],
    ),
    Run(
        Both,
        "sed s/red/green/ conf.yaml | kubectl diff --server-side -f - ; echo $?",
        &["+  color: green", "\n1\n"],
    ),
    Run(
        Both,
        "kubectl apply --server-side --field-manager=eve -f conf.yaml",
        &["configmap/conf serverside-applied"],
    ),
    Run(
        Both,
        "sed s/red/green/ conf.yaml | kubectl apply --server-side --field-manager=eve -f - 2>&1 || true",
        &["Apply failed with 1 conflict: conflict with \"kubectl\": .data.color"],
    ),
    Run(
        New,
        "kubectl get cm conf -o yaml --show-managed-fields",
        &["manager: eve", "operation: Apply", "f:color: {}"],
    ),
    Run(
        Both,
        "kubectl apply -f web.yaml --dry-run=server",
        &["deployment.apps/web created (server dry run)"],
    ),
    Run(Both, "kubectl apply -f web.yaml", &["deployment.apps/web created"]),
    Run(Both, "kubectl diff -f web.yaml && echo no difference", &["no difference"]),
    Run(
        Both,
        "sed 's/replicas: 1/replicas: 2/' web.yaml | kubectl apply -f -",
        &["deployment.apps/web configured"],
    ),
    Run(
        Both,
        "sed 's/replicas: 1/replicaz: 2/' web.yaml | kubectl apply -f - 2>&1 || true",
        &["unknown field", "replicaz"],
    ),
    Run(
        Both,
        "sed 's/ image:/ imagee:/' web.yaml | kubectl apply -f - 2>&1 || true",
        &["unknown field", "imagee"],
    ),
    Run(
        Both,
        "sed 's/name: conf/name: gone, labels: {set: mine}/' conf.yaml | kubectl apply -f -",
        &["configmap/gone created"],
    ),
    Run(New, "kubectl apply --prune -l set=mine -f web.yaml", &["configmap/gone pruned"]),
    // Without this allowlist, the old kubectl requests API versions that Kubernetes 1.36 has removed.
    Run(
        Old,
        "kubectl apply --prune -l set=mine -f web.yaml --prune-whitelist=core/v1/ConfigMap --prune-whitelist=apps/v1/Deployment",
        &["configmap/gone pruned"],
    ),
];

const WORKLOAD_CHECKS: &[KubectlStep] = &[
    Run(Both, "kubectl apply -f web.yaml", &["deployment.apps/web created"]),
    Run(Both, "kubectl rollout status deployment web --timeout=180s", &["successfully rolled out"]),
    Run(Both, "kubectl get pods -l app=web", &["1/1", "Running"]),
    Run(Both, "kubectl scale deployment web --replicas=2", &["deployment.apps/web scaled"]),
    Run(Both, "kubectl wait --for=condition=Available deployment/web --timeout=180s", &["condition met"]),
    Run(
        Both,
        "kubectl autoscale deployment web --min=1 --max=3 --cpu-percent=80; kubectl get hpa web",
        &["horizontalpodautoscaler.autoscaling/web autoscaled", "Deployment/web", "80%"],
    ),
    Run(Both, "kubectl expose deployment web --port=80", &["service/web exposed"]),
    Run(Both, "kubectl get service web -o wide", &["ClusterIP", "80/TCP", "app=web"]),
    Run(Both, "kubectl set env deployment/web A=b", &["deployment.apps/web env updated"]),
    Run(Both, "kubectl set image deployment/web web=luxas/nginx-test:latest", &["image updated"]),
    Run(
        Both,
        "kubectl set resources deployment/web --limits=memory=64Mi && kubectl get deployment web -o yaml",
        &["resource requirements updated", "memory: 64Mi", "image: luxas/nginx-test:latest", "value: b"],
    ),
    Run(Both, "kubectl rollout history deployment web", &["REVISION  CHANGE-CAUSE\n1 "]),
    Run(
        Both,
        "kubectl rollout history deployment web --revision=1",
        &["revision #1", "Image:\tluxas/nginx-test\n"],
    ),
    Run(Both, "kubectl rollout undo deployment web --to-revision=1", &["deployment.apps/web rolled back"]),
    Run(Both, "kubectl rollout pause deployment web", &["deployment.apps/web paused"]),
    Run(Both, "kubectl rollout resume deployment web", &["deployment.apps/web resumed"]),
    Run(Both, "kubectl rollout restart deployment web", &["deployment.apps/web restarted"]),
    Run(Both, "kubectl rollout status deployment web --timeout=180s", &["successfully rolled out"]),
    Run(
        Both,
        "kubectl get all -o wide",
        &["pod/web-", "service/web", "deployment.apps/web", "replicaset.apps/web-"],
    ),
    // A rollout is complete while old pods still terminate. The next commands must not select one of them.
    Wait(Both, |cluster| drop(cluster.wait_for_web_servers("app=web", 2))),
    // Both commands need the same pod. With `deployment/web`, kubectl could select a different pod for each command.
    Run(
        Both,
        "kubectl get pods -l app=web -o name | head -n 1 >pod; kubectl exec $(cat pod) -- sh -c 'echo to the log >/proc/1/fd/1'",
        &[],
    ),
    Wait(Both, |cluster| {
        drop(cluster.wait_for_log_line(&cluster.running_pod_names("app=web")[0], "to the log"))
    }),
    Run(Both, "kubectl logs $(cat pod) --tail=5", &["to the log"]),
    Run(Both, "kubectl exec deployment/web -- cat /etc/hostname", &["web-"]),
    Run(
        Both,
        "kubectl port-forward deployment/web 1808:80 >forward.log & pid=$!; trap 'kill $pid' EXIT; \
         until grep -qs Forwarding forward.log; do kill -0 $pid || exit 1; sleep 0.1; done; \
         curl -sS 127.0.0.1:1808 && cat forward.log",
        &["WELCOME TO NGINX", "Forwarding from 127.0.0.1:", " -> 80"],
    ),
    Run(
        Both,
        "node=$(kubectl get pods -l app=web -o jsonpath='{.items[0].spec.nodeName}'); \
         kubectl drain $node --pod-selector=client=$CLIENT --delete-emptydir-data --timeout=180s; kubectl uncordon $node",
        &[" cordoned", "evicting pod", " evicted", " uncordoned"],
    ),
    Wait(Both, wait_for_metrics),
    Run(Both, "kubectl top nodes", &["NAME", "CPU(cores)", "MEMORY(bytes)", "node1 "]),
    Run(Both, "kubectl top pods -l app=web", &["NAME", "CPU(cores)", "web-", "m ", "Mi "]),
    Run(Both, "kubectl top pods --containers", &["POD", "NAME", "web-", " web ", "Mi "]),
    Run(Both, "kubectl describe deployment web", &["Replicas:", "StrategyType:           RollingUpdate"]),
    Run(Both, "kubectl delete deployment,service,hpa web", &["\"web\" deleted"]),
    Run(
        Both,
        "kubectl create job j --image=luxas/nginx-test -- true && kubectl wait --for=condition=complete job/j --timeout=180s",
        &["job.batch/j created", "condition met"],
    ),
    // Controllers write their events in the background, so a job can complete before its first event exists.
    Wait(Both, |cluster| drop(cluster.wait_for_event("j", "SuccessfulCreate"))),
    Run(Both, "kubectl get job j && kubectl describe job j", &["1/1", "Completions:", "SuccessfulCreate"]),
    // The old kubectl uses batch/v1beta1, which Kubernetes 1.36 has removed.
    Run(
        New,
        "kubectl create cronjob c --image=luxas/nginx-test --schedule='0 0 * * *' -- true && kubectl get cronjob c",
        &["cronjob.batch/c created", "0 0 * * *"],
    ),
    Run(
        Both,
        "kubectl run one --image=luxas/nginx-test --restart=Never --dry-run=client -o yaml",
        &["kind: Pod", "name: one"],
    ),
];

/// Commands that access a running pod: logs, exec, cp, attach, debug, events.
const POD_ACCESS_CHECKS: &[KubectlStep] = &[
    Run(
        Both,
        "kubectl apply -f tool.yaml && kubectl wait --for=condition=Ready pod/tool --timeout=180s",
        &["pod/tool created", "condition met"],
    ),
    // A container without a probe is ready before it has written anything.
    Wait(Both, |cluster| drop(cluster.wait_for_log_line("tool", "I am ready"))),
    Run(Both, "kubectl logs tool", &["I am ready"]),
    Run(Both, "kubectl exec tool -- sh -c 'echo to err >&2; exit 3'; echo code $?", &["to err", "code 3"]),
    Run(
        Both,
        "kubectl cp conf.yaml tool:/tmp/there && kubectl exec tool -- cat /tmp/there && kubectl cp tool:/tmp/there back && cmp conf.yaml back && echo same",
        &["color: red", "same"],
    ),
    // The container exits when its standard input ends, and is restarted.
    Run(Both, "echo from outside | kubectl attach -i tool", &["from outside"]),
    Run(
        Both,
        "echo go | kubectl run one --image=busybox -i --rm --restart=Never --pod-running-timeout=180s -- sh -c 'read go; echo from one'",
        &["from one", "pod \"one\" deleted"],
    ),
    Wait(Both, |cluster| {
        cluster
            .wait_for_container("tool", "has restarted", |status| status.restart_count == 1 && status.ready);
    }),
    // `kubectl debug` does not set `stdinOnce`, so the end of its input would detach it. A named pipe stays open.
    Run(
        New,
        "mkfifo pod-input; exec 3<>pod-input; echo go >&3; \
         kubectl debug tool -i --image=busybox -c first --target=tool <&3 -- sh -c 'read go; tr \"\\0\" \" \" </proc/1/cmdline; hostname'",
        &["cat tool"],
    ),
    Run(
        New,
        "kubectl debug tool --image=busybox -c second -- sleep 1000; \
         kubectl wait --for=jsonpath='{.status.ephemeralContainerStatuses[?(@.name==\"second\")].state.running.startedAt}' pod/tool --timeout=180s",
        &["condition met"],
    ),
    Run(New, "kubectl exec tool -c second -- ps", &["1 root     sleep 1000"]),
    Wait(New, wait_for_exit_of_debug_container),
    Run(New, "kubectl logs tool -c first", &["cat tool"]),
    Run(
        New,
        "kubectl describe pod tool",
        &["Ephemeral Containers:\n  first:", "Exit Code:    0", "  second:"],
    ),
    Run(
        Both,
        "kubectl debug tool --copy-to=copy --image=busybox --container=beside -- sleep 1000; kubectl wait --for=condition=Ready pod/copy --timeout=180s; kubectl get pod copy",
        &["condition met", "2/2     Running"],
    ),
    Run(
        Both,
        "mkfifo node-input; exec 3<>node-input; echo go >&3; \
         kubectl debug node/node1 -i --image=busybox <&3 -- sh -c 'read go; cat /host/etc/hostname'",
        &["Creating debugging pod node-debugger-node1-", "\nnode1\n"],
    ),
    Wait(Both, |cluster| drop(["Pulled", "Started"].map(|reason| cluster.wait_for_event("tool", reason)))),
    Run(Both, "kubectl get events", &["LAST SEEN", "Started", "pod/tool", "Pulled"]),
    Run(New, "kubectl events --for pod/tool", &["LAST SEEN", "Started", "Pod/tool"]),
    // `kubectl wait` fails if the pods are gone before it starts.
    Run(
        Both,
        "kubectl delete pods --all --wait=false && { kubectl wait --for=delete pods --all --timeout=180s || true; }",
        &["pod \"tool\" deleted"],
    ),
    Wait(Both, |cluster| drop(cluster.api::<Pod>().wait_for_list("are deleted", <[Pod]>::is_empty))),
    Run(Both, "kubectl get pods", &["No resources found"]),
];

/// Commands about the cluster: API discovery, authorization, nodes.
const CLUSTER_CHECKS: &[KubectlStep] = &[
    Run(Both, "kubectl version", &["Server Version"]),
    Run(Both, "kubectl cluster-info", &["is running at"]),
    Run(Both, "kubectl get --raw /readyz", &["ok"]),
    Run(Both, "kubectl api-resources", &["deployments", "po ", "NAMESPACED", "PodMetrics"]),
    Run(
        Both,
        "kubectl api-resources --api-group=apps -o name",
        &["deployments.apps\n", "statefulsets.apps\n"],
    ),
    Run(Both, "kubectl api-versions", &["apps/v1", "v1"]),
    Run(Both, "kubectl explain pod", &["KIND:", "VERSION:", "spec\t<"]),
    Run(Both, "kubectl explain deployment.spec.strategy.rollingUpdate", &["maxSurge", "maxUnavailable"]),
    Run(Both, "kubectl explain pod.spec --recursive", &["containers", "livenessProbe", "matchExpressions"]),
    Run(Both, "kubectl explain pod.spec.containers.image", &["FIELD", "image", "<string>"]),
    Run(
        Both,
        "kubectl explain pod.spec.containers",
        &["List of containers belonging to the pod", "Entrypoint array"],
    ),
    Run(Both, "kubectl auth can-i create pods", &["yes"]),
    Run(Both, "kubectl auth can-i --list", &["Resources", "*.*", "[*]"]),
    Run(New, "kubectl auth whoami", &["Username", "system:masters"]),
    Run(
        Both,
        "kubectl create clusterrole x-$CLIENT --verb=get --resource=pods --dry-run=client -o yaml >role.yaml && kubectl auth reconcile -f role.yaml",
        &["clusterrole.rbac.authorization.k8s.io/x-", " reconciled"],
    ),
    Run(
        Both,
        "kubectl create role r --verb=get --resource=pods; kubectl create rolebinding b --role=r --user=eve",
        &["created"],
    ),
    Run(
        Both,
        "kubectl auth can-i get pods --as=eve && kubectl auth can-i delete pods --as=eve || true",
        &["yes", "no"],
    ),
    Run(
        Both,
        "kubectl cordon node1; kubectl get node node1; kubectl uncordon node1",
        &["cordoned", "SchedulingDisabled", "uncordoned"],
    ),
    Run(
        Both,
        "kubectl taint nodes node1 a=b:PreferNoSchedule; kubectl taint nodes node1 a-",
        &["tainted", "untainted"],
    ),
    Run(
        Both,
        "mkdir -p kust && cp conf.yaml kust && printf 'resources: [conf.yaml]\\nnamePrefix: my-\\n' > kust/kustomization.yaml && kubectl kustomize kust",
        &["name: my-conf"],
    ),
    Run(Both, "kubectl apply -k kust", &["configmap/my-conf"]),
];

/// `kubectl top` fails for a pod that has not been measured yet.
fn wait_for_metrics(cluster: &TestCluster) {
    let pods = cluster.wait_for_ready_pods("app=web", 2);
    let paths = pods.iter().map(|pod| format!("namespaces/{}/pods/{}", cluster.namespace(), pod.name_any()));
    for path in paths.chain(["nodes/node1".to_owned()]) {
        cluster.wait_until_ok(&format!("metrics of {path}"), |cluster| {
            let text = cluster.get_from_api(1, &format!("/apis/metrics.k8s.io/v1beta1/{path}"))?;
            let metrics: Value = serde_json::from_str(&text).expect("the API answers with JSON");
            let usage = metrics.get("usage").or(metrics.pointer("/containers/0/usage"));
            usage.map(drop).ok_or(text)
        });
    }
}

fn wait_for_exit_of_debug_container(cluster: &TestCluster) {
    cluster.api::<Pod>().wait_for("tool", "has a terminated debug container", |pod| {
        let mut statuses = pod.status.iter().flat_map(|s| s.ephemeral_container_statuses.iter().flatten());
        statuses.any(|status| status.state.as_ref().is_some_and(|state| state.terminated.is_some()))
    });
}

#[test]
fn kubectl_reads_changes_and_applies_objects() {
    run_with_both_versions("objects", &[OBJECT_CHECKS, APPLY_AND_DIFF_CHECKS], "");
}

#[test]
fn kubectl_manages_workloads() {
    run_with_both_versions("workloads", &[WORKLOAD_CHECKS], "");
}

#[test]
fn kubectl_accesses_running_pods() {
    run_with_both_versions("pods", &[POD_ACCESS_CHECKS], "");
}

#[test]
fn kubectl_describes_and_administers_the_cluster() {
    let cleanup_script = "kubectl delete clusterrole x-old x-new --ignore-not-found";
    run_with_both_versions("cluster", &[CLUSTER_CHECKS], cleanup_script);
}

fn run_with_both_versions(name: &str, steps: &[&[KubectlStep]], cleanup_script: &str) {
    for (client, kubectl_path, version) in [("new", NEWEST_KUBECTL, New), ("old", OLDEST_KUBECTL, Old)] {
        let mut cluster = TestCluster::shared(&format!("kubectl-{name}-{client}"), cleanup_script);
        cluster.set_kubectl(kubectl_path);
        for (name, text) in
            [("conf", CONFIG_MAP_MANIFEST), ("web", DEPLOYMENT_MANIFEST), ("tool", POD_MANIFEST)]
        {
            cluster.write_file(&format!("{name}.yaml"), &text.replace("CLIENT", client));
        }
        for step in steps.iter().copied().flatten() {
            match *step {
                Run(versions, line, texts) if [Both, version].contains(&versions) => {
                    check_command(&cluster, client, line, texts);
                }
                Wait(versions, wait) if [Both, version].contains(&versions) => wait(&cluster),
                Run(..) | Wait(..) => {}
            }
        }
    }
}

fn check_command(cluster: &TestCluster, client: &str, line: &str, expected_texts: &[&str]) {
    // Other tests cordon nodes too, and tests that spread pods need two usable nodes.
    let _cordon_lock =
        (line.contains("cordon") || line.contains("taint")).then(|| cluster.lock_cluster("cordon"));
    // The old kubectl fails if another test deletes a CustomResourceDefinition while kubectl reads the API groups.
    let _definitions_lock = line.contains("api-resources").then(|| cluster.lock_cluster("definitions"));
    let output = cluster.try_run(1, &format!("export CLIENT={client}; {line}"));
    let text = format!("{}{}", output.stdout, output.stderr);
    let missing_texts: Vec<_> = expected_texts.iter().filter(|expected| !text.contains(**expected)).collect();
    assert!(
        output.code == 0 && missing_texts.is_empty(),
        "{client} kubectl: {line}\nexit code {}, {missing_texts:?} is missing in:\n{text}",
        output.code
    );
}
