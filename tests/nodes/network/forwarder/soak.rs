//! The forwarder returns to its initial memory and file descriptors after many connections of all kinds.

use tests::TestCluster;

use super::forwarder_process;

/// Allocators keep some memory.
const MEMORY_TOLERANCE_KIB: u64 = 2048;
const HALF_OPEN_CONNECTIONS: u64 = 100;

/// Echoes all data until the client has sent its last byte. It uses epoll directly, because asyncio needs more CPU time for
/// each connection.
const ECHO_SERVER: &str = r"
import resource, select, socket

_, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
listener = socket.create_server(('', 7007), backlog=1024)
listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
poller = select.epoll()
poller.register(listener, select.EPOLLIN)
clients, unsent = {}, {}

# Returns whether the connection stays open. A client is not read while it has unsent data.
def echo(descriptor):
    client = clients[descriptor]
    was_blocked = descriptor in unsent
    data = unsent.pop(descriptor) if was_blocked else client.recv(1 << 16)
    if not data:
        return False
    try:
        count = client.send(data, socket.MSG_DONTWAIT)
    except BlockingIOError:
        count = 0
    is_blocked = count < len(data)
    if is_blocked:
        unsent[descriptor] = data[count:]
    if is_blocked != was_blocked:
        poller.modify(descriptor, select.EPOLLOUT if is_blocked else select.EPOLLIN)
    return True

while True:
    for descriptor, _ in poller.poll():
        if descriptor == listener.fileno():
            client, _ = listener.accept()
            clients[client.fileno()] = client
            poller.register(client, select.EPOLLIN)
            continue
        try:
            is_open = echo(descriptor)
        except OSError:
            is_open = False
        if not is_open:
            clients.pop(descriptor).close()
";

/// Clients of the echo server. The arguments are a mode, an address and a number:
///
/// * `mixed` makes this many connections. Most are short. Others are reset, closed by one side only, idle for a while, or
///   transfer checksummed data to a slow reader.
/// * `transfer` sends and receives this many MiB of checksummed data on one connection.
/// * `vanish` leaves this many half-open connections.
const SOAK_CLIENT: &str = r"
import hashlib, multiprocessing, os, socket, struct, sys, threading, time

MIB, PROCESSES = 1 << 20, 4
# From linux/tcp.h.
TCP_REPAIR = 19
mode, address, amount = sys.argv[1], (sys.argv[2], 7007), int(sys.argv[3])

def connect():
    client = socket.socket()
    client.settimeout(150)
    client.connect(address)
    return client

def transfer(mebibytes, read_delay=0):
    random_bytes = memoryview(os.urandom(MIB + mebibytes))
    sent, received, received_count = hashlib.sha256(), hashlib.sha256(), 0
    with connect() as client:
        def send():
            # Each block starts at another offset, so that the checksum also detects reordered blocks.
            for offset in range(mebibytes):
                block = random_bytes[offset:offset + MIB]
                sent.update(block)
                client.sendall(block)
            client.shutdown(socket.SHUT_WR)
        sender = threading.Thread(target=send)
        sender.start()
        while part := client.recv(1 << 18):
            received.update(part)
            received_count += len(part)
            if read_delay: time.sleep(read_delay)
        sender.join()
    assert received_count == mebibytes * MIB, f'received {received_count} bytes of {mebibytes} MiB'
    assert received.digest() == sent.digest(), 'damaged data'

# A socket in repair mode is closed without FIN or RST. No data is sent, because a retransmission of the echo would reveal
# the missing client before keepalive does.
def vanish(count):
    for _ in range(count):
        with connect() as client:
            client.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)

def make_connections(count):
    idle_clients = []
    for number in range(count):
        if number % 5000 == 10:
            transfer(8, 0.002 if number % 10000 == 10 else 0)
            continue
        client = connect()
        kind = number % 20
        if kind == 1:
            client.send(b'reset')
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
        elif kind == 2:
            client.shutdown(socket.SHUT_WR)
            assert client.recv(10) == b''
        elif kind == 3:
            idle_clients.append(client)
            if len(idle_clients) > 100: idle_clients.pop(0).close()
            continue
        else:
            client.sendall(b'hello')
            assert client.recv(10) == b'hello'
        client.close()

def mixed(count):
    workers = [multiprocessing.Process(target=make_connections, args=(count // PROCESSES,)) for _ in range(PROCESSES)]
    for worker in workers: worker.start()
    for worker in workers: worker.join()
    sys.exit(any(worker.exitcode for worker in workers))

{'mixed': mixed, 'transfer': transfer, 'vanish': vanish}[mode](amount)
";

/// Opens 1,000 connections to the echo server. Prints by how many KiB the memory of the forwarder grows.
const IDLE_CLIENTS: &str = r"
import socket, subprocess, sys

def memory():
    process = subprocess.check_output(['pgrep', '-x', 'bramble-forward'], text=True).strip()
    with open(f'/proc/{process}/status') as status:
        return next(int(line.split()[1]) for line in status if line.startswith('RssAnon'))

def connect():
    client = socket.create_connection((sys.argv[1], 7007), timeout=150)
    client.send(b'x')
    assert client.recv(1) == b'x'
    return client

before = memory()
clients = [connect() for _ in range(1000)]
print(memory() - before)
";

const ECHO_SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: NAME}
spec: {ports: [{port: 7007}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: NAME}
subsets: [{addresses: [{ip: NODE}], ports: [{port: 7007}]}]
";

#[derive(Debug)]
struct ForwarderUsage {
    memory_kib: u64,
    descriptors: u64,
}

fn forwarder_usage(cluster: &TestCluster) -> ForwarderUsage {
    let process = forwarder_process(cluster, 1);
    let script =
        format!("awk '/^RssAnon/ {{print $2}}' /proc/{process}/status; ls /proc/{process}/fd | wc -l");
    let output = cluster.run(1, &script);
    let mut numbers = output.lines().map(|line| line.trim().parse::<u64>().expect("a number"));
    ForwarderUsage {
        memory_kib: numbers.next().expect("memory"),
        descriptors: numbers.next().expect("descriptors"),
    }
}

/// Reads a counter of `kube-config services --json`.
fn service_counter(cluster: &TestCluster, service: &str, counter: &str) -> u64 {
    let listeners = cluster.service_listeners(1, service).expect("the agent responds");
    serde_json::json!(listeners.first().expect("a listener"))[counter].as_u64().expect("a number")
}

fn wait_for_open_connections(cluster: &TestCluster, service: &str, count: u64) {
    cluster.wait_until(&format!("{service} has {count} open connections"), |cluster| {
        (service_counter(cluster, service, "openConnections") == count).then_some(())
    });
}

/// Creates a Service for the echo server. Returns its cluster IP.
fn create_echo_service(cluster: &TestCluster, name: &str) -> String {
    let manifest = ECHO_SERVICE.replace("NAME", name).replace("NODE", &cluster.node_address(1));
    cluster.write_file("service.yaml", &manifest);
    cluster.run(1, "kubectl apply -f service.yaml");
    cluster.wait_for_service(name, 1);
    let cluster_ip = cluster.cluster_ip(name);
    cluster.run(1, &format!("python3 soak.py transfer {cluster_ip} 1"));
    wait_for_open_connections(cluster, name, 0);
    cluster_ip
}

/// Starts the echo server with the Service `echo`, and warms the forwarder up. Returns the cluster IP.
fn start_echo_server(cluster: &TestCluster) -> String {
    cluster.write_file("server.py", ECHO_SERVER);
    cluster.write_file("soak.py", SOAK_CLIENT);
    cluster.run(1, "setsid python3 server.py >server.log 2>&1 &");
    cluster.wait_for_stdout(1, "ss -Hltn sport = :7007 | wc -l", "1");
    let cluster_ip = create_echo_service(cluster, "echo");
    cluster.run(1, &format!("python3 soak.py mixed {cluster_ip} 400"));
    cluster_ip
}

fn check_memory_of_idle_connections(cluster: &TestCluster, cluster_ip: &str) {
    cluster.write_file("idle.py", IDLE_CLIENTS);
    let output = cluster.run(1, &format!("python3 idle.py {cluster_ip}"));
    let memory_kib: i64 = output.trim().parse().expect("a number");
    assert!(memory_kib < 512, "{memory_kib} KiB for idle connections");
}

/// Waits until no connection is open, because its descriptors would hide as many leaked ones.
fn measure_initial_usage(cluster: &TestCluster) -> ForwarderUsage {
    wait_for_open_connections(cluster, "echo", 0);
    let usage = forwarder_usage(cluster);
    println!("initial usage: {} KiB, {} descriptors", usage.memory_kib, usage.descriptors);
    usage
}

fn make_mixed_connections(cluster: &TestCluster, cluster_ip: &str, count: u64) {
    cluster.run(1, &format!("python3 soak.py mixed {cluster_ip} {count}"));
    wait_for_open_connections(cluster, "echo", 0);
    let forwarded_count = service_counter(cluster, "echo", "connections");
    assert!(forwarded_count >= count, "{forwarded_count} of {count} connections were forwarded");
}

fn wait_for_initial_usage(cluster: &TestCluster, initial: &ForwarderUsage) {
    cluster.wait_until(&format!("the forwarder returns to {initial:?}"), |cluster| {
        let usage = forwarder_usage(cluster);
        println!("usage after the load: {} KiB, {} descriptors", usage.memory_kib, usage.descriptors);
        let is_memory_freed = usage.memory_kib <= initial.memory_kib + MEMORY_TOLERANCE_KIB;
        (is_memory_freed && usage.descriptors <= initial.descriptors).then_some(())
    });
}

#[test]
#[ignore = "slow: hack/test --release"]
fn memory_and_files_are_freed_after_connections() {
    let cluster = &TestCluster::start("soak", "--nodes 1");
    let cluster_ip = start_echo_server(cluster);
    check_memory_of_idle_connections(cluster, &cluster_ip);
    let initial_usage = measure_initial_usage(cluster);
    make_mixed_connections(cluster, &cluster_ip, 20_000);
    wait_for_initial_usage(cluster, &initial_usage);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn memory_and_files_are_freed_after_a_million_connections() {
    let cluster = &TestCluster::start("soak-million", "--nodes 1");
    let cluster_ip = start_echo_server(cluster);
    // With the same Service, a new client with the port of a vanished one would reset its connection.
    let half_open_ip = create_echo_service(cluster, "half-open");
    check_memory_of_idle_connections(cluster, &cluster_ip);
    let initial_usage = measure_initial_usage(cluster);

    // The forwarder's first keepalive probe follows after 60 seconds, which pass during the other load.
    cluster.run(1, &format!("python3 soak.py vanish {half_open_ip} {HALF_OPEN_CONNECTIONS}"));
    wait_for_open_connections(cluster, "half-open", HALF_OPEN_CONNECTIONS);
    cluster.run(1, &format!("python3 soak.py transfer {cluster_ip} 1024"));
    make_mixed_connections(cluster, &cluster_ip, 1_000_000);
    wait_for_open_connections(cluster, "half-open", 0);
    wait_for_initial_usage(cluster, &initial_usage);
}
