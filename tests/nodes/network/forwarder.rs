//! The forwarder of services is a process of its own. It outlives the agent, and its successor takes over everything.

mod soak;

use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use crate::network::stop_file::StopFile;

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30081}], sessionAffinity: ClientIP}
";

/// Uses a service until the file `stop` exists: short connections, one that stays open, and DNS queries. Creates the file
/// `started-PORT`, and prints the number of requests. Fails if one of them has failed.
const CLIENT: &str = r#"
import http.client, os, select, socket, sys, threading, time

host, port = sys.argv[1], int(sys.argv[2])
requests, failures, lock = {}, [], threading.Lock()

def repeat(name, request):
    while not os.path.exists('stop'):
        try:
            request()
        except Exception as error:
            with lock:
                failures.append(f'{time.strftime("%T")} {name}: {error!r}')
        with lock:
            requests[name] = requests.get(name, 0) + 1
        time.sleep(0.005)

def fetch(connection):
    connection.request('GET', '/')
    assert connection.getresponse().read()

def fetch_once():
    connection = http.client.HTTPConnection(host, port, timeout=150)
    fetch(connection)
    connection.close()

kept_connection = http.client.HTTPConnection(host, port, timeout=150)
fetch(kept_connection)
open(f'started-{port}', 'w').close()

# kubernetes.default.svc.cluster.local, type A
QUERY = (b'\x12\x34\1\0\0\1\0\0\0\0\0\0\x0akubernetes\7default\3svc\7cluster\5local\0\0\1\0\1')

def resolve():
    deadline = time.monotonic() + 150
    while True:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dns:
            dns.settimeout(150)
            dns.connect(('10.0.0.10', 53))
            # A killed agent loses a query that it has read. Later queries are not repeated while the server is silent.
            may_be_lost = not os.path.exists('killed')
            dns.send(QUERY)
            while may_be_lost and time.monotonic() < deadline and not select.select([dns], [], [], 0.1)[0]:
                if os.path.exists('killed'):
                    dns.send(QUERY)
                    break
            answer = dns.recv(512)
        code = answer[3] & 15
        if code == 0:
            return
        # A server that has just started may ask to try again (SERVFAIL).
        assert code == 2 and time.monotonic() < deadline, f'response code {code}'
        time.sleep(0.1)

tasks = [('short', fetch_once), ('kept', lambda: fetch(kept_connection))]
if len(sys.argv) == 3:
    tasks.append(('dns', resolve))
threads = [threading.Thread(target=repeat, args=task) for task in tasks]
for thread in threads: thread.start()
for thread in threads: thread.join()
print(' '.join(f'{name}={count}' for name, count in sorted(requests.items())))
sys.exit('\n'.join(failures[:20]) or None)
"#;

/// The process ID of a node's forwarder.
fn forwarder_process(cluster: &TestCluster, node: usize) -> String {
    cluster.wait_for_success(node, "pgrep -x bramble-forward").trim().to_owned()
}

/// Replaces the agent's program on all nodes by a copy, as an upgrade does.
fn replace_program(cluster: &TestCluster) {
    let program = cluster.host_directory().join("bin/bramble");
    let copy = program.with_extension("copy");
    std::fs::copy(&program, &copy).expect("the program can be copied");
    std::fs::rename(copy, program).expect("the program can be replaced");
}

#[test]
fn services_outlive_agent_and_forwarder() {
    let cluster = &TestCluster::start("forwarder", "--nodes 2");
    apply_manifest(cluster, &(WebWorkload::daemon_set("web").manifest() + SERVICES));
    for service in ["web", "sticky"] {
        cluster.wait_for_service(service, 2);
    }
    let cluster_ip = cluster.cluster_ip("web");
    for node in [1, 2] {
        std::fs::write(cluster.working_dir_on_host(node).join("client.py"), CLIENT)
            .expect("a file of the node");
    }
    let node2_address = cluster.node_address(2);
    let clients = [(1, &cluster_ip, 80, ""), (2, &cluster_ip, 80, ""), (1, &node2_address, 30080, "no-dns")];
    std::thread::scope(|scope| {
        let stop_files = [1, 2].map(|node| StopFile::in_directory(&cluster.working_dir_on_host(node)));
        let clients = clients.map(|(node, address, port, option)| {
            let client = scope.spawn(move || {
                cluster.try_run(node, &format!("python3 client.py {address} {port} {option}"))
            });
            let start_file = cluster.working_dir_on_host(node).join(format!("started-{port}"));
            cluster.wait_until("the client has started", |_| {
                (start_file.exists() || client.is_finished()).then_some(())
            });
            client
        });
        restart_agents(cluster);
        drop(stop_files);
        for client in clients {
            let output = client.join().expect("the client ends");
            assert_eq!(output.code, 0, "a request failed: {output:?}");
        }
    });
    check_killed_forwarder(cluster, &cluster_ip);
    check_disabled_node(cluster);
}

/// Kills, restarts and replaces the agent of each node. Clients with session affinity keep their pods.
fn restart_agents(cluster: &TestCluster) {
    let request = format!("{CURL} {}:30081", cluster.node_address(1));
    let sessions = ["lan", "1"].map(|machine| (machine, cluster.run(machine, &request)));
    assert_ne!(sessions[0].1, sessions[1].1, "new clients are distributed over the pods");
    let assert_same_pods = |moment: &str| {
        // In the original order, a forwarder without the earlier selections would select the same pods again.
        for (machine, pod) in sessions.iter().rev() {
            assert_eq!(&cluster.run(machine, &request), pod, "the pod of {machine} {moment}");
        }
    };
    assert_same_pods("at its second connection");
    for node in [1, 2] {
        let process = forwarder_process(cluster, node);
        for action in ["--kill-agent", "--restart-agent"] {
            cluster.run_node_actions(node, action);
            cluster.wait_until_node_caught_up(node);
            cluster.run(node, "touch killed");
            assert_eq!(forwarder_process(cluster, node), process, "the forwarder stays after {action}");
        }
    }
    assert_same_pods("after the agents were killed");
    // The next agent replaces the forwarder if the program is another file.
    replace_program(cluster);
    for node in [1, 2] {
        let old_process = forwarder_process(cluster, node);
        cluster.run_node_actions(node, "--restart-agent");
        cluster.wait_until_node_caught_up(node);
        wait_for_new_forwarder(cluster, node, &old_process);
    }
    assert_same_pods("after the forwarders were replaced");
}

/// The old forwarder exits after the handover, and the agent does not wait for that.
fn wait_for_new_forwarder(cluster: &TestCluster, node: usize, old_process: &str) {
    cluster.wait_until("only a new forwarder runs", |cluster| {
        let process = forwarder_process(cluster, node);
        (process != old_process && !process.contains('\n')).then_some(())
    });
}

/// The agent starts a killed forwarder again.
fn check_killed_forwarder(cluster: &TestCluster, cluster_ip: &str) {
    let old_process = forwarder_process(cluster, 1);
    cluster.run(1, &format!("kill -KILL {old_process}"));
    wait_for_new_forwarder(cluster, 1, &old_process);
    // The API has not changed, so no revision shows when the new forwarder has its sockets.
    let page = cluster.wait_for_success(1, &format!("{CURL} {cluster_ip}"));
    assert!(page.starts_with("web-"), "{page}");
    let addresses = cluster.wait_for_success(1, "getent ahostsv4 web.default.svc.cluster.local");
    assert_eq!(addresses.split_whitespace().next(), Some(cluster_ip));
}

/// A node that leaves its cluster has neither a forwarder nor the namespace of the cluster IPs.
fn check_disabled_node(cluster: &TestCluster) {
    cluster.run(2, "kube-config disable-node --yes --skip-drain");
    cluster.expect_failure(2, "pgrep -x bramble-forward");
    cluster.expect_failure(2, "ls /run/bramble/services.netns /run/bramble/forwarder.sock");
}
