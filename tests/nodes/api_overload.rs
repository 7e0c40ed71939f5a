//! A client that exceeds its limits of the API affects no other client.

use serde_json::json;
use tests::TestCluster;
use tests::pods::apply_manifest;

/// Opens more watches than the leader allows one address, each on its own connection, and closes none.
const LEAKING_CLIENT: &str = r"
import concurrent.futures, http.client, os, ssl, time

directory = '/var/run/secrets/kubernetes.io/serviceaccount'
context = ssl.create_default_context(cafile=f'{directory}/ca.crt')
headers = {'Authorization': 'Bearer ' + open(f'{directory}/token').read()}
def watch(_):
    connection = http.client.HTTPSConnection(os.environ['KUBERNETES_SERVICE_HOST'], context=context)
    connection.request('GET', '/api/v1/namespaces/default/serviceaccounts?watch=1', headers=headers)
    return connection, connection.getresponse()
watches = list(concurrent.futures.ThreadPoolExecutor(100).map(watch, range(600)))
print('answers', sorted({(response.status, response.getheader('Retry-After', '')) for _, response in watches}), flush=True)
time.sleep(100000)
";

/// Ends when the API has closed an HTTP/2 connection that sends no credentials, but answers pings.
const ANONYMOUS_CLIENT: &str = r"
import socket, ssl

context = ssl._create_unverified_context()
context.set_alpn_protocols(['h2'])
stream = context.wrap_socket(socket.create_connection(('127.0.0.1', 6443))).makefile('rwb')
def send(kind, flags, stream_id, payload=b''):
    stream.write(len(payload).to_bytes(3, 'big') + bytes([kind, flags, 0, 0, 0, stream_id]) + payload)
    stream.flush()
HEADERS, SETTINGS, PING, GOAWAY = 1, 4, 6, 7
stream.write(b'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n')
send(SETTINGS, 0, 0)
send(HEADERS, 5, 1, bytes([0x82, 0x87, 0x84]))  # GET https /
while (header := stream.read(9))[3] != GOAWAY:
    payload = stream.read(int.from_bytes(header[:3], 'big'))
    if header[3] in (SETTINGS, PING) and not header[4]:
        send(header[3], 1, 0, payload if header[3] == PING else b'')
";

#[test]
fn pod_that_leaks_watches_is_limited_and_named_behind_a_forwarding_node() {
    let cluster = &TestCluster::start("api-overload", "--nodes 2");
    let leader = cluster.wait_for_leader(1);
    let follower = 3 - leader;
    cluster.run(1, "kubectl create rolebinding view --clusterrole view --serviceaccount default:default");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "leaker"}, "spec": {
        "nodeName": format!("node{follower}"), "restartPolicy": "Never",
        "containers": [{"name": "main", "image": "busybox", "command": ["/usr/bin/python3", "-B", "-c", LEAKING_CLIENT],
            "volumeMounts": [{"name": "usr", "mountPath": "/usr", "readOnly": true}]}],
        "volumes": [{"name": "usr", "hostPath": {"path": "/usr"}}]}});
    apply_manifest(cluster, &pod.to_string());
    let log = cluster.wait_for_log("leaker", "the client has finished", |log| !log.is_empty());
    assert_eq!(log.trim(), "answers [(200, ''), (429, '1')]");
    let cause = "system:serviceaccount:default:default (pod leaker) has too many connections";
    cluster.wait_for_fault(leader, "api-overload", cause);

    // Another client with the same service account comes from the same node, by the cluster IP and by its API port.
    let token = cluster.run(1, "kubectl create token default");
    let (cluster_ip, address) = (cluster.cluster_ip("kubernetes"), cluster.node_address(follower));
    for server in [cluster_ip, format!("{address}:6443")] {
        let url = format!("https://{server}/api/v1/namespaces/default/serviceaccounts");
        cluster.run(follower, &format!("curl -fsSk -H 'Authorization: Bearer {}' {url}", token.trim()));
    }
    cluster.run(follower, &format!("timeout 120 /usr/bin/python3 - <<'E'\n{ANONYMOUS_CLIENT}\nE"));
}
