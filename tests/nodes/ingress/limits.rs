//! The memory of the ingress process while one address opens many connections that stall.

use tests::TestCluster;
use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::{IngressClient, host_ingress_manifest};

/// Leaves 12 of 64 MiB for the program of a release build.
const MAX_MEMORY_KIB: u64 = 52 << 10;

/// Opens connections that send the same bytes and read nothing. Ends when the node has closed a quarter of them. The
/// node closes connections only while their client is short of memory, which 700 idle ones are not.
const STALLING_CLIENT: &str = r"
import resource, select, socket, sys, time

address, kind = sys.argv[1:]
frame = lambda kind, flags, stream, data=b'': len(data).to_bytes(3, 'big') + bytes([kind, flags]) + stream.to_bytes(4, 'big') + data
get_big = b'\x82\x86\x04\x04/big\x01\x0blimits.test'
preface = b'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n' + frame(4, 0, 0) + frame(4, 1, 0)
request = {
    'http2-downloads': preface + b''.join(frame(1, 5, 2 * index + 1, get_big) for index in range(100)),
    'download': b'GET /big HTTP/1.1\r\nHost: limits.test\r\n\r\n',
    'upload': b'POST / HTTP/1.1\r\nHost: limits.test\r\nContent-Length: 9\r\n\r\nx',
    'header': b'GET / HTTP/1.1\r\nCookie: ' + b'x' * 60000,
}[kind]
# A debug build needs seconds of processor time for 100,000 requests.
count = 300 if kind == 'http2-downloads' else 1000
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
connections, ends = [], select.poll()
for _ in range(count):
    connection = socket.create_connection((address, 80), timeout=150)
    connections.append(connection)
    ends.register(connection, select.POLLRDHUP)
    try:
        connection.sendall(request)
    except ConnectionError:
        pass
deadline = time.monotonic() + 180
while len(ends.poll(0)) < count / 4:
    assert time.monotonic() < deadline, 'the connections stay open'
    time.sleep(0.1)
";

#[test]
fn stalled_clients_neither_exhaust_memory_nor_block_others() {
    let cluster = &TestCluster::start("ingress-limits", "--nodes 1");
    start_backend(cluster);
    let client = IngressClient::new(cluster);
    client.apply(&host_ingress_manifest("limits", &[]));
    cluster.write_file("stalling_client.py", STALLING_CLIENT);
    let page = client.curl_command("http://limits.test/");
    assert_eq!(cluster.run(1, &page), "application / 0");
    let process = format!("/proc/{}", cluster.run(1, "pgrep -f '^[^ ]* ingress [{]'").trim());
    let read_kib = |field: &str| -> u64 {
        let text = cluster.run(1, &format!("awk '/^{field}:/ {{print $2}}' {process}/status"));
        text.trim().parse().expect(&text)
    };
    // The pages of the program are shared with the agent, and a debug build has 60 MB of them.
    let mut program_kib = read_kib("RssFile");
    for kind in ["http2-downloads", "header", "upload", "download"] {
        let command = format!(
            "/usr/bin/python3 -B {}/stalling_client.py {} {kind}",
            client.directory, client.node_address
        );
        std::thread::scope(|scope| {
            let stalling_client = scope.spawn(|| cluster.run("lan", &command));
            while !stalling_client.is_finished() {
                assert_eq!(
                    cluster.run(1, &page),
                    "application / 0",
                    "another address is served during {kind}"
                );
            }
        });
        program_kib = program_kib.max(read_kib("RssFile"));
        let peak_kib = read_kib("VmHWM") - program_kib;
        println!("peak memory after {kind}: {peak_kib} KiB");
        assert!(peak_kib < MAX_MEMORY_KIB, "the ingress process had {peak_kib} KiB during {kind}");
        cluster.wait_until("the connections are closed", |cluster| {
            (cluster.run(1, &format!("ls {process}/fd")).lines().count() < 100).then_some(())
        });
    }
}
