//! Starts and deletes a test cluster, and runs commands on its nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::api_connection::ApiConnections;
use crate::{NEWEST_KUBECTL, agent_path, repository_root};

/// Environment variable with the name of the cluster that tests share. If it is not set,
/// `TestCluster::shared` starts one cluster per test.
const SHARED_CLUSTER_VARIABLE: &str = "BRAMBLE_SHARED_LAB";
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
    pub(crate) connections: ApiConnections,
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
        Self::start_configured(name, args, settings, "")
    }

    /// Starts a cluster with both settings and environment variables.
    pub fn start_configured(name: &str, args: &str, settings: &str, variables: &str) -> Self {
        let cluster = Self::not_started(name);
        let directory = cluster.host_directory();
        std::fs::create_dir_all(&directory).expect("the tests run as root");
        std::fs::write(directory.join("config.extra.toml"), settings).expect("the tests run as root");
        cluster.start_nodes(args, variables);
        cluster
    }

    /// Starts a cluster of [`Self::not_started`], with arguments of `hack/up` and environment variables for the agents.
    pub fn start_nodes(&self, args: &str, variables: &str) {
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
            connections: ApiConnections::new(&name, &lab_root().join(&name)),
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
        lab_root().join(&self.name)
    }

    /// The namespace in which kubectl and [`TestCluster::api`] work unless they are given another.
    pub fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }

    /// The working directory of this test on a node, as a path on the host.
    pub fn working_dir_on_host(&self, node: usize) -> PathBuf {
        self.host_directory().join(format!("n{node}/disk{}", self.working_dir))
    }

    /// Reads a setting that `hack/up` chose: `SUBNET`, `NODES`, `API_PORT` or `PAGE_PORT`.
    pub fn cluster_setting(&self, name: &str) -> String {
        let text =
            std::fs::read_to_string(self.host_directory().join("cluster.env")).expect("hack/up has run");
        let value = text.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_else(|| panic!("cluster.env has no {name}")).to_owned()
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
        self.connections.close_all();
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
    #[track_caller]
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
    #[track_caller]
    pub fn run(&self, node: impl std::fmt::Display, script: &str) -> String {
        let output = self.try_run(&node, script);
        assert_eq!(output.code, 0, "on node {node}: {script}\n{}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs a shell script that must fail. Returns its standard error.
    #[track_caller]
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

    /// Nodes, pods and the last events as kubectl prints them, for the message of a failed test.
    pub(crate) fn describe_state(&self) -> String {
        let scope = if self.namespace.is_some() { "" } else { "-A" };
        let get = "timeout 20 kubectl get";
        let output = self.try_run(
            1,
            &format!("{get} nodes; {get} pods {scope} -o wide; {get} events {scope} | tail -n 30"),
        );
        output.stdout + &output.stderr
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

/// Returns a script that runs a command in a terminal, and types one line there. The standard output gets both outputs.
pub fn in_terminal(command: &str, answer: &str) -> String {
    format!("echo {answer} | script -qec '{}' /dev/null", command.replace('\'', r"'\''"))
}

fn lab_root() -> PathBuf {
    std::env::var_os("BRAMBLE_LAB").map_or_else(|| "/var/lib/bramble-lab".into(), PathBuf::from)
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
