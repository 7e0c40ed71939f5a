//! The control plane as a single process without nodes, used with upstream kubectl, curl and openssl.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tests::{CommandOutput, agent_path, poll_until};

/// A running `bramble agent --roles control-plane`.
struct ControlPlaneProcess {
    directory: tempfile::TempDir,
    port: u16,
    args: Vec<String>,
    child: Child,
}

/// In an argument, this text is replaced by the process's own temporary directory.
const DIRECTORY_PLACEHOLDER: &str = "DIRECTORY";
/// User and group ID `nobody`: the control plane has to work without any privileges.
const NOBODY_ID: u32 = 65534;
const PROGRAM_NAME: &str = "bramble";

#[track_caller]
fn wait_until<T>(attempt: impl FnMut() -> Result<T, String>) -> T {
    poll_until(attempt).unwrap_or_else(|error| panic!("timed out: {error}"))
}

impl ControlPlaneProcess {
    /// Returns when the API server is ready.
    fn start(args: &[&str]) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        std::os::unix::fs::chown(directory.path(), Some(NOBODY_ID), Some(NOBODY_ID))
            .expect("this test runs as root");
        // That user cannot enter the home directory in which the repository may be.
        let program = directory.path().join(PROGRAM_NAME);
        std::fs::hard_link(agent_path().canonicalize().expect("the agent was built"), &program)
            .or_else(|_| std::fs::copy(agent_path(), &program).map(drop))
            .expect("the agent was built");
        // The port is free again when the process starts. It is unlikely that another test gets it in the meantime.
        let port =
            std::net::TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("a port").port();
        let own_directory = directory.path().display().to_string();
        let args: Vec<String> =
            args.iter().map(|arg| arg.replace(DIRECTORY_PLACEHOLDER, &own_directory)).collect();
        let child = Self::spawn(&directory, port, &args);
        let plane = Self { directory, port, args, child };
        plane.wait_until_ready();
        plane
    }

    fn spawn(directory: &tempfile::TempDir, port: u16, args: &[String]) -> Child {
        use std::os::unix::process::CommandExt;
        Command::new(directory.path().join(PROGRAM_NAME))
            .args(["agent", "--roles", "control-plane", "--bind", &format!("127.0.0.1:{port}")])
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            .args(args)
            .uid(NOBODY_ID)
            .gid(NOBODY_ID)
            .stderr(Stdio::inherit())
            .spawn()
            .expect("bramble starts")
    }

    fn wait_until_ready(&self) {
        wait_until(|| {
            let report = self.curl_path("/readyz").stdout;
            if report == "ok" && self.kubeconfig_path().exists() {
                Ok(())
            } else {
                Err(format!("the API server is not ready\n{report}"))
            }
        });
    }

    fn kubeconfig_path(&self) -> PathBuf {
        self.directory.path().join("data/kubeconfig")
    }

    fn curl_path(&self, path: &str) -> CommandOutput {
        self.curl_path_with_arguments(&[], path)
    }

    fn curl_path_with_arguments(&self, args: &[&str], path: &str) -> CommandOutput {
        let url = format!("https://127.0.0.1:{}{path}", self.port);
        Command::new("curl").args(["-sk", &url]).args(args).output().expect("curl is there").into()
    }

    fn http_status(&self, args: &[&str], path: &str) -> String {
        self.curl_path_with_arguments(&[&["-o", "/dev/null", "-w", "%{http_code}"], args].concat(), path)
            .stdout
    }

    fn run_kubectl(&self, kubectl_version: &str, arguments: &str) -> CommandOutput {
        let client = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
            .join("../out/clients")
            .join(kubectl_version)
            .join("kubectl");
        let line =
            format!("'{}' --kubeconfig '{}' {arguments}", client.display(), self.kubeconfig_path().display());
        Command::new("bash").arg("-c").arg(line).output().expect("bash starts").into()
    }

    fn kubectl(&self, arguments: &str) -> String {
        let output = self.run_kubectl("new", arguments);
        assert_eq!(output.code, 0, "{arguments}\n{}{}", output.stdout, output.stderr);
        output.stdout.trim_end().to_owned()
    }

    fn kubectl_error(&self, arguments: &str) -> String {
        let output = self.run_kubectl("new", arguments);
        assert_ne!(output.code, 0, "{arguments}\n{}", output.stdout);
        output.stderr
    }

    /// Runs the newest kubectl until its whole output is `expected_output`.
    fn wait_for_stdout(&self, arguments: &str, expected_output: &str) {
        wait_until(|| {
            let output = self.run_kubectl("new", arguments);
            if output.stdout.trim() == expected_output {
                return Ok(());
            }
            Err(format!("{arguments}\n{}{}", output.stdout, output.stderr))
        });
    }

    fn send_signal_and_wait(&mut self, signal: &str) -> Option<i32> {
        let pid = self.child.id().to_string();
        let status = Command::new("kill").args([signal, &pid]).status().expect("kill is there");
        assert!(status.success());
        self.child.wait().expect("a child").code()
    }

    fn restart(&mut self) {
        self.child = Self::spawn(&self.directory, self.port, &self.args);
        self.wait_until_ready();
    }
}

impl Drop for ControlPlaneProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn stock_kubectl_works_with_the_control_plane() {
    let plane = ControlPlaneProcess::start(&["--service-cidr", "10.7.0.0/24"]);
    plane.wait_for_stdout("get service kubernetes -o name", "service/kubernetes");
    for client in ["old", "new"] {
        let output = plane.run_kubectl(client, "get namespaces -o name");
        let names =
            "namespace/default\nnamespace/kube-node-lease\nnamespace/kube-public\nnamespace/kube-system\n";
        assert_eq!(output.stdout, names, "{client}: {}", output.stderr);
        assert_eq!(
            plane.run_kubectl(client, "get service kubernetes -o jsonpath={.spec.clusterIP}").stdout,
            "10.7.0.1"
        );
        assert_eq!(plane.run_kubectl(client, "get nodes").stderr.trim(), "No resources found", "{client}");
    }
    // The controllers run. The scheduler does, too: it reports why the pods cannot be scheduled.
    plane.kubectl("create deployment web --image=nginx --replicas=2");
    plane.wait_for_stdout("get deployment web -o jsonpath={.status.replicas}", "2");
    plane.wait_for_stdout(
        "get events -o jsonpath='{.items[?(@.reason==\"FailedScheduling\")].type}' | tr ' ' '\\n' | sort -u",
        "Warning",
    );
}

#[test]
fn only_health_endpoints_need_no_authentication() {
    let plane = ControlPlaneProcess::start(&[]);
    let checks = plane.curl_path("/readyz?verbose").stdout;
    assert!(checks.starts_with("[+]ping ok\n") && checks.ends_with("readyz check passed\n"), "{checks}");
    assert_eq!(plane.curl_path("/livez/ping").stdout, "ok");
    assert_eq!(plane.http_status(&[], "/livez/nothing"), "404");
    for path in ["/healthz", "/livez", "/readyz", "/version"] {
        assert_eq!(plane.http_status(&[], path), "200", "{path}");
    }
    // All other paths require authentication.
    for path in ["/metrics", "/api", "/api/v1/pods"] {
        assert_eq!(plane.http_status(&[], path), "401", "{path}");
    }
    plane.kubectl("get namespaces");
    let metrics = plane.kubectl("get --raw /metrics");
    assert!(
        metrics.contains("apiserver_request_total{code=\"200\"")
            && metrics.contains("process_resident_memory_bytes")
    );
    assert_eq!(plane.kubectl("get --raw /readyz"), "ok");
}

/// A namespace is not deleted while an aggregated API server that may have objects in it is unavailable.
#[test]
fn namespace_waits_for_aggregated_api() {
    let plane = ControlPlaneProcess::start(&[]);
    let api_service = r#"{"apiVersion":"apiregistration.k8s.io/v1","kind":"APIService","metadata":{"name":"v1.fish.example.com"},
        "spec":{"group":"fish.example.com","version":"v1","groupPriorityMinimum":1,"versionPriority":1,
        "service":{"name":"sea","namespace":"default"}}}"#;
    plane.kubectl(&format!("create -f - <<< '{api_service}'"));
    plane.kubectl("create namespace sea");
    plane.kubectl("delete namespace sea --wait=false");
    let expected_message = "Discovery failed for some groups, 1 failing: unable to retrieve the complete list of server APIs: \
               fish.example.com/v1: stale GroupVersion discovery: fish.example.com/v1";
    let message_path = r#"'{.status.conditions[?(@.type=="NamespaceDeletionDiscoveryFailure")].message}'"#;
    plane.wait_for_stdout(&format!("get namespace sea -o jsonpath={message_path}"), expected_message);
    plane.kubectl("delete apiservice v1.fish.example.com");
    plane.kubectl("wait --for=delete namespace/sea --timeout=180s");
}

/// kubectl reads from the OpenAPI documents how to merge lists. It also uses them to explain fields.
#[test]
fn kubectl_merges_and_replaces_objects() {
    let plane = ControlPlaneProcess::start(&[]);
    let deployment = |strategy: &str| {
        format!(
            "apply -f - <<'E'\napiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: db}}\nspec:\n  replicas: 0\n  \
             strategy: {strategy}\n  selector: {{matchLabels: {{app: db}}}}\n  template: {{metadata: {{labels: {{app: \
             db}}}}, spec: {{containers: [{{name: db, image: postgres}}]}}}}\nE\n"
        )
    };
    for client in ["old", "new"] {
        for strategy in ["{type: RollingUpdate, rollingUpdate: {maxSurge: 2}}", "{type: Recreate}"] {
            let output = plane.run_kubectl(client, &deployment(strategy));
            assert_eq!(output.code, 0, "{client} {strategy}: {}", output.stderr);
        }
        let output = plane.run_kubectl(client, "explain subjectaccessreview.spec.user");
        assert!(output.stdout.contains("user"), "{client}: {}{}", output.stdout, output.stderr);
    }
    assert_eq!(plane.kubectl("get deployment db -o jsonpath='{.spec.strategy}'"), r#"{"type":"Recreate"}"#);
    plane.kubectl("create pdb db --selector=app=db --min-available=1");
    plane.kubectl(r#"patch pdb db -p '{"spec":{"selector":{"matchLabels":{"tier":"db"}}}}'"#);
    assert_eq!(plane.kubectl("get pdb db -o jsonpath='{.spec.selector.matchLabels}'"), r#"{"tier":"db"}"#);
    plane.kubectl("run shown --image=nginx:1 --env=EMPTY=");
    // The scheduler updates the status of the pod once. Before that, `replace` could fail with a conflict.
    plane.wait_for_stdout("get pod shown -o jsonpath='{.status.conditions[0].reason}'", "Unschedulable");
    let pod = plane.kubectl("get pod shown -o yaml").replace("nginx:1", "nginx:2");
    for force in ["", "--force --grace-period=0"] {
        plane.kubectl(&format!("replace {force} -f - <<'E'\n{pod}\nE\n"));
        assert_eq!(plane.kubectl("get pod shown -o jsonpath='{.spec.containers[0].image}'"), "nginx:2");
    }
}

/// Clients select their certificate by the names of the CAs that the server sends in the TLS handshake.
#[test]
fn handshake_names_the_acceptable_cas() {
    let plane = ControlPlaneProcess::start(&[]);
    let line = format!("openssl s_client -connect 127.0.0.1:{} </dev/null 2>/dev/null", plane.port);
    let output: CommandOutput =
        Command::new("bash").arg("-c").arg(line).output().expect("openssl is there").into();
    let (_, names) =
        output.stdout.split_once("Acceptable client certificate CA names").expect(&output.stdout);
    assert!(names.contains("CN = bramble-") || names.contains("CN=bramble-"), "{names}");
}

#[test]
fn service_account_tokens_authenticate() {
    let plane = ControlPlaneProcess::start(&[]);
    plane.wait_for_stdout("get serviceaccount default -n kube-public -o name", "serviceaccount/default");
    plane.wait_for_stdout(
        "get configmap kube-root-ca.crt -n kube-public -o name",
        "configmap/kube-root-ca.crt",
    );
    plane.kubectl("create serviceaccount robot");
    plane.kubectl("create role look --verb=get,list --resource=configmaps");
    plane.kubectl("create rolebinding robot --role=look --serviceaccount=default:robot");
    let token = plane.kubectl("create token robot --duration=20m");
    let authorization = format!("Authorization: Bearer {token}");
    let config_maps = "/api/v1/namespaces/default/configmaps";
    assert_eq!(plane.http_status(&["-H", &authorization], config_maps), "200");
    assert_eq!(plane.http_status(&["-H", &authorization], "/api/v1/namespaces/default/secrets"), "403");
    assert_eq!(plane.http_status(&["-H", &format!("{authorization}x")], config_maps), "401");
    // The kubeconfig names no user, so kubectl uses only the token.
    let server =
        format!("--kubeconfig /dev/null -s https://127.0.0.1:{} --insecure-skip-tls-verify", plane.port);
    let user_info = plane.kubectl(&format!("{server} --token={token} auth whoami -o jsonpath='{{.status.userInfo.username}} {{.status.userInfo.groups}}'"));
    assert_eq!(
        user_info,
        r#"system:serviceaccount:default:robot ["system:serviceaccounts","system:serviceaccounts:default","system:authenticated"]"#
    );
    let error = plane.kubectl_error("create token robot --duration=1m");
    assert!(error.contains("may not specify a duration less than 10 minutes"), "{error}");
    let error = plane.kubectl_error("create token nobody");
    assert!(error.contains(r#"serviceaccounts "nobody" not found"#), "{error}");
    let key: Value = serde_json::from_str(&plane.kubectl("get --raw /openid/v1/jwks")).expect("JSON");
    assert_eq!(key["keys"][0]["alg"], "ES256");
    let openid_configuration: Value =
        serde_json::from_str(&plane.kubectl("get --raw /.well-known/openid-configuration")).expect("JSON");
    assert_eq!(openid_configuration["issuer"], "https://kubernetes.default.svc.cluster.local");
    // A token becomes invalid when its service account is deleted.
    plane.kubectl("delete serviceaccount robot");
    assert_eq!(plane.http_status(&["-H", &authorization], config_maps), "401");
}

/// A user creates a key and a certificate signing request, an administrator approves it, and the user can
/// then log in with the certificate.
#[test]
fn approved_certificate_authenticates() {
    let plane = ControlPlaneProcess::start(&[]);
    let dir = plane.directory.path().display().to_string();
    let create_request = |name: &str, subject: &str| {
        let line = format!(
            "cd {dir} && openssl req -new -newkey rsa:2048 -nodes -keyout {name}.key -subj {subject} 2>/dev/null | base64 -w0"
        );
        let output: CommandOutput =
            Command::new("bash").arg("-c").arg(line).output().expect("openssl is there").into();
        let manifest = format!(
            "{{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {{name: {name}}}, spec: \
             {{request: {}, signerName: kubernetes.io/kube-apiserver-client, usages: [client auth], expirationSeconds: 3600}}}}",
            output.stdout
        );
        format!("create -f - <<'E'\n{manifest}\nE\n")
    };
    let submit_request = |name: &str, subject: &str| plane.kubectl(&create_request(name, subject));
    submit_request("eve", "/CN=eve/O=people");
    let row = plane.kubectl("get csr eve --no-headers");
    assert!(
        row.contains("kubernetes.io/kube-apiserver-client")
            && row.contains("kubernetes-admin")
            && row.ends_with("Pending"),
        "{row}"
    );
    assert!(plane.kubectl("certificate approve eve").contains("eve approved"));
    plane.wait_for_stdout("get csr eve --no-headers | awk '{print $NF}'", "Approved,Issued");
    let line = format!("get csr eve -o jsonpath={{.status.certificate}} | base64 -d > {dir}/eve.crt");
    plane.kubectl(&line);
    let certificate_and_key = [&format!("{dir}/eve.crt"), &format!("{dir}/eve.key")];
    assert_eq!(
        plane.http_status(&["--cert", certificate_and_key[0], "--key", certificate_and_key[1]], "/apis"),
        "200"
    );
    assert_eq!(
        plane.http_status(
            &["--cert", certificate_and_key[0], "--key", certificate_and_key[1]],
            "/api/v1/pods"
        ),
        "403"
    );
    submit_request("mallory", "/CN=mallory/O=people");
    plane.kubectl("certificate deny mallory");
    assert!(plane.kubectl("get csr mallory --no-headers").ends_with("Denied"));
    // Nobody can get a certificate for the group `system:masters`, which has all permissions.
    let message = plane.kubectl_error(&create_request("king", "/CN=king/O=system:masters"));
    assert!(message.contains("signer with system:masters group is not allowed"), "{message}");
}

#[test]
fn resource_quota_limits_objects() {
    let plane = ControlPlaneProcess::start(&[]);
    plane.kubectl("create namespace small");
    plane.kubectl("create quota q -n small --hard=configmaps=2");
    plane.wait_for_stdout("get quota q -n small -o jsonpath={.status.used.configmaps}", "1");
    plane.kubectl("create configmap one -n small");
    plane.wait_for_stdout("get quota q -n small -o jsonpath={.status.used.configmaps}", "2");
    let error = plane.kubectl_error("create configmap two -n small");
    assert!(
        error.contains(
            "exceeded quota: q, requested: configmaps=1, used: configmaps=2, limited: configmaps=2"
        ),
        "{error}"
    );
}

const EXTERNAL_PROVISIONER_MANIFESTS: &str = r"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: nfs-client}
provisioner: k8s-sigs.io/nfs-subdir-external-provisioner
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: test-claim}
spec:
  storageClassName: nfs-client
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: openebs-hostpath}
provisioner: openebs.io/local
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: late}
spec:
  storageClassName: openebs-hostpath
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  # The node has no kubelet, so it soon gets the taints of an unreachable node.
  tolerations: [{operator: Exists}]
  containers: [{name: c, image: busybox}]
  volumes: [{name: v, persistentVolumeClaim: {claimName: late}}]
---
apiVersion: v1
kind: Node
metadata: {name: n1, labels: {kubernetes.io/hostname: n1}}
";

/// External provisioners need the annotations with their name and with the node that the scheduler has
/// selected.
#[test]
fn external_provisioners_get_their_annotations() {
    let plane = ControlPlaneProcess::start(&[]);
    plane.kubectl(&format!("apply -f - <<'E'\n{EXTERNAL_PROVISIONER_MANIFESTS}\nE"));
    let get_annotation = |claim: &str, key: &str| {
        let key = key.replace('.', "\\.");
        format!("get pvc {claim} -o jsonpath='{{.metadata.annotations.{key}}}'")
    };
    let provisioner_annotations =
        ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
    for key in provisioner_annotations {
        plane.wait_for_stdout(
            &get_annotation("test-claim", key),
            "k8s-sigs.io/nfs-subdir-external-provisioner",
        );
        plane.wait_for_stdout(&get_annotation("late", key), "openebs.io/local");
    }
    let events = "get events --field-selector reason=ExternalProvisioning -o jsonpath='{.items[*].involvedObject.name}' \
                  | tr ' ' '\\n' | sort | xargs";
    plane.wait_for_stdout(events, "late test-claim");
    let get_selected_node = get_annotation("late", "volume.kubernetes.io/selected-node");
    plane.wait_for_stdout(&get_selected_node, "n1");
    assert_eq!(plane.kubectl("get pod user -o jsonpath={.spec.nodeName}"), "", "it has no volume yet");
    // If a provisioner cannot create a volume on the selected node, it removes the annotation
    // `selected-node`. The scheduler then selects a node again.
    plane.kubectl("annotate pvc late volume.kubernetes.io/selected-node-");
    plane.wait_for_stdout(&get_selected_node, "n1");
    let uid = plane.kubectl("get pvc late -o jsonpath={.metadata.uid}");
    let volume = format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: pvc-late}}, spec: {{capacity: {{storage: 1Mi}}, \
         accessModes: [ReadWriteOnce], storageClassName: openebs-hostpath, hostPath: {{path: /var/openebs}}, claimRef: \
         {{apiVersion: v1, kind: PersistentVolumeClaim, namespace: default, name: late, uid: {uid}}}}}}}"
    );
    plane.kubectl(&format!("create -f - <<'E'\n{volume}\nE"));
    plane.wait_for_stdout("get pod user -o jsonpath={.spec.nodeName}", "n1");
    plane.wait_for_stdout("get pvc late -o jsonpath={.status.phase}", "Bound");
}

#[test]
fn data_survives_restarts() {
    let mut plane = ControlPlaneProcess::start(&["--service-cidr", "10.7.0.0/24"]);
    plane.wait_for_stdout("get service kubernetes -o name", "service/kubernetes");
    plane.kubectl("create configmap kept --from-literal=a=b");
    assert_eq!(
        plane.send_signal_and_wait("-TERM"),
        Some(0),
        "SIGTERM has to end the process with exit code 0"
    );
    plane.restart();
    assert_eq!(plane.kubectl("get configmap kept -o jsonpath={.data.a}"), "b");
    plane.kubectl("create configmap late --from-literal=a=b");
    plane.send_signal_and_wait("-KILL");
    plane.restart();
    assert_eq!(plane.kubectl("get configmap kept late -o name"), "configmap/kept\nconfigmap/late");
    // A different range of service addresses is refused, because the existing services could not keep their
    // addresses.
    assert_eq!(plane.send_signal_and_wait("-TERM"), Some(0));
    plane.args = vec!["--service-cidr".into(), "10.8.0.0/24".into()];
    let mut child = ControlPlaneProcess::spawn(&plane.directory, plane.port, &plane.args);
    assert_eq!(child.wait().expect("a child").code(), Some(1));
}

#[test]
fn control_planes_run_in_parallel_with_different_options() {
    let mut token_file = tempfile::NamedTempFile::new().expect("a file");
    std::io::Write::write_all(&mut token_file, b"letmein,eve,42,\"people,system:masters\"\nlook,adam,43\n")
        .expect("written");
    std::os::unix::fs::chown(token_file.path(), Some(NOBODY_ID), None).expect("root owns the machine");
    let tokens = token_file.path().display().to_string();
    let one = ControlPlaneProcess::start(&["--token-file", &tokens, "--no-controllers", "--no-scheduler"]);
    let two = ControlPlaneProcess::start(&["--disable-admission", "ServiceAccount,LimitRanger"]);
    let list = "/api/v1/namespaces";
    assert_eq!(one.http_status(&["-H", "Authorization: Bearer letmein"], list), "200");
    assert_eq!(one.http_status(&["-H", "Authorization: Bearer look"], list), "403");
    assert_eq!(one.http_status(&["-H", "Authorization: Bearer wrong"], list), "401");
    assert_eq!(two.http_status(&["-H", "Authorization: Bearer letmein"], list), "401");
    // Without controllers, nothing acts on a deployment, although the other process has handled a later one.
    one.kubectl("create deployment web --image=nginx");
    two.kubectl("create deployment web --image=nginx");
    two.wait_for_stdout("get deployment web -o jsonpath={.status.replicas}", "1");
    assert_eq!(one.kubectl("get deployment web -o jsonpath={.status.replicas}"), "");
    // Custom resources belong to the API itself: a definition is removed with its objects.
    let definition = one.directory.path().join("definition.json");
    let names = serde_json::json!({"kind": "Foo", "plural": "foos"});
    let version = serde_json::json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object"}}});
    let content = serde_json::json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "foos.example.com"},
        "spec": {"group": "example.com", "names": names, "scope": "Namespaced", "versions": [version]}});
    std::fs::write(&definition, content.to_string()).expect("written");
    one.kubectl(&format!("create -f {}", definition.display()));
    one.kubectl("delete crd foos.example.com --timeout=180s");
    one.kubectl("run p --image=nginx");
    assert!(one.kubectl("get pod p -o jsonpath={.spec.volumes[0].name}").starts_with("kube-api-access-"));
    two.kubectl("run p --image=nginx");
    assert_eq!(two.kubectl("get pod p -o jsonpath={.spec.volumes}"), "");
    // An unknown admission plugin is an error.
    let output: CommandOutput = Command::new(agent_path())
        .args(["agent", "--roles", "control-plane", "--disable-admission", "Nonsense"])
        .output()
        .expect("bramble starts")
        .into();
    assert!(output.code == 1 && output.stderr.contains("\"Nonsense\" is unknown"), "{}", output.stderr);
    let output: CommandOutput =
        Command::new(agent_path()).args(["agent", "--no-scheduler"]).output().expect("bramble starts").into();
    assert!(output.code == 2 && output.stderr.contains("--roles"), "{}", output.stderr);
}

#[test]
fn audit_log_records_requests_and_survives_a_crash() {
    let mut plane = ControlPlaneProcess::start(&["--audit-log-path", "DIRECTORY/log/audit.log"]);
    let read_events = |plane: &ControlPlaneProcess| -> Vec<Value> {
        let text = std::fs::read_to_string(plane.directory.path().join("log/audit.log")).expect("the log");
        let complete_lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        complete_lines.map(|line| serde_json::from_str(line).expect("each line is an event")).collect()
    };
    // The API responds as soon as the event is in the queue. The event may reach the file a little later.
    let wait_for_event = |plane: &ControlPlaneProcess, what: &str, matches: &dyn Fn(&Value) -> bool| {
        wait_until(|| {
            read_events(plane).into_iter().find(matches).ok_or_else(|| format!("{what} is not in the log"))
        })
    };
    let create_and_find_event = |plane: &ControlPlaneProcess, name: &str| {
        plane.kubectl(&format!("create configmap {name}"));
        wait_for_event(plane, name, &|event| event["verb"] == "create" && event["objectRef"]["name"] == name)
    };
    let event = create_and_find_event(&plane, "first");
    assert_eq!((&event["stage"], &event["level"]), (&"ResponseComplete".into(), &"Metadata".into()));
    assert_eq!(event["user"]["username"], "kubernetes-admin");
    assert_eq!(event["sourceIPs"], serde_json::json!(["127.0.0.1"]));
    assert!(event["userAgent"].as_str().is_some_and(|agent| agent.starts_with("kubectl")), "{event}");
    assert_eq!(plane.http_status(&[], "/api/v1/secrets"), "401");
    wait_for_event(&plane, "the anonymous request", &|event| {
        event["requestURI"] == "/api/v1/secrets" && event["responseStatus"]["code"] == 401
    });
    // After a crash, new events are appended to the existing log.
    plane.send_signal_and_wait("-KILL");
    plane.restart();
    create_and_find_event(&plane, "second");
    let has_event_for =
        |name: &str| read_events(&plane).iter().any(|event| event["objectRef"]["name"] == name);
    assert!(has_event_for("first") && has_event_for("second"));
    assert!(plane.kubectl("get --raw /metrics").contains("apiserver_audit_error_total{plugin=\"log\"} 0"));
}

#[test]
fn invalid_audit_policy_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let policy = directory.path().join("policy.yaml");
    std::fs::write(&policy, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Everything}]\n")
        .expect("written");
    let output: CommandOutput = Command::new(agent_path())
        .args(["agent", "--roles", "control-plane", "--bind", "127.0.0.1:0", "--audit-log-path", "/dev/null"])
        .arg("--audit-policy-file")
        .arg(&policy)
        .arg("--data-dir")
        .arg(directory.path().join("data"))
        .output()
        .expect("bramble starts")
        .into();
    assert_ne!(output.code, 0);
    assert!(
        output.stderr.contains("policy.yaml") && output.stderr.contains("unknown variant `Everything`"),
        "{}",
        output.stderr
    );
}
