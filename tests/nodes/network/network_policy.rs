//! NetworkPolicies apply within a node, between nodes, and through services, with IPv4 and IPv6.

use api_client::pod::is_pod_ready;
use tests::TestCluster;
use tests::pods::{apply_manifest, wait_for_container_exit};
use tests::web::{CURL, WebWorkload};

use crate::network::client_addresses::lan_address;
use crate::network::dual_stack::{
    IPV6_SETTINGS, add_lan_addresses, dual_stack_cluster_ips, pod_addresses, url, wait_for_load_balancer,
};
use crate::network::ingress_policies::check_ingress_as_peer;

const SERVICES: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: server}, ports: [{port: 80, nodePort: 30080}]}
---
# With session affinity, the pod's own node also uses the forwarder instead of DNAT.
apiVersion: v1
kind: Service
metadata: {name: forwarded}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  sessionAffinity: ClientIP
  selector: {app: server}
  ports: [{port: 80, nodePort: 30081}]
"#;

const INGRESS_POLICY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: server}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress: [{from: [{podSelector: {matchLabels: {role: friend}}}], ports: [{port: http}]}]
";

const LAN_POLICY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: lan}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress: [{from: [{ipBlock: {cidr: LAN_CLIENT/32}}, {ipBlock: {cidr: 'fd77::1/128'}}]}]
";

const EGRESS_POLICY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: no-egress}
spec: {podSelector: {matchLabels: {role: closed}}, policyTypes: [Egress]}
";

const HOST_SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: host}
spec: {ipFamilies: [IPv6], ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: host, labels: {kubernetes.io/service-name: host}}
addressType: IPv6
ports: [{name: '', port: 8080}]
endpoints: [{addresses: ['ADDRESS']}]
";

const RESTRICTED_SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: restricted, annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: 'RANGES'}}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: server}, ports: [{port: 8099, targetPort: 80, nodePort: 30079}]}
";

/// Its first command connects to the API server, which is on another node.
const CLIENT_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: ROLE, labels: {role: ROLE}}
spec:
  nodeName: node2
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: bramble/web, command: [curl, -skS, --max-time, "150", "https://SERVER:6443/"]}]
"#;

struct PolicyTest<'a> {
    cluster: &'a TestCluster,
    /// The addresses of the pod `server` and of its Service, for each IP version.
    server_addresses: Vec<String>,
    /// The addresses of the nodes at which clients outside the cluster reach the Service.
    node_addresses: Vec<String>,
}

impl<'a> PolicyTest<'a> {
    /// Starts the pod `server` with its Services, and clients on both nodes.
    fn start(cluster: &'a TestCluster) -> Self {
        let pods = [
            WebWorkload::pod("server", 2),
            WebWorkload::pod("friend", 1).with_label("role", "friend"),
            WebWorkload::pod("neighbor", 2),
        ];
        apply_manifest(cluster, &(pods.map(|pod| pod.manifest()).concat() + SERVICES));
        for client in ["friend", "neighbor"] {
            cluster.wait_for_ready_pod(client);
        }
        let mut server_addresses = pod_addresses(cluster, "server");
        server_addresses.extend(dual_stack_cluster_ips(cluster, "server"));
        for service in ["server", "forwarded"] {
            cluster.wait_for_service(service, 1);
        }
        assert_eq!(server_addresses.len(), 4, "{server_addresses:?}");
        let mut node_addresses: Vec<String> = [1, 2].map(|node| cluster.node_address(node)).into();
        node_addresses.extend(add_lan_addresses(cluster, [1, 2]));
        Self { cluster, server_addresses, node_addresses }
    }

    /// Connects once to each URL, and returns whether each request has succeeded.
    fn connect(&self, client: &str, urls: &[String]) -> Vec<bool> {
        let curl = format!(
            "for url in {}; do {CURL} -ko /dev/null $url && echo yes || echo no; done",
            urls.join(" ")
        );
        let (machine, script) = match client {
            "lan" | "1" | "2" => (client, curl),
            pod => ("1", format!("kubectl exec {pod} -- sh -c '{curl}'")),
        };
        self.cluster.run(machine, &script).lines().map(|line| line == "yes").collect()
    }

    #[track_caller]
    fn expect(&self, client: &str, urls: &[String], is_allowed: bool) {
        assert_eq!(self.connect(client, urls), vec![is_allowed; urls.len()], "from {client} to {urls:?}");
    }

    fn server_urls(&self) -> Vec<String> {
        self.server_addresses.iter().map(|address| url(address)).collect()
    }

    #[track_caller]
    fn expect_server(&self, client: &str, is_allowed: bool) {
        self.expect(client, &self.server_urls(), is_allowed);
    }

    #[track_caller]
    fn expect_from_pods(&self, is_friend_allowed: bool, is_neighbor_allowed: bool) {
        self.expect_server("friend", is_friend_allowed);
        self.expect_server("neighbor", is_neighbor_allowed);
    }

    #[track_caller]
    fn expect_from_lan(&self, is_allowed: bool) {
        let node_port_urls = |address: &String| [30080, 30081].map(|port| format!("{}:{port}", url(address)));
        let urls: Vec<String> = self.node_addresses.iter().flat_map(node_port_urls).collect();
        self.expect("lan", &urls, is_allowed);
    }

    #[track_caller]
    fn expect_dns(&self, pod: &str, is_allowed: bool) {
        // nslookup ignores the ICMP error for a refused query, and waits for its timeout.
        let seconds = if is_allowed { 150 } else { 2 };
        let resolve =
            format!("kubectl exec {pod} -- nslookup -timeout={seconds} server.default.svc.cluster.local");
        let output = self.cluster.try_run(1, &resolve);
        assert_eq!(output.code == 0, is_allowed, "DNS query of {pod}: {output:?}");
    }

    /// Runs a command that changes objects, and waits until the nodes have applied the change.
    fn change(&self, command: &str) {
        self.cluster.run(1, command);
        self.cluster.wait_until_caught_up();
    }

    fn apply(&self, manifest: &str) {
        self.cluster.write_file("policy.yaml", manifest);
        let output = self.cluster.try_run(1, "kubectl apply -f policy.yaml");
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{}", output.stdout);
        self.cluster.wait_until_caught_up();
    }
}

#[test]
fn network_policies_are_enforced() {
    let cluster = &TestCluster::start_with_settings("netpol", "--nodes 2", IPV6_SETTINGS);
    let test = PolicyTest::start(cluster);
    test.expect_from_pods(true, true);
    test.expect_from_lan(true);
    check_examples_of_the_kubernetes_manual(&test);

    test.apply(INGRESS_POLICY);
    test.expect_from_pods(true, false);
    test.expect_from_lan(false);
    // The node of a pod can always reach it, as its probes do.
    test.expect("2", &test.server_urls()[..2], true);
    let lan_client = &lan_address(cluster, 1);
    test.apply(&LAN_POLICY.replace("LAN_CLIENT", lan_client));
    test.expect_from_lan(true);
    test.expect_from_pods(true, false);

    // The labels of a running pod change.
    test.change("kubectl label pod neighbor role=friend && kubectl label pod friend role-");
    test.expect_from_pods(false, true);

    check_saved_ruleset(&test);
    check_rules_during_agent_restart(&test);
    test.apply(EGRESS_POLICY);
    for (role, result) in [("open", "Completed 0"), ("closed", "Error 7")] {
        test.apply(&CLIENT_POD.replace("ROLE", role).replace("SERVER", &cluster.node_address(1)));
        assert_eq!(wait_for_container_exit(cluster, role), result);
    }

    check_egress_to_ipv6_host(&test);

    test.change("kubectl delete networkpolicy --all");
    test.expect_from_pods(true, true);
    let has_policy_table = |node| cluster.run(node, "nft list tables").contains("bramble-policy");
    assert!(!has_policy_table(1) && !has_policy_table(2));
    cluster.run(2, "nft -f saved.nft");
    cluster.wait_until("the loaded rules are removed", |_| (!has_policy_table(2)).then_some(()));
    assert!(!cluster.run(2, "kube-config info").contains("network policies:"));
    check_source_ranges(&test, lan_client);
    check_ingress_as_peer(cluster, &test.node_addresses[2..]);
    check_firewall_of_node(&test);
}

/// A saved firewall loads, and its outdated copy of the policies does not stay.
fn check_saved_ruleset(test: &PolicyTest<'_>) {
    let cluster = test.cluster;
    cluster.run(2, "{ echo flush ruleset; nft list ruleset; } > saved.nft");
    test.change("kubectl label pod neighbor role-");
    test.expect_from_pods(false, false);
    cluster.run(2, "nft -f saved.nft");
    // The API has not changed, so no revision shows when the agent has replaced the tables.
    cluster.wait_until("the loaded rules are replaced", |_| {
        (!test.connect("neighbor", &test.server_urls()).contains(&true)).then_some(())
    });
    test.expect_from_pods(false, false);
    test.change("kubectl label pod neighbor role=friend");
    test.expect_from_pods(false, true);
}

/// The forwarder connects from the node's address to an endpoint that is not a pod: here, the status page of node 2.
fn check_egress_to_ipv6_host(test: &PolicyTest<'_>) {
    test.apply(&HOST_SERVICE.replace("ADDRESS", &test.node_addresses[3]));
    let urls = [format!("{}/healthz", url(&test.cluster.cluster_ip("host")))];
    test.expect("friend", &urls, true);
    test.change("kubectl label pod friend role=closed");
    test.expect("friend", &urls, false);
}

fn check_source_ranges(test: &PolicyTest<'_>, lan_client: &str) {
    let urls: Vec<String> =
        test.node_addresses.iter().map(|address| format!("{}:8099", url(address))).collect();
    let (ipv4_urls, ipv6_urls) = urls.split_at(2);
    test.apply(&RESTRICTED_SERVICE.replace("RANGES", &format!(" {lan_client}/32 , fd77::1/128")));
    test.cluster.wait_for_service("restricted", 1);
    wait_for_load_balancer(test.cluster, "restricted", &test.node_addresses);
    test.expect("lan", &urls, true);
    test.apply(&RESTRICTED_SERVICE.replace("RANGES", &format!("{lan_client}/32")));
    test.expect("lan", ipv6_urls, false);
    test.expect("lan", ipv4_urls, true);
    let node_port_urls: Vec<String> = urls.iter().map(|url| url.replace(":8099", ":30079")).collect();
    test.expect("lan", &node_port_urls[..2], true);
    test.expect("lan", &node_port_urls[2..], false);
}

/// The agent adds a rule for pods to a firewall like ufw. `check` names the rule that other firewalls need.
fn check_firewall_of_node(test: &PolicyTest<'_>) {
    let cluster = test.cluster;
    let status_page = [format!("{}:8080/healthz", url(&cluster.node_address(2)))];
    let script = format!(
        "iptables -A INPUT -i lo -j ACCEPT && iptables -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT \
         && iptables -A INPUT -s {} -j ACCEPT && iptables -P INPUT DROP && iptables -P FORWARD DROP",
        cluster.cluster_setting("SUBNET")
    );
    cluster.run(2, &script);
    // TCP repeats the first packet until the agent has added its rule.
    test.expect("neighbor", &status_page, true);
    // Neither this firewall nor the policies stop the probes, of either IP version.
    cluster.wait_for_success(2, "kube-config check | grep '^ok .*pod paths'");
    let check = || cluster.try_run(2, "kube-config check | grep 'pod network'").stdout;
    assert!(check().starts_with("ok "), "{}", check());
    let chain =
        "chain input { type filter hook input priority filter; ip saddr 10.1.0.0/16 iif != lo reject; }";
    cluster.run(2, &format!("nft 'add table inet firewall {{ {chain}; }}'"));
    let result = check();
    assert!(result.starts_with("problem ") && result.contains(r#"iifname "bramble0" accept"#), "{result}");
}

/// The rules stay while the agent is away, and return if another program removes them.
fn check_rules_during_agent_restart(test: &PolicyTest<'_>) {
    let cluster = test.cluster;
    cluster.run_node_actions(2, "--kill-agent");
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| cluster.wait_until_caught_up());
        while !restart.is_finished() {
            test.expect("friend", &test.server_urls()[..1], false);
        }
    });
    // A node can enforce policies before its kubelet has listed its pods.
    cluster.wait_for_success(1, "kubectl exec neighbor -- true");
    let list_tables = "nft list tables | sort";
    let tables = cluster.run(2, list_tables);
    assert!(tables.contains("bramble-policy"), "{tables}");
    cluster.run(2, "nft flush ruleset");
    cluster.wait_for_stdout(2, list_tables, &tables);
    test.expect_from_pods(false, true);
}

/// A client, a server, and whether they can connect.
type Expectation = (&'static str, &'static str, bool);

/// Policies like those in the manual of Kubernetes, each with the expected results. Each policy replaces the previous
/// one.
const EXAMPLES: &[(&str, &[Expectation])] = &[
    // Deny all ingress.
    (
        "{podSelector: {}, policyTypes: [Ingress]}",
        &[("friend", "server", false), ("-n other stranger", "server", false), ("friend", "dns", true)],
    ),
    // Allow all ingress.
    (
        "{podSelector: {}, policyTypes: [Ingress], ingress: [{}]}",
        &[("friend", "server", true), ("-n other stranger", "server", true), ("lan", "server", true)],
    ),
    // Allow a namespace by its name.
    (
        "{podSelector: {matchLabels: {app: server}}, ingress: [{from: [{namespaceSelector: \
          {matchLabels: {kubernetes.io/metadata.name: other}}}]}]}",
        &[("friend", "server", false), ("-n other stranger", "server", true), ("lan", "server", false)],
    ),
    // Allow addresses with exceptions.
    (
        "{podSelector: {matchLabels: {app: server}}, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.1.0.0/16]}}, \
          {ipBlock: {cidr: '::/0', except: ['fd01::/56']}}]}]}",
        &[("lan", "server", true), ("friend", "server", false), ("neighbor", "server", false)],
    ),
    // Select pods and namespaces by expressions, with all operators.
    (
        "{podSelector: {matchExpressions: [{key: app, operator: In, values: [database, server]}]}, ingress: [{from: [\
          {podSelector: {matchExpressions: [{key: role, operator: Exists}]}}, \
          {namespaceSelector: {matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [default]}]}, \
          podSelector: {matchExpressions: [{key: role, operator: DoesNotExist}]}}]}]}",
        &[("friend", "server", true), ("-n other stranger", "server", true), ("neighbor", "server", false)],
    ),
    // Deny all egress.
    (
        "{podSelector: {}, policyTypes: [Egress]}",
        &[
            ("friend", "server", false),
            ("friend", "dns", false),
            ("friend", "api", false),
            ("lan", "server", true),
        ],
    ),
    // Allow all egress.
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{}]}",
        &[("friend", "server", true), ("friend", "dns", true), ("friend", "api", true)],
    ),
    // Allow DNS, by the labels of CoreDNS.
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{to: [{namespaceSelector: {matchLabels: \
          {kubernetes.io/metadata.name: kube-system}}, podSelector: {matchLabels: {k8s-app: kube-dns}}}], \
          ports: [{port: 53, protocol: UDP}, {port: 53}]}]}",
        &[("friend", "server", false), ("friend", "dns", true), ("friend", "api", false)],
    ),
    // Allow the pods of a Service, with a range of ports.
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{to: [{podSelector: {matchLabels: {app: server}}}], \
          ports: [{port: 79, endPort: 81}]}]}",
        &[("friend", "server", true), ("neighbor", "server", true), ("friend", "dns", false)],
    ),
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: 81, endPort: 6000}]}]}",
        &[("friend", "server", false), ("friend", "api", false)],
    ),
    // Allow a named port, and the API server by its port.
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{to: [{podSelector: {}}], ports: [{port: http}]}, \
          {ports: [{port: 6443}]}]}",
        &[("friend", "server", true), ("friend", "api", true), ("friend", "dns", false)],
    ),
    // Allow egress to the addresses of pods. For a Service, the address of its endpoint counts.
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 10.1.0.0/16}}, \
          {ipBlock: {cidr: 'fd01::/56'}}]}]}",
        &[("friend", "api", false), ("friend", "server", true)],
    ),
    // Allow egress to all other addresses.
    (
        "{podSelector: {}, policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.1.0.0/16]}}, \
          {ipBlock: {cidr: '::/0', except: ['fd01::/56']}}]}]}",
        &[("friend", "api", true), ("friend", "server", false)],
    ),
];

/// Needs a cluster without policies, and leaves none.
fn check_examples_of_the_kubernetes_manual(test: &PolicyTest<'_>) {
    let cluster = test.cluster;
    cluster.run(1, "kubectl create namespace other && kubectl run stranger -n other --image bramble/web");
    cluster.api().in_namespace("other").wait_for("stranger", "is ready", is_pod_ready);
    for (spec, expectations) in EXAMPLES {
        println!("policy: {spec}");
        test.apply(&format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: example}}\nspec: {spec}\n"
        ));
        for (client, target, is_allowed) in *expectations {
            match *target {
                "server" if *client == "lan" => test.expect_from_lan(*is_allowed),
                "server" => test.expect_server(client, *is_allowed),
                "dns" => test.expect_dns(client, *is_allowed),
                _ => test.expect(
                    client,
                    &[format!("https://{}", cluster.cluster_ip("kubernetes"))],
                    *is_allowed,
                ),
            }
        }
    }
    test.change("kubectl delete networkpolicy example");
}
