//! The forwarder of services is a process of its own. It outlives the agent, and its successor takes over everything.

use std::collections::BTreeMap;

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
fn forwarder_process(cluster: &TestCluster, node: usize) -> String {
    cluster.wait_for_output(node, "pgrep -x bramble-forward", "\n", 20).trim().to_owned()
}

/// Waits until the agent of a node has a current table of services.
fn wait_for_agent(cluster: &TestCluster, node: usize) {
    cluster.wait_for_output(node, "kube-config services", "default/web", 60);
}

/// Waits until the forwarder of a node has `count` endpoints for a service. Returns their addresses with ports.
pub fn wait_for_endpoints(cluster: &TestCluster, node: usize, service: &str, count: usize) -> Vec<String> {
    cluster.wait_until(&format!("node {node} has {count} endpoints of {service}"), 30, |cluster| {
        let output = cluster.try_run(node, "kube-config services --json");
        let report: serde_json::Value = serde_json::from_str(&output.stdout).ok()?;
        let listener = report["services"].as_array()?.iter().find(|listener| listener["name"] == service)?;
        let endpoints = listener["endpoints"].as_array()?.iter();
        let addresses: Vec<String> =
            endpoints.filter_map(|endpoint| endpoint["address"].as_str().map(str::to_owned)).collect();
        (addresses.len() == count).then_some(addresses)
    })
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
        // The old forwarder exits after the handover, and the agent does not wait for that.
        cluster.wait_until("only a new forwarder runs", 20, |cluster| {
            let process = forwarder_process(cluster, node);
            (process != old_process && !process.contains('\n')).then_some(())
        });
    }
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

/// Echoes all data until the client has sent its last byte.
const ECHO_SERVER: &str = r"
import asyncio

async def echo(reader, writer):
    try:
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
        writer.close()
    except OSError:
        writer.transport.abort()

async def main():
    server = await asyncio.start_server(echo, '0.0.0.0', 7007, backlog=1024)
    await server.serve_forever()

asyncio.run(main())
";

/// Makes a number of connections to the echo server with several processes. Most are short. Others are reset, closed by one
/// side only, abandoned for a while, or transfer checksummed data to a slow reader.
const SOAK_CLIENT: &str = r"
import hashlib, multiprocessing, os, socket, struct, sys, threading, time

host, count, processes = sys.argv[1], int(sys.argv[2]), 4
address = (host, 7007)

def connect():
    return socket.create_connection(address, timeout=60)

def read_all(client, delay=0):
    parts = []
    while part := client.recv(1 << 18):
        parts.append(part)
        time.sleep(delay)
    return b''.join(parts)

def transfer(delay):
    data = os.urandom(1 << 20) * 8
    with connect() as client:
        def send():
            client.sendall(data)
            client.shutdown(socket.SHUT_WR)
        sender = threading.Thread(target=send)
        sender.start()
        received = read_all(client, delay)
        sender.join()
    assert hashlib.sha256(received).digest() == hashlib.sha256(data).digest(), 'damaged data'

def run(count):
    abandoned = []
    for number in range(count):
        if number % 5000 == 10:
            transfer(0.002 if number % 10000 == 10 else 0)
            continue
        client = connect()
        kind = number % 20
        if kind == 1:
            client.send(b'reset')
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
        elif kind == 2:
            client.shutdown(socket.SHUT_WR)
            assert read_all(client) == b''
        elif kind == 3:
            abandoned.append(client)
            if len(abandoned) > 100: abandoned.pop(0).close()
            continue
        else:
            client.sendall(b'hello')
            assert client.recv(10) == b'hello'
        client.close()

workers = [multiprocessing.Process(target=run, args=(count // processes,)) for _ in range(processes)]
for worker in workers: worker.start()
for worker in workers: worker.join()
sys.exit(any(worker.exitcode for worker in workers))
";

/// Opens 1,000 connections to the echo server. Prints by how many KiB the memory of the forwarder grows.
const IDLE_CLIENTS: &str = r"
import socket, subprocess, sys

def memory():
    process = subprocess.check_output(['pgrep', '-x', 'bramble-forward'], text=True).strip()
    with open(f'/proc/{process}/status') as status:
        return next(int(line.split()[1]) for line in status if line.startswith('RssAnon'))

def connect():
    client = socket.create_connection((sys.argv[1], 7007), timeout=60)
    client.send(b'x')
    assert client.recv(1) == b'x'
    return client

before = memory()
clients = [connect() for _ in range(1000)]
print(memory() - before)
";

const SOAK_SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {ports: [{port: 7007}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: echo}
subsets: [{addresses: [{ip: NODE}], ports: [{port: 7007}]}]
";

/// The memory of the forwarder in KiB, and the number of its open files.
fn forwarder_usage(cluster: &TestCluster) -> (u64, u64) {
    let process = forwarder_process(cluster, 1);
    let script =
        format!("awk '/^RssAnon/ {{print $2}}' /proc/{process}/status; ls /proc/{process}/fd | wc -l");
    let output = cluster.run(1, &script);
    let mut numbers = output.lines().map(|line| line.trim().parse().expect("a number"));
    (numbers.next().expect("memory"), numbers.next().expect("files"))
}

fn check_forwarder_after_connections(name: &str, connection_count: u64) {
    let cluster = &TestCluster::start(name, "--nodes 1");
    cluster.write_file("service.yaml", &SOAK_SERVICE.replace("NODE", &cluster.node_address(1)));
    cluster.write_file("server.py", ECHO_SERVER);
    cluster.write_file("soak.py", SOAK_CLIENT);
    cluster.run(1, "setsid python3 server.py >/dev/null 2>&1 &");
    cluster.run(1, "kubectl apply -f service.yaml");
    let cluster_ip = cluster.cluster_ip("echo");
    cluster.wait_for_output(1, &format!("python3 soak.py {cluster_ip} 400 2>&1 && echo done"), "done", 30);
    cluster.write_file("idle.py", IDLE_CLIENTS);
    let idle_memory = cluster.run(1, &format!("python3 idle.py {cluster_ip}"));
    assert!(
        idle_memory.trim().parse::<i64>().expect("a number") < 512,
        "{idle_memory} KiB for idle connections"
    );
    let (memory_before, files_before) = forwarder_usage(cluster);
    cluster.run(1, &format!("python3 soak.py {cluster_ip} {connection_count}"));
    let has_same_usage = |cluster: &TestCluster| {
        let (memory, files) = forwarder_usage(cluster);
        // Allocators keep some memory.
        (memory <= memory_before + 2048 && files <= files_before).then_some(())
    };
    cluster.wait_until(&format!("{memory_before} KiB and {files_before} files"), 30, has_same_usage);
    let services: serde_json::Value =
        serde_json::from_str(&cluster.run(1, "kube-config services --json")).expect("JSON");
    let listeners = services["services"].as_array().expect("a list");
    let connections: BTreeMap<&str, u64> = listeners
        .iter()
        .filter_map(|listener| Some((listener["name"].as_str()?, listener["connections"].as_u64()?)))
        .collect();
    assert!(connections["echo"] >= connection_count, "{connections:?}");
}

#[test]
fn memory_and_files_are_freed_after_connections() {
    check_forwarder_after_connections("soak", 20_000);
}

#[test]
#[ignore = "takes several minutes"]
fn memory_and_files_are_freed_after_a_million_connections() {
    check_forwarder_after_connections("soak-million", 1_000_000);
}
