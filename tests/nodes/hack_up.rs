//! `hack/up` and `hack/down`: a second run, a wiped node, invalid options, and what remains on the host.
//! Tests of other packages must not run at the same time, because these tests would report their changes to
//! the host.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use tests::host_snapshot::{self, HostSnapshot};
use tests::{CommandOutput, TestCluster, poll_until};

/// `hack/up` and `hack/down` use this directory for temporary files, and have to leave it empty.
const TEMPORARY_DIRECTORY: &str = "/tmp/test-lab.scratch";

/// Runs `hack/up`, which builds the agent first.
fn run_hack_up(cluster: &TestCluster, args: &str) -> CommandOutput {
    cluster.run_on_host(&format!(
        "TMPDIR={TEMPORARY_DIRECTORY} hack/up --profile dev --name {} {args}",
        cluster.cluster_name()
    ))
}

#[test]
fn hack_up_repairs_cluster_and_hack_down_removes_it() {
    std::fs::create_dir_all(TEMPORARY_DIRECTORY).expect("a directory in /tmp");
    let cluster = TestCluster::not_started("lab");
    let initial_snapshot = HostSnapshot::take(cluster.cluster_name());
    check_first_hack_up(&cluster);
    check_each_node_has_its_own_cpu_weight(&cluster);
    check_second_hack_up(&cluster);
    cluster.run(1, "kubectl create configmap kept --from-literal=a=b");
    check_signals_without_agent(&cluster);
    check_clients_after_node_1_fails(&cluster);
    check_wiped_node_1_joins_again(&cluster);
    let processes = ClusterProcesses::find(&cluster);
    let output = cluster
        .run_on_host(&format!("TMPDIR={TEMPORARY_DIRECTORY} hack/down --name {}", cluster.cluster_name()));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    processes.assert_gone();
    assert_host_is_unchanged(&cluster, &initial_snapshot);
    std::fs::remove_dir(TEMPORARY_DIRECTORY).expect("no temporary file is left");
    // Without a cluster, `hack/down` succeeds and `hack/node` fails.
    assert_eq!(cluster.run_on_host(&format!("hack/down --name {}", cluster.cluster_name())).code, 0);
    let error = cluster.expect_failure(1, "true");
    assert!(error.contains("there is no cluster test-lab") && error.contains("hack/up"), "{error}");
}

fn check_first_hack_up(cluster: &TestCluster) {
    let host_networks = host_snapshot::host_networks();
    let output = run_hack_up(cluster, "--nodes 3");
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    // The workload is still starting, which is no problem. Advice can be about the machine that runs the test.
    let info = cluster.run(1, "kube-config info");
    assert!(!info.contains("[down]") && !info.contains("default/web"), "{info}");
    let built_agent = std::fs::read(tests::debug_agent_path()).expect("hack/up built it");
    assert!(
        built_agent == std::fs::read(cluster.host_directory().join("bin/bramble")).expect("a binary"),
        "the cluster uses a different agent from the one that was built"
    );
    let subnet = cluster.cluster_setting("SUBNET");
    for host_network in host_networks {
        assert!(
            !host_snapshot::networks_overlap(host_snapshot::parse_network(&subnet), host_network),
            "{subnet} overlaps with a network of the host"
        );
    }
    let prefix = subnet.trim_end_matches("0/24");
    for text in
        ["102", "101", "100"].map(|last| format!("{prefix}{last}")).iter().chain(&["KUBECONFIG=".into()])
    {
        assert!(output.stdout.contains(text.as_str()), "{text}: {}", output.stdout);
    }
    for (node, last) in [(1, 102), (2, 101), (3, 100)] {
        assert_eq!(cluster.node_address(node), format!("{prefix}{last}"));
        assert_eq!(cluster.run(node, "hostname").trim(), format!("node{node}"));
    }
    // The host reaches the status page and the API through its loopback address.
    let page_url = format!("http://127.0.0.1:{}/", cluster.status_page_port());
    assert!(output.stdout.contains(&page_url), "{}", output.stdout);
    assert_eq!(cluster.run_on_host(&format!("curl -sSf -o /dev/null {page_url}")).code, 0);
    let nodes = run_host_kubectl(cluster, "get nodes --no-headers");
    assert_eq!(nodes.stdout.matches(" Ready ").count(), 3, "{}{}", nodes.stdout, nodes.stderr);
    cluster.wait_for_deployment("web", 3);
}

/// A cgroup competes for processor time with its siblings, so each node needs a child of the root with the default
/// weight.
fn check_each_node_has_its_own_cpu_weight(cluster: &TestCluster) {
    for node in 1..=3 {
        let cgroup = format!("bramble-lab.{}.n{node}", cluster.cluster_name());
        let agent_cgroups = cluster.run(node, "cat /proc/$(cat /run/agent.pid)/cgroup");
        assert!(agent_cgroups.lines().all(|line| line.contains(&format!(":/{cgroup}/"))), "{agent_cgroups}");
        let weight = cluster.run(
            node,
            &format!("cat /sys/fs/cgroup/{cgroup}/cpu.weight || cat /sys/fs/cgroup/cpu/{cgroup}/cpu.shares"),
        );
        assert!(["100", "1024"].contains(&weight.trim()), "node {node} has the weight {weight}");
    }
}

/// Runs kubectl on the host, with the kubeconfig that `hack/up` has written.
fn run_host_kubectl(cluster: &TestCluster, args: &str) -> CommandOutput {
    cluster.run_on_host(&format!(
        "out/clients/new/kubectl --kubeconfig {}/kubeconfig {args}",
        cluster.host_directory().display()
    ))
}

/// Process IDs and modification times that a second `hack/up` must not change.
fn running_processes(cluster: &TestCluster) -> Vec<String> {
    let directory = cluster.host_directory();
    let mut pids: Vec<String> = ["registry", "forward"]
        .iter()
        .map(|s| std::fs::read_to_string(directory.join(format!("{s}.pid"))).expect("a pid"))
        .collect();
    for node in 1..=3 {
        let init =
            cluster.run_on_host(&format!("hack/node --name {} {node} --pid", cluster.cluster_name())).stdout;
        let agent = cluster.run(node, "cat /run/agent.pid && stat -c %Y /run/agent.pid");
        pids.extend([init, agent]);
    }
    let agent_modified =
        std::fs::metadata(directory.join("bin/bramble")).and_then(|m| m.modified()).expect("a binary");
    pids.push(format!("{agent_modified:?}"));
    pids
}

fn check_second_hack_up(cluster: &TestCluster) {
    let processes = running_processes(cluster);
    let output = run_hack_up(cluster, "");
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    assert_eq!(running_processes(cluster), processes, "the second hack/up has restarted something");
    let combined_output = format!("{}{}", output.stdout, output.stderr);
    for text in ["Compiling", "installing", "fetching", "layer ", "pushing", "starting", "enable-"] {
        assert!(!combined_output.contains(text), "{text}: {combined_output}");
    }
    // Options that contradict the existing cluster are refused.
    let output = run_hack_up(cluster, "--subnet 192.168.249.0/24");
    assert!(
        output.code != 0 && output.stderr.contains("is in 192.168.") && output.stderr.contains("hack/down"),
        "{}",
        output.stderr
    );
    let output = run_hack_up(cluster, "--nodes 2");
    assert!(output.code != 0 && output.stderr.contains("has 3 nodes"), "{}", output.stderr);
    assert_eq!(running_processes(cluster), processes, "a refused hack/up has restarted something");
}

/// If the agent does not run, signals for it do not reach other processes.
fn check_signals_without_agent(cluster: &TestCluster) {
    let init_pid = |cluster: &TestCluster| {
        cluster.run_on_host(&format!("hack/node --name {} 2 --pid", cluster.cluster_name())).stdout
    };
    let initial_pid = init_pid(cluster);
    cluster.run_node_actions(2, "--kill-agent --restart-agent");
    cluster.wait_for_agent(2, "is a worker", |info| info.role == agent_socket::AgentRole::Worker);
    assert_eq!(init_pid(cluster), initial_pid, "the node was restarted with its agent");
    cluster.run_node_actions(2, "--kill-agent --stop --start");
    assert_ne!(init_pid(cluster), initial_pid);
    cluster.wait_for_agent(2, "is a worker", |info| info.role == agent_socket::AgentRole::Worker);
}

/// If node 1 fails, clients on the host reach another node, and their connections to node 1 end.
fn check_clients_after_node_1_fails(cluster: &TestCluster) {
    // The election needs the vote of node 2, which reports its role while it is still starting.
    cluster.wait_for_three_voters(2);
    let kubeconfig = cluster.host_directory().join("kubeconfig");
    let mut watch = std::process::Command::new(cluster.host_kubectl_path())
        .arg("--kubeconfig")
        .arg(&kubeconfig)
        .args(["get", "configmaps", "--watch", "-o", "name"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("kubectl starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    let line = lines.next().expect("kubectl lists the ConfigMaps").expect("a line");
    assert!(line.contains("configmap/"), "{line}");
    // Only an event shows that the watch has begun. kubectl would begin it through another node otherwise.
    cluster.run(1, "kubectl create configmap watched");
    assert!(
        lines.by_ref().map_while(Result::ok).any(|line| line == "configmap/watched"),
        "the watch has ended"
    );
    cluster.run_node_actions(1, "--kill");
    cluster.wait_for_agent(2, "knows another leader", |info| {
        info.leader.as_ref().is_some_and(|name| name != "node1")
    });
    for node in [2, 3] {
        cluster.api::<ConfigMap>().through_node(node).get("kept");
    }
    let output = run_host_kubectl(cluster, "get configmap kept");
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_until("the watch through node 1 ends", |_| watch.try_wait().expect("a child"));
}

/// After its disk was wiped, `hack/up` joins node 1 to the others again. The node gets the duties of the master and a
/// kubeconfig.
fn check_wiped_node_1_joins_again(cluster: &TestCluster) {
    cluster.run_node_actions(1, "--wipe");
    let output = run_hack_up(cluster, "--nodes 4");
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    assert!(!output.stdout.contains("enable-master"), "{}", output.stdout);
    let nodes = cluster.run(1, "kubectl get nodes --no-headers");
    assert_eq!(nodes.matches(" Ready ").count(), 4, "{nodes}");
    assert_eq!(run_host_kubectl(cluster, "get configmap kept").code, 0);
    assert!(cluster.run(1, "kube-config info").contains("role: master"));
    assert!(cluster.node_address(4).ends_with(".103"));
}

#[test]
fn hack_up_refuses_invalid_options() {
    let cluster = TestCluster::not_started("odd");
    let initial_snapshot = HostSnapshot::take(cluster.cluster_name());
    let bin = tests::agent_path();
    for (args, expected_text) in [
        ("--nodes 0", "from 1 to"),
        ("--nodes 1000", "from 1 to"),
        ("--nodes many", "from 1 to"),
        ("--subnet 192.168.1.0/16", "192.168.1.0/16"),
        ("--subnet 192.168.1.5/24", "192.168.1.5/24"),
        ("--subnet 300.168.1.0/24", "300.168.1.0/24"),
        ("--subnet 10.0.0.0/24", "overlaps"),
        ("--subnet 10.1.7.0/24", "overlaps"),
        ("--subnet", "needs a value"),
        ("--name Bad_Name", "Bad_Name"),
        ("--name ../up", "../up"),
        ("--bin /etc/hostname", "/etc/hostname is not a bramble"),
        ("--board pi9", "no model of the board pi9"),
        ("--fast", "--fast"),
    ] {
        let output = cluster.run_on_host(&format!(
            "hack/up --name {} --bin {} {args}",
            cluster.cluster_name(),
            bin.display()
        ));
        assert!(
            output.code != 0 && output.stderr.contains(expected_text),
            "{args}: {}{}",
            output.stdout,
            output.stderr
        );
        assert!(!cluster.host_directory().exists(), "{args} left {}", cluster.host_directory().display());
    }
    assert_host_is_unchanged(&cluster, &initial_snapshot);
}

/// The assertions are lower bounds of times, so they also hold on a busy machine.
#[test]
fn hack_up_limits_nodes_to_the_speed_of_a_board() {
    let cluster = TestCluster::start("board", "--nodes 1 --board pi3 --no-enable");
    for (options, min_duration) in [
        ("bs=4k count=50 oflag=dsync", Duration::from_millis(500)),
        ("bs=1M count=10 conv=fsync", Duration::from_secs(1)),
    ] {
        let disk = cluster.host_directory().join("n1/disk");
        let start = Instant::now();
        let output = cluster.run_on_host(&format!("dd if=/dev/zero of={}/test {options}", disk.display()));
        assert_eq!(output.code, 0, "{}", output.stderr);
        assert!(start.elapsed() >= min_duration, "{options} took {:?}", start.elapsed());
    }
    let cgroup = format!("bramble-lab.{}.n1", cluster.cluster_name());
    let quota = cluster.run(
        1,
        &format!(
            "cat /sys/fs/cgroup/{cgroup}/cpu.max || (cd /sys/fs/cgroup/cpu/{cgroup} && \
             cat cpu.cfs_quota_us cpu.cfs_period_us)"
        ),
    );
    assert_eq!(quota.split_whitespace().collect::<Vec<_>>(), ["4000", "10000"]);
}

/// `hack/down` removes everything that an interrupted `hack/up` has created.
#[test]
fn hack_down_cleans_up_after_interrupted_hack_up() {
    let cluster = TestCluster::not_started("half");
    let initial_snapshot = HostSnapshot::take(cluster.cluster_name());
    let mut hack_up = cluster
        .host_command(&format!(
            "exec hack/up --no-workload --name {} --bin {}",
            cluster.cluster_name(),
            tests::agent_path().display()
        ))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("bash starts");
    let mut lines = BufReader::new(hack_up.stdout.take().expect("piped")).lines();
    let node2_is_starting = lines.by_ref().map_while(Result::ok).any(|line| line.contains("starting node2"));
    hack_up.kill().expect("it can be killed");
    hack_up.wait().expect("it ends");
    assert!(node2_is_starting, "hack/up ended before it started node 2");
    let processes = ClusterProcesses::find(&cluster);
    let output = cluster.run_on_host(&format!("hack/down --name {}", cluster.cluster_name()));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    processes.assert_gone();
    assert_host_is_unchanged(&cluster, &initial_snapshot);
}

fn assert_host_is_unchanged(cluster: &TestCluster, initial_snapshot: &HostSnapshot) {
    // This retries, because the kernel removes namespaces with a delay and other programs also change the
    // host.
    let result = poll_until(|| {
        let changes = HostSnapshot::take(cluster.cluster_name()).changes_since(initial_snapshot);
        if changes.is_empty() { Ok(()) } else { Err(changes.join("\n")) }
    });
    result.unwrap_or_else(|changes| panic!("hack/down has not restored the host:\n{changes}"));
}

/// Identifies the processes of a cluster by its name and by their Linux namespaces.
struct ClusterProcesses {
    cluster_name: String,
    namespaces: Vec<String>,
}

impl ClusterProcesses {
    fn find(cluster: &TestCluster) -> Self {
        let list_pids = format!(
            "find /sys/fs/cgroup -path '*/bramble-lab.{}.*' -name cgroup.procs -exec cat {{}} + | sort -u",
            cluster.cluster_name()
        );
        let host_namespaces: Vec<String> = namespaces_of_process("self");
        let mut namespaces: Vec<String> =
            cluster.run_on_host(&list_pids).stdout.lines().flat_map(namespaces_of_process).collect();
        namespaces.retain(|namespace| !host_namespaces.contains(namespace));
        assert!(namespaces.len() >= 5, "a node has five namespaces: {namespaces:?}");
        Self { cluster_name: cluster.cluster_name().to_owned(), namespaces }
    }

    fn assert_gone(&self) {
        let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
        let pids = processes.map(|p| p.file_name().to_string_lossy().into_owned());
        for pid in pids.filter(|p| p.bytes().all(|b| b.is_ascii_digit())) {
            let read_proc_file =
                |name| std::fs::read_to_string(Path::new("/proc").join(&pid).join(name)).unwrap_or_default();
            if read_proc_file("stat").contains(") Z ") {
                continue; // A zombie no longer holds any namespace.
            }
            let command_line = read_proc_file("cmdline").replace('\0', " ");
            assert!(
                !read_proc_file("cgroup").contains(&format!("/bramble-lab.{}.", self.cluster_name)),
                "{pid} {command_line}"
            );
            assert!(
                !command_line.contains(&format!("/bramble-lab/{}/", self.cluster_name)),
                "{pid} {command_line}"
            );
            let process_namespaces = namespaces_of_process(&pid);
            assert!(
                !process_namespaces.iter().any(|n| self.namespaces.contains(n)),
                "{pid} {command_line} {process_namespaces:?}"
            );
        }
    }
}

fn namespaces_of_process(pid: &str) -> Vec<String> {
    let directory = Path::new("/proc").join(pid).join("ns");
    let link = |name| std::fs::read_link(directory.join(name)).ok();
    let links = ["net", "mnt", "pid", "uts", "ipc"].into_iter().filter_map(link);
    links.map(|path| path.to_string_lossy().into_owned()).collect()
}
