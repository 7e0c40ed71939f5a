//! Test clusters: real nodes in network namespaces of this machine. `hack/up` starts them, `hack/node`
//! controls them, and tests use unmodified upstream kubectl.

pub mod host_snapshot;
pub mod image_archive;
pub mod pods;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// Environment variable with the name of the cluster that tests share. If it is not set,
/// `TestCluster::shared` starts one cluster per test.
const SHARED_CLUSTER_VARIABLE: &str = "BRAMBLE_SHARED_LAB";
/// Delay before the second attempt of `wait_until`. It grows up to `MAX_RETRY_DELAY`, so that short waits end
/// quickly and long ones use little CPU time.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of lines of each agent's log that a failed test prints.
const PRINTED_LOG_LINES: usize = 80;

/// A cluster that one test uses. If the test started it, dropping this value deletes the cluster.
#[derive(Debug)]
pub struct TestCluster {
    name: String,
    kubectl_path: &'static str,
    /// Working directory of commands that run on a node.
    working_dir: String,
    /// The namespace of this test, if the cluster is shared.
    namespace: Option<String>,
    /// Shell script that deletes what the test created outside its namespace. It runs on node 1 at the end.
    cleanup_script: String,
    delete_on_drop: bool,
    /// Size of each agent's log when the test began.
    log_offsets: BTreeMap<PathBuf, u64>,
}

#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// -1 if a signal ended the command.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }
}

/// Path on the nodes of the newest upstream kubectl.
pub const NEWEST_KUBECTL: &str = "/usr/lib/bramble/kubectl";
/// Path on the nodes of the oldest upstream kubectl that the package registries offer.
pub const OLDEST_KUBECTL: &str = "/usr/lib/bramble/kubectl-old";

pub fn repository_root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The agent that `cargo build` creates.
pub fn debug_agent_path() -> PathBuf {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository_root().join("target"), PathBuf::from);
    target.join("debug/bramble")
}

/// The agent under test: `BRAMBLE_BIN`, or the debug build.
pub fn agent_path() -> PathBuf {
    std::env::var_os("BRAMBLE_BIN").map_or_else(debug_agent_path, PathBuf::from)
}

impl TestCluster {
    /// Starts a cluster for this test alone. `args` are additional arguments of `hack/up`.
    pub fn start(name: &str, args: &str) -> Self {
        Self::start_with_environment(name, args, "")
    }

    /// The same with environment variables for the agents, such as `BRAMBLE_LOG=debug`.
    pub fn start_with_environment(name: &str, args: &str, variables: &str) -> Self {
        let cluster = Self::not_started(name);
        cluster.start_nodes(args, variables);
        cluster
    }

    /// The same with settings for the `config.toml` of all nodes.
    pub fn start_with_settings(name: &str, args: &str, settings: &str) -> Self {
        let cluster = Self::not_started(name);
        let directory = cluster.host_directory();
        std::fs::create_dir_all(&directory).expect("the tests run as root");
        std::fs::write(directory.join("config.extra.toml"), settings).expect("the tests run as root");
        cluster.start_nodes(args, "");
        cluster
    }

    fn start_nodes(&self, args: &str, variables: &str) {
        let line = format!(
            "{variables} hack/up --no-workload --name {} --bin {} {args}",
            self.name,
            agent_path().display()
        );
        let output = self.run_on_host(&line);
        assert_eq!(output.code, 0, "{line}\n{}\n{}", output.stdout, output.stderr);
    }

    /// Deletes what an earlier run of this test has left. Returns a cluster that has not been started yet.
    pub fn not_started(name: &str) -> Self {
        let cluster = Self::new(format!("test-{name}"), true);
        cluster.delete_cluster();
        cluster
    }

    /// Uses the three nodes that tests share, with a namespace and a working directory for this test. Other
    /// tests use these nodes at the same time, so `cleanup_script` has to delete what the test creates
    /// outside its namespace.
    pub fn shared(namespace: &str, cleanup_script: &str) -> Self {
        let mut cluster = match std::env::var(SHARED_CLUSTER_VARIABLE) {
            Ok(name) => Self::new(name, false),
            Err(_) => Self::start(namespace, "--nodes 3"),
        };
        cluster.log_offsets =
            cluster.agent_log_paths().map(|path| (path.clone(), file_size(&path))).collect();
        cluster.use_namespace(namespace);
        cleanup_script.clone_into(&mut cluster.cleanup_script);
        cluster
    }

    fn new(name: String, delete_on_drop: bool) -> Self {
        Self {
            name,
            kubectl_path: NEWEST_KUBECTL,
            working_dir: "/root".to_owned(),
            namespace: None,
            cleanup_script: String::new(),
            delete_on_drop,
            log_offsets: BTreeMap::new(),
        }
    }

    /// Creates an empty namespace and makes it the default of kubectl on every node.
    fn use_namespace(&mut self, namespace: &str) {
        self.run(1, &format!("kubectl delete namespace {namespace} --ignore-not-found && kubectl create namespace {namespace}"));
        self.working_dir = format!("/root/{namespace}");
        self.namespace = Some(namespace.to_owned());
        let admin_kubeconfig = self.host_directory().join("n1/disk/var/lib/bramble/kubeconfig");
        let kubeconfig = self.working_dir_on_host(1).with_extension("kubeconfig");
        std::fs::copy(admin_kubeconfig, &kubeconfig).expect("hack/up creates a kubeconfig on node 1");
        let output = Command::new(self.host_kubectl_path())
            .args(["config", "set-context", "--current", "--namespace", namespace, "--kubeconfig"])
            .arg(&kubeconfig)
            .output();
        assert!(
            output.expect("kubectl starts").status.success(),
            "cannot set the namespace in {}",
            kubeconfig.display()
        );
        for home in (1..=3).map(|node| self.working_dir_on_host(node)) {
            let _ = std::fs::remove_dir_all(&home);
            std::fs::create_dir_all(&home).expect("a node's disk is a directory of the host");
            std::fs::copy(&kubeconfig, home.join("kubeconfig"))
                .expect("a node's disk is a directory of the host");
        }
        let _ = std::fs::remove_file(kubeconfig);
    }

    /// Waits until no other test of this cluster holds the lock `name`, and holds it until the file is
    /// dropped.
    pub fn lock_cluster(&self, name: &str) -> File {
        let file = File::create(self.host_directory().join(format!("{name}.lock")))
            .expect("the cluster's directory");
        file.lock().expect("the file can be locked");
        file
    }

    /// The value of `--name` for `hack/up` and the other scripts.
    pub fn cluster_name(&self) -> &str {
        &self.name
    }

    pub fn host_directory(&self) -> PathBuf {
        let root =
            std::env::var_os("BRAMBLE_LAB").map_or_else(|| "/var/lib/bramble-lab".into(), PathBuf::from);
        root.join(&self.name)
    }

    /// The working directory of this test on a node, as a path on the host.
    pub fn working_dir_on_host(&self, node: usize) -> PathBuf {
        self.host_directory().join(format!("n{node}/disk{}", self.working_dir))
    }

    /// Reads a setting that `hack/up` chose: `SUBNET`, `NODES`, `API_PORT` or `PAGE_PORT`.
    pub fn cluster_setting(&self, name: &str) -> String {
        let line = format!("source {}/cluster.env && echo ${name}", self.host_directory().display());
        self.run_on_host(&line).stdout.trim().to_owned()
    }

    /// Selects the kubectl that later commands on the nodes use.
    pub fn set_kubectl(&mut self, kubectl: &'static str) {
        self.kubectl_path = kubectl;
    }

    /// Prepares a shell script that runs on the host, in the root of the repository.
    pub fn host_command(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.arg("-c").arg(script).current_dir(repository_root());
        // These variables describe this package. If a script passes them to cargo, cargo builds everything
        // again.
        let package_variables =
            ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_CRATE_", "CARGO_BIN_", "CARGO_PRIMARY_"];
        for (name, _) in
            std::env::vars().filter(|(name, _)| package_variables.iter().any(|a| name.starts_with(a)))
        {
            command.env_remove(name);
        }
        command.env_remove("CARGO");
        command
    }

    pub fn run_on_host(&self, script: &str) -> CommandOutput {
        self.host_command(script).output().expect("bash starts").into()
    }

    /// The newest upstream kubectl, for the host.
    pub fn host_kubectl_path(&self) -> PathBuf {
        repository_root().join("out/clients/new/kubectl")
    }

    fn delete_cluster(&self) {
        self.run_on_host(&format!("hack/down --name {}", self.name));
    }

    pub fn node_address(&self, node: usize) -> String {
        let text = self.run(node, "ip -4 -o addr show eth0");
        let address = text.split_whitespace().nth(3).and_then(|a| a.split('/').next());
        address.expect("a node has an address").to_owned()
    }

    /// Port on the host's loopback address that forwards to the status page.
    pub fn status_page_port(&self) -> u16 {
        self.cluster_setting("PAGE_PORT").parse().expect("a port")
    }

    /// Runs `hack/node` with actions for a node, such as `--kill --start`.
    pub fn run_node_actions(&self, node: usize, actions: &str) {
        let output = self.run_on_host(&format!("hack/node --name {} {node} {actions}", self.name));
        assert_eq!(output.code, 0, "node {node} {actions}: {}{}", output.stdout, output.stderr);
    }

    /// Runs a shell script on a node, or on `lan`: a machine in the same network that is not a node.
    pub fn try_run(&self, node: impl std::fmt::Display, script: &str) -> CommandOutput {
        let node = node.to_string();
        let mut command = Command::new(repository_root().join("hack/node"));
        command.current_dir(repository_root()).args(["--name", &self.name, &node, "env"]);
        if node != "lan" {
            command
                .arg(format!("--chdir={}", self.working_dir))
                .arg(format!("BRAMBLE_KUBECTL={}", self.kubectl_path));
        }
        if node != "lan" && self.namespace.is_some() {
            command
                .arg(format!("HOME={}", self.working_dir))
                .arg(format!("KUBECONFIG={}/kubeconfig", self.working_dir));
        }
        command.args(["sh", "-c", script]).output().expect("hack/node starts").into()
    }

    /// Runs a shell script that must succeed. Returns its standard output.
    pub fn run(&self, node: impl std::fmt::Display, script: &str) -> String {
        let output = self.try_run(&node, script);
        assert_eq!(output.code, 0, "on node {node}: {script}\n{}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs a shell script that must fail. Returns its standard error.
    pub fn expect_failure(&self, node: impl std::fmt::Display, script: &str) -> String {
        let output = self.try_run(&node, script);
        assert_ne!(output.code, 0, "on node {node}: {script}\n{}", output.stdout);
        output.stderr
    }

    /// Runs `kubectl get` on node 1 and parses its JSON.
    pub fn kubectl_get(&self, arguments: &str) -> serde_json::Value {
        self.kubectl_get_on(1, arguments)
    }

    /// Runs `kubectl get` on a node and parses its JSON.
    pub fn kubectl_get_on(&self, node: usize, arguments: &str) -> serde_json::Value {
        let text = self.run(node, &format!("kubectl get {arguments} -o json"));
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{arguments}: {e}: {text}"))
    }

    /// Copies node 1's kubeconfig to another node, for use while node 1 is down.
    pub fn copy_kubeconfig_to(&self, node: usize) {
        let text = self.run(1, "cat /var/lib/bramble/kubeconfig");
        let line = format!("umask 077; cat > /var/lib/bramble/kubeconfig <<'E'\n{text}\nE");
        self.run(node, &line);
    }

    /// Writes a file to the working directory of this test on node 1.
    pub fn write_file(&self, name: &str, content: &str) {
        let path = self.working_dir_on_host(1).join(name);
        std::fs::write(&path, content).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }

    /// Calls `attempt` until it returns a value. The test fails if that takes longer than `seconds`.
    pub fn wait_until<T>(
        &self,
        condition: &str,
        seconds: u64,
        mut attempt: impl FnMut(&Self) -> Option<T>,
    ) -> T {
        self.retry_until(condition, seconds, |cluster| attempt(cluster).ok_or_else(String::new))
    }

    /// Like [`TestCluster::wait_until`], but a failure also shows the error of the last attempt.
    fn retry_until<T>(
        &self,
        condition: &str,
        seconds: u64,
        mut attempt: impl FnMut(&Self) -> Result<T, String>,
    ) -> T {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let error = match attempt(self) {
                Ok(value) => return value,
                Err(error) => error,
            };
            if Instant::now() >= deadline {
                let scope = if self.namespace.is_some() { "" } else { "-A" };
                let line = format!(
                    "kubectl get nodes; kubectl get pods {scope} -o wide; kubectl get events {scope} | tail -n 30"
                );
                let state = self.try_run(1, &line);
                panic!(
                    "timed out after {seconds} s, waiting for: {condition}\n{error}{}{}",
                    state.stdout, state.stderr
                );
            }
            std::thread::sleep(delay);
            delay = (delay * 3 / 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Runs a shell script again and again until its standard output contains `text`. Returns that output.
    pub fn wait_for_output(
        &self,
        node: impl std::fmt::Display,
        script: &str,
        text: &str,
        seconds: u64,
    ) -> String {
        self.retry_until(&format!("{script} prints {text:?}"), seconds, |cluster| {
            let output = cluster.try_run(&node, script);
            match output.stdout.contains(text) {
                true => Ok(output.stdout),
                false => Err(format!("its last output: {}{}\n", output.stdout, output.stderr)),
            }
        })
    }

    /// Waits until a deployment has exactly this many available replicas.
    pub fn wait_for_deployment(&self, deployment: &str, replicas: u64) {
        self.wait_until(&format!("{deployment} has {replicas} available pods"), 120, |cluster| {
            let output = cluster.try_run(1, &format!("kubectl get deployment {deployment} -o json"));
            let object: serde_json::Value = serde_json::from_str(&output.stdout).ok()?;
            (object["status"]["availableReplicas"] == replicas).then_some(())
        });
    }

    pub fn cluster_ip(&self, service: &str) -> String {
        self.run(1, &format!("kubectl get service {service} -o jsonpath='{{.spec.clusterIP}}'"))
    }

    /// The listeners of a service on a node, from `kube-config services --json`. The command fails while the
    /// agent starts.
    pub fn service_listeners(
        &self,
        node: usize,
        service: &str,
    ) -> Result<Vec<serde_json::Value>, CommandOutput> {
        let output = self.try_run(node, "kube-config services --json");
        if output.code != 0 {
            return Err(output);
        }
        let report: serde_json::Value = serde_json::from_str(&output.stdout).expect("JSON");
        let listeners = report["services"].as_array().expect("a list").iter();
        Ok(listeners.filter(|listener| listener["name"] == service).cloned().collect())
    }

    /// Pods that are being deleted are left out.
    pub fn running_pod_names(&self, label_selector: &str) -> Vec<String> {
        let list = self.kubectl_get(&format!("pods -l {label_selector}"));
        let running_pods = list["items"].as_array().into_iter().flatten().filter(|pod| {
            pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null()
        });
        running_pods.filter_map(|pod| pod["metadata"]["name"].as_str().map(str::to_owned)).collect()
    }

    /// The node that leads the Raft group, according to `node`. `None` while that node knows no leader.
    pub fn leader_name(&self, node: usize) -> Option<String> {
        let output = self.try_run(node, "kube-config info");
        let name = output.stdout.lines().find_map(|l| l.strip_prefix("leader: "))?;
        name.starts_with("node").then(|| name.to_owned())
    }

    /// Numbers of two nodes that are not the leader. They forward API requests to it.
    pub fn two_followers(&self) -> (usize, usize) {
        let leader = self.wait_until("a known leader", 20, |cluster| cluster.leader_name(1));
        match leader.as_str() {
            "node1" => (2, 3),
            "node2" => (1, 3),
            _ => (1, 2),
        }
    }

    /// The names of the voters according to a node. `None` if its agent does not report them.
    pub fn voter_names(&self, node: usize) -> Option<Vec<String>> {
        let info = self.try_run(node, "kube-config info").stdout;
        let names = info.lines().find_map(|line| line.strip_prefix("voters: "))?;
        Some(names.split_whitespace().map(str::to_owned).collect())
    }

    /// Waits until the Raft group has three voting members.
    pub fn wait_for_three_voters(&self, node: usize) {
        self.wait_until("three voters", 60, |cluster| (cluster.voter_names(node)?.len() == 3).then_some(()));
    }

    fn agent_log_paths(&self) -> impl Iterator<Item = PathBuf> {
        let directory = self.host_directory();
        (1..100).map(move |node| directory.join(format!("n{node}.log"))).take_while(|path| path.exists())
    }

    /// Prints the last lines that each agent has logged during the test.
    fn print_agent_logs(&self) {
        for path in self.agent_log_paths() {
            let start = self.log_offsets.get(&path).copied().unwrap_or(0);
            let text = std::fs::read(&path).unwrap_or_default();
            let text =
                String::from_utf8_lossy(text.get(usize::try_from(start).unwrap_or(0)..).unwrap_or(&[]));
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("==> {} <==", path.display());
            eprintln!("{}", lines[lines.len().saturating_sub(PRINTED_LOG_LINES)..].join("\n"));
        }
    }

    /// Deletes the objects and files of this test from a cluster that other tests use.
    fn delete_test_objects(&self) {
        if let Some(namespace) = &self.namespace {
            self.try_run(
                1,
                &format!("{}\nkubectl delete namespace {namespace} --wait=false", self.cleanup_script),
            );
            for node in 1..=3 {
                let _ = std::fs::remove_dir_all(self.working_dir_on_host(node));
            }
        }
    }
}

fn file_size(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |file| file.len())
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_agent_logs();
        }
        if std::env::var_os("BRAMBLE_KEEP_LAB").is_some() {
            return;
        }
        if self.delete_on_drop { self.delete_cluster() } else { self.delete_test_objects() }
    }
}
