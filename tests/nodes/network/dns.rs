//! Cluster DNS with real clients: `dig`, programs with glibc and musl, and systemd-resolved.

use k8s_openapi::api::core::v1::Event;
use serde_json::json;
use tests::TestCluster;
use tests::image_archive::{create_image_archive, create_layer};
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};
use tests::web::{CURL, WebWorkload};

use crate::network::client_addresses::lan_address;

/// A DNS server. Its arguments are its address, its port, and the address that all names have. They also have a TXT record
/// that is too long for UDP.
pub const DNS_SERVER: &str = r"
import socket, socketserver, sys

listen_address, answer_address = (sys.argv[1], int(sys.argv[2])), sys.argv[3]

def answer(query, over_tcp):
    end = query.index(b'\0', 12) + 5
    kind = query[end - 4:end - 2]
    flags, data = b'\x81\x80', b''
    if kind == b'\0\x01':
        data = socket.inet_aton(answer_address)
    elif kind == b'\0\x10' and over_tcp:
        data = (b'\xfa' + b'x' * 250) * 10
    elif kind == b'\0\x10':
        flags = b'\x83\x80'
    record = b'\xc0\x0c' + kind + b'\0\x01\0\0\0\x3c' + len(data).to_bytes(2, 'big') + data if data else b''
    return query[:2] + flags + b'\0\x01\0' + bytes([bool(data), 0, 0, 0, 0]) + query[12:end] + record

class Udp(socketserver.BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(answer(self.request[0], False), self.client_address)

class Tcp(socketserver.StreamRequestHandler):
    def handle(self):
        message = answer(self.rfile.read(int.from_bytes(self.rfile.read(2), 'big')), True)
        self.wfile.write(len(message).to_bytes(2, 'big') + message)

import threading
socketserver.ThreadingTCPServer.allow_reuse_address = True
threading.Thread(target=socketserver.ThreadingTCPServer(listen_address, Tcp).serve_forever).start()
socketserver.ThreadingUDPServer(listen_address, Udp).serve_forever()
";

/// `db` has a pod with a name of its own.
const SERVICES: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{name: sql, port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: main, image: busybox, command: [sleep, "1000000"]}], terminationGracePeriodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: out}
spec: {type: ExternalName, externalName: www.example.org}
"#;

/// The server of the stub domain is that of [`start_stub_domain_server`].
const DNS_SETTINGS: &str = r#"
dns.hosts."printer.home" = ["192.168.1.60"]
dns.stub_domains."lab.example" = ["127.0.0.1:5300"]
"#;

/// The second line of `names.override` is not supported. `printer.home` has another address in [`DNS_SETTINGS`].
const CUSTOM_NAMES: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data:
  NodeHosts: |
    192.168.1.50 nas.home
    192.168.1.61 printer.home
    192.168.1.2 *.apps.home
  corp.server: |
    corp.example {
      forward . 127.0.0.1:5300
    }
  names.override: |
    rewrite name git.home web.default.svc.cluster.local
    acl {
      block
    }
    rewrite name regex (.*)[.]sites[.]test web.default.svc.cluster.local answer auto
    rewrite name suffix .old.test .example.org answer auto
  lab.server: |
    lab.test:53 {
      template IN A {
        answer \"{{ .Name }} 60 IN A 192.168.1.3\"
      }
    }
";

/// Runs the node's dnsmasq, which is also the core of Pi-hole. The pod declares no port.
const DNSMASQ_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: dnsmasq}
spec:
  hostNetwork: true
  containers:
    - name: main
      image: busybox
      command: [sh, -c]
      args:
        - cp /etc/resolv.conf /host/run/pod-resolv.conf && exec chroot /host /usr/sbin/dnsmasq --keep-in-foreground --user=root
          --conf-file=/dev/null --pid-file --log-facility=- --resolv-file=/run/pod-resolv.conf --address=/ads.test/192.0.2.99
      volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /}}]
";

/// dig for a query that is sent once.
const DIG: &str = "dig +time=150 +tries=1";

const HAS_NODE_RESOLVER: &str = "grep -x 'nameserver 127.0.0.98' /etc/resolv.conf";

/// Replaces the file atomically. If the agent finds it missing, it tries again only after 30 seconds.
const REPLACE_RESOLV_CONF: &str =
    "cp resolv.conf /etc/resolv.conf.new && mv /etc/resolv.conf.new /etc/resolv.conf";

#[test]
fn pods_and_nodes_resolve_names() {
    let cluster = &TestCluster::start_with_settings("dns", "--nodes 1", DNS_SETTINGS);
    cluster.write_file("dns_server.py", DNS_SERVER);
    let upstream = start_upstream_server(cluster);
    start_stub_domain_server(cluster);
    apply_manifest(cluster, &(WebWorkload::pod("web", 1).manifest() + SERVICES));
    for service in ["web", "db"] {
        cluster.wait_for_service(service, 1);
    }
    check_responses_to_dig(cluster);
    check_names_in_config_file(cluster);
    check_custom_names(cluster);
    check_musl_in_pod(cluster);
    check_name_servers_in_resolv_conf(cluster, &upstream);
    check_port_53_is_free(cluster);
    check_systemd_resolved(cluster, &upstream);
}

/// The node's only name server is a pod with its network, as in a home whose DHCP server names a Pi-hole.
#[test]
#[ignore = "slow: hack/test --release"]
fn node_asks_its_router_while_its_own_dns_server_is_down() {
    let cluster = &TestCluster::start("own-dns", "--nodes 1");
    cluster.write_file("dns_server.py", DNS_SERVER);
    let router = start_upstream_server(cluster);
    cluster.run(
        1,
        &format!("ip route replace default via {router}; sed -i /^upstream_dns/d /etc/bramble/config.toml"),
    );
    cluster.run_node_actions(1, "--restart-agent");
    let node = cluster.node_address(1);
    cluster.write_file("resolv.conf", &format!("nameserver {node}\n"));
    cluster.run(1, REPLACE_RESOLV_CONF);
    cluster.wait_for_success(1, HAS_NODE_RESOLVER);
    cluster.wait_until_caught_up();
    let assert_address = |name: &str, address: &str| {
        assert_eq!(cluster.run(1, &resolve_command(&format!("node.{name}"))).trim(), address);
        assert_eq!(cluster.run(1, &format!("{DIG} +short @10.0.0.10 pod.{name}")).trim(), address);
    };
    assert_address("before.ads.test", "192.0.2.1");

    apply_manifest(cluster, DNSMASQ_POD);
    cluster.wait_for_stdout("lan", &format!("dig +short @{node} ads.test"), "192.0.2.99");
    assert_eq!(cluster.run(1, &format!("{DIG} +short +tcp @::1 ads.test")), "192.0.2.99\n");
    assert_address("running.ads.test", "192.0.2.99");
    // dnsmasq forwards this name to the servers in its pod's resolv.conf, which must not lead back to it.
    assert_address("example.org", "192.0.2.1");
    assert_eq!(cluster.run(1, &resolve_command("kubernetes.default.svc")), "10.0.0.1\n");

    cluster.run(1, "kubectl delete pod dnsmasq");
    assert_address("after.ads.test", "192.0.2.1");
}

/// Without `SO_REUSEADDR`, any other socket with this port is a conflict, also that of a closed connection.
fn check_port_53_is_free(cluster: &TestCluster) {
    let address = cluster.run(1, &format!("{DIG} +short +tcp @127.0.0.98 web.default.svc"));
    assert_eq!(address.trim(), cluster.cluster_ip("web"));
    let script = "from socket import *; [socket(family, kind).bind(('', 53)) \
                  for family in (AF_INET, AF_INET6) for kind in (SOCK_DGRAM, SOCK_STREAM)]";
    cluster.run(1, &format!("python3 -c \"{script}\""));
}

/// Returns the server's address, which is the one in `upstream_dns`.
pub fn start_upstream_server(cluster: &TestCluster) -> String {
    let path = cluster.working_dir_on_host(1).join("dns_server.py");
    let server = format!("python3 {} 0.0.0.0 53 192.0.2.1", path.display());
    cluster.run("lan", &format!("setsid timeout 900 {server} >/dev/null 2>&1 &"));
    let address = lan_address(cluster, 1);
    cluster.wait_for_stdout(1, &format!("dig +short @{address} example.org"), "192.0.2.1");
    address
}

/// Its answers differ from those of the upstream server. It runs on the node, because the subnet of the cluster is not known
/// when `config.toml` is written.
fn start_stub_domain_server(cluster: &TestCluster) {
    cluster.run(1, "setsid timeout 900 python3 dns_server.py 127.0.0.1 5300 192.0.2.2 >/dev/null 2>&1 &");
    cluster.wait_for_stdout(1, "dig +short -p 5300 @127.0.0.1 example.org", "192.0.2.2");
}

fn check_responses_to_dig(cluster: &TestCluster) {
    let dig = |arguments: &str| cluster.run(1, &format!("{DIG} @10.0.0.10 {arguments}"));
    let domain = "default.svc.cluster.local";
    assert_eq!(dig(&format!("+short web.{domain}")).trim(), cluster.cluster_ip("web"));
    let output = dig(&format!("web.{domain} AAAA"));
    assert!(output.contains("status: NOERROR") && output.contains("ANSWER: 0"), "{output}");
    for name in [format!("nope.{domain}"), format!("example.org.{domain}")] {
        let output = dig(&name);
        assert!(output.contains("status: NXDOMAIN") && output.contains("SOA"), "{output}");
    }
    let output = dig(&format!("db.{domain} SRV"));
    assert!(
        output.contains(&format!("5432 db-0.db.{domain}.")) && output.contains("ADDITIONAL: 2"),
        "{output}"
    );
    let address = dig(&format!("+short db-0.db.{domain}"));
    let reverse_name = dig(&format!("+short -x {}", address.trim()));
    assert_eq!(reverse_name.trim(), format!("db-0.db.{domain}."));
    assert_eq!(dig(&format!("+short out.{domain}")), "www.example.org.\n192.0.2.1\n");
    assert!(dig("CH TXT version.bind").contains("status: REFUSED"));
    assert!(dig(&format!("+tcp +short web.{domain}")).contains(&cluster.cluster_ip("web")));
    // dig repeats the query with TCP, because the response is truncated.
    let output = dig("+bufsize=512 example.org TXT");
    assert!(output.contains("Truncated, retrying in TCP mode") && output.contains("(TCP)"), "{output}");
    let output = dig("+dnssec example.org");
    assert!(output.contains("flags: do;") && output.contains("192.0.2.1"), "{output}");
    assert_eq!(dig("+short node1").trim(), cluster.node_address(1));
    // Charts give this name to nginx as its resolver.
    assert_eq!(dig("+short kube-dns.kube-system.svc.cluster.local"), "10.0.0.10\n");
    let slice = cluster.kubectl_get("endpointslice kubernetes");
    assert_eq!(slice["endpoints"][0]["addresses"], json!([cluster.node_address(1)]));
}

fn check_names_in_config_file(cluster: &TestCluster) {
    let dig = |name: &str| cluster.run(1, &format!("{DIG} +short @10.0.0.10 {name}"));
    assert_eq!(dig("printer.home"), "192.168.1.60\n");
    assert_eq!(dig("-x 192.168.1.60"), "printer.home.\n");
    assert_eq!(dig("git.lab.example"), "192.0.2.2\n");
    assert_eq!(dig("git.other.example"), "192.0.2.1\n");
}

fn check_custom_names(cluster: &TestCluster) {
    apply_manifest(cluster, CUSTOM_NAMES);
    cluster.wait_until_caught_up();
    let dig = |name: &str| format!("{DIG} +short @10.0.0.10 {name}");
    assert_eq!(cluster.run(1, &dig("nas.home")).trim(), "192.168.1.50");
    assert_eq!(cluster.run(1, &dig("-x 192.168.1.50")).trim(), "nas.home.");
    assert_eq!(cluster.run(1, &dig("blog.apps.home")).trim(), "192.168.1.2");
    assert_eq!(cluster.run(1, &dig("git.corp.example")).trim(), "192.0.2.2");
    // `config.toml` takes precedence.
    assert_eq!(cluster.run(1, &dig("printer.home")).trim(), "192.168.1.60");
    for name in ["git.home", "blog.sites.test"] {
        assert_eq!(cluster.run(1, &dig(name)).trim(), cluster.cluster_ip("web"));
    }
    let record = cluster.run(1, &format!("{DIG} +noall +answer @10.0.0.10 www.old.test"));
    assert!(record.starts_with("www.old.test.") && record.contains("192.0.2.1"), "{record}");
    assert_eq!(cluster.run(1, &dig("any.lab.test")).trim(), "192.168.1.3");
    let events =
        cluster.api::<Event>().in_namespace("kube-system").with_fields("involvedObject.name=coredns-custom");
    let event = events
        .wait_for_any("a line is reported", |event| event.reason.as_deref() == Some("InvalidDNSConfig"));
    let message = event.message.unwrap_or_default();
    assert!(message.starts_with("ignored names.override, line 2: acl is not supported"), "{message}");
}

/// The resolver of musl asks for both address families at the same time, and gives up at the first error.
fn check_musl_in_pod(cluster: &TestCluster) {
    let program = tests::repository_root().join("out/clients/resolve-musl");
    let program = std::fs::read(program).expect("hack/setup --test compiles this program");
    let layer = create_layer(&[("resolve", 0o755, &program)]);
    let archive = create_image_archive("bramble/resolve:1", &layer, &json!({"Entrypoint": ["/resolve"]}));
    std::fs::write(cluster.working_dir_on_host(1).join("resolve.tar"), archive).expect("the node's disk");
    cluster.run(1, "kube-config load resolve.tar");
    // Every name in this domain has the address 192.0.2.2, which only the short name `tv` may get.
    cluster.run(1, "echo search lab.example >> /etc/resolv.conf");
    cluster.run(
        1,
        "kubectl run musl --image=bramble/resolve:1 --restart=Never -- web web.default db-0.db out example.org tv nas.home any.lab.test nope.default.svc.cluster.local",
    );
    assert_eq!(wait_for_container_exit(cluster, "musl"), "Error 1");
    let (web, db) =
        (cluster.cluster_ip("web"), cluster.run(1, &format!("{DIG} +short @10.0.0.10 db-0.db.default.svc")));
    let expected = format!(
        "web {web}\nweb.default {web}\ndb-0.db {}\nout 192.0.2.1\nexample.org 192.0.2.1\ntv 192.0.2.2\nnas.home 192.168.1.50\n\
         any.lab.test 192.168.1.3\nnope.default.svc.cluster.local Name does not resolve\n",
        db.trim()
    );
    assert_eq!(cluster.run(1, "kubectl logs musl"), expected);
}

/// A command that prints the first IPv4 address that glibc finds for a name.
fn resolve_command(name: &str) -> String {
    format!("getent ahostsv4 {name} | awk 'NR == 1 {{print $1}}'")
}

/// Programs on the node use the name servers in `/etc/resolv.conf`. Another program may write this file.
fn check_name_servers_in_resolv_conf(cluster: &TestCluster, upstream: &str) {
    let resolv_conf = format!("# Generated by NetworkManager\nnameserver {upstream}\n");
    cluster.write_file("resolv.conf", &resolv_conf);
    for _ in 0..2 {
        cluster.run(1, REPLACE_RESOLV_CONF);
        cluster.wait_for_success(1, HAS_NODE_RESOLVER);
    }
    for name in ["web.default.svc.cluster.local", "web.default.svc"] {
        assert_eq!(cluster.run(1, &format!("{CURL} http://{name}")), "web\n");
    }
    // Other names resolve while the agent is not running, because the file still has the server of the network.
    cluster.run(1, &format!("grep -x 'nameserver {upstream}' /etc/resolv.conf"));
    cluster.run_node_actions(1, "--kill-agent");
    assert_eq!(cluster.run(1, &resolve_command("example.org")), "192.0.2.1\n");
    // The server of the network answers until the new agent has opened the node's resolver.
    cluster.wait_for_stdout(1, &resolve_command("web.default.svc"), &cluster.cluster_ip("web"));
    cluster.wait_until_caught_up();
    // A pod cannot reach the loopback address of the node.
    let pod = pod_manifest("default-policy", "cat /etc/resolv.conf", "");
    apply_manifest(cluster, &pod.replace("spec:\n", "spec:\n  dnsPolicy: Default\n"));
    assert_eq!(wait_for_container_exit(cluster, "default-policy"), "Completed 0");
    assert_eq!(cluster.run(1, "kubectl logs default-policy"), format!("nameserver {upstream}\n"));
}

/// Runs systemd-resolved on the node, as on card images.
fn check_systemd_resolved(cluster: &TestCluster, upstream: &str) {
    let directory = tests::repository_root().join("out/clients/resolved");
    let script = format!(
        "set -e
         cp {directory}/resolvectl /usr/local/bin
         mkdir -p /run/dbus /run/systemd/resolve /etc/dbus-1/system.d
         cp {directory}/org.freedesktop.resolve1.conf /etc/dbus-1/system.d
         grep -q ^systemd-resolve: /etc/passwd || echo systemd-resolve:x:990:990::/:/usr/sbin/nologin >>/etc/passwd
         grep -q ^systemd-resolve: /etc/group || echo systemd-resolve:x:990: >>/etc/group
         chown systemd-resolve:systemd-resolve /run/systemd/resolve
         dbus-daemon --system --fork --nopidfile
         setsid {directory}/systemd-resolved >resolved.log 2>&1 &",
        directory = directory.display()
    );
    cluster.run(1, &script);
    cluster.wait_for_success(1, &format!("resolvectl dns eth0 {upstream}"));
    cluster.run(1, "ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf");
    cluster.wait_for_stdout(1, "resolvectl domain bramble.svc | cut -d: -f2-", "~cluster.local ~svc");
    cluster.wait_for_stdout(1, "resolvectl dns bramble.svc | cut -d: -f2-", "10.0.0.10");
    for name in ["web.default.svc.cluster.local", "web.default.svc"] {
        assert_eq!(cluster.run(1, &format!("{CURL} http://{name}")), "web\n");
    }
    assert!(cluster.run(1, "getent ahostsv4 example.org").contains("192.0.2.1"));
    // Pods with the policy `Default` get the servers in this file.
    assert!(!cluster.run(1, "cat /run/systemd/resolve/resolv.conf").contains("10.0.0.10"));
    // The node leaves its cluster, and its programs use the name servers of the network again.
    cluster.run(1, REPLACE_RESOLV_CONF);
    cluster.wait_for_success(1, HAS_NODE_RESOLVER);
    cluster.run(1, "kube-config disable-node --yes --force");
    assert_eq!(cluster.run(1, "cat /etc/resolv.conf"), cluster.run(1, "cat resolv.conf"));
    assert!(!cluster.run(1, "resolvectl domain").contains("~svc"));
}
