//! The forwarder of services is a process of its own. It outlives the agent, and its successor takes over everything.

mod soak;

use tests::TestCluster;

/// Uses a service until the file `stop` exists: short connections, one that stays open, and DNS queries. Prints the number
/// of requests. Fails if one of them has failed.
const CLIENT: &str = r#"
import http.client, os, socket, sys, threading, time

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
    connection = http.client.HTTPConnection(host, port, timeout=10)
    fetch(connection)
    connection.close()

kept_connection = http.client.HTTPConnection(host, port, timeout=10)

# kubernetes.default.svc.cluster.local, type A
QUERY = (b'\x12\x34\1\0\0\1\0\0\0\0\0\0\x0akubernetes\7default\3svc\7cluster\5local\0\0\1\0\1')

def resolve():
    deadline = time.monotonic() + 30
    while True:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dns:
            # Queries are not repeated while the server is silent.
            dns.settimeout(20)
            dns.connect(('10.0.0.10', 53))
            dns.send(QUERY)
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
pub fn forwarder_process(cluster: &TestCluster, node: usize) -> String {
    cluster.wait_for_output(node, "pgrep -x bramble-forward", "\n", 20).trim().to_owned()
}

/// Waits until the agent of a node has a current table of services.
fn wait_for_agent(cluster: &TestCluster, node: usize) {
    cluster.wait_for_output(node, "kube-config services", "default/web", 60);
}

/// Waits until the forwarder of a node has `count` endpoints for a service. Returns their addresses with ports.
pub fn wait_for_endpoints(cluster: &TestCluster, node: usize, service: &str, count: usize) -> Vec<String> {
    cluster.wait_until(&format!("node {node} has {count} endpoints of {service}"), |cluster| {
        let listeners = cluster.service_listeners(node, service).ok()?;
        let endpoints = listeners.first()?.endpoints.iter();
        let addresses: Vec<String> = endpoints.map(|endpoint| endpoint.address.to_string()).collect();
        (addresses.len() == count).then_some(addresses)
    })
}

/// Replaces the agent's program on all nodes by a copy, as an upgrade does.
pub fn replace_program(cluster: &TestCluster) {
    let program = cluster.host_directory().join("bin/bramble");
    let copy = program.with_extension("copy");
    std::fs::copy(&program, &copy).expect("the program can be copied");
    std::fs::rename(copy, program).expect("the program can be replaced");
}

#[test]
fn services_outlive_agent_and_forwarder() {
    let cluster = &TestCluster::start("forwarder", "--nodes 2");
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=2");
    cluster.run(1, "kubectl expose deployment web --port=80 --type=NodePort");
    cluster.wait_for_deployment("web", 2);
    let cluster_ip = cluster.cluster_ip("web");
    let node_port = cluster.run(1, "kubectl get service web -o jsonpath='{.spec.ports[0].nodePort}'");
    for node in [1, 2] {
        cluster.wait_for_output(node, &format!("curl -s --max-time 5 {cluster_ip}"), "WELCOME TO NGINX", 30);
        std::fs::write(cluster.working_dir_on_host(node).join("client.py"), CLIENT)
            .expect("a file of the node");
    }
    let node2_address = cluster.node_address(2);
    let client_lines = [
        ("1", format!("cd /root; python3 client.py {cluster_ip} 80")),
        ("2", format!("cd /root; python3 client.py {cluster_ip} 80")),
        ("1", format!("cd /root; python3 client.py {node2_address} {node_port} no-dns")),
    ];
    std::thread::scope(|scope| {
        let clients = client_lines.map(|(node, line)| scope.spawn(move || cluster.try_run(node, &line)));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| restart_agents(cluster)));
        for node in [1, 2] {
            std::fs::write(cluster.working_dir_on_host(node).join("stop"), "").expect("a file of the node");
        }
        let outputs = clients.map(|client| client.join().expect("the client ends"));
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        for output in outputs {
            assert_eq!(output.code, 0, "a request failed: {output:?}");
        }
    });
    check_killed_forwarder(cluster, &cluster_ip);
    check_disabled_node(cluster);
}

/// Restarts, kills and replaces the agent of each node.
fn restart_agents(cluster: &TestCluster) {
    for node in [1, 2] {
        let process = forwarder_process(cluster, node);
        for action in ["--restart-agent", "--kill-agent"] {
            cluster.run_node_actions(node, action);
            wait_for_agent(cluster, node);
            assert_eq!(forwarder_process(cluster, node), process, "the forwarder stays after {action}");
        }
    }
    replace_program(cluster);
    for node in [1, 2] {
        let old_process = forwarder_process(cluster, node);
        cluster.run_node_actions(node, "--restart-agent");
        wait_for_agent(cluster, node);
        wait_for_new_forwarder(cluster, node, &old_process);
    }
}

/// The old forwarder exits after the handover, and the agent does not wait for that.
pub fn wait_for_new_forwarder(cluster: &TestCluster, node: usize, old_process: &str) {
    cluster.wait_until("only a new forwarder runs", |cluster| {
        let process = forwarder_process(cluster, node);
        (process != old_process && !process.contains('\n')).then_some(())
    });
}

/// The agent starts a killed forwarder again.
fn check_killed_forwarder(cluster: &TestCluster, cluster_ip: &str) {
    cluster.run(1, "pkill -KILL -x bramble-forward");
    cluster.wait_for_output(1, &format!("curl -s --max-time 5 {cluster_ip}"), "WELCOME TO NGINX", 10);
    let dns_query = "getent ahostsv4 web.default.svc.cluster.local";
    cluster.wait_for_output(1, dns_query, cluster_ip, 10);
}

/// A node that leaves its cluster has neither a forwarder nor the namespace of the cluster IPs.
fn check_disabled_node(cluster: &TestCluster) {
    cluster.run(2, "kube-config disable-node --skip-drain");
    cluster.expect_failure(2, "pgrep -x bramble-forward");
    cluster.expect_failure(2, "ls /run/bramble/services.netns /run/bramble/forwarder.sock");
}
