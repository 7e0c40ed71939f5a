//! Drills for connections that fail or are slow, although all pods and nodes are ready.

use machine_monitor::{PhysicalTask, ProblemKind};

use super::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn clients() { DrillCluster::start("drill-clients", "--nodes 1") } run_side_by_side {
        policy_blocks_server => [ConnectionsFail],
        server_is_scaled_down => [ConnectionsFail],
        policy_blocks_visitors => [ConnectionsFail],
        policy_blocks_datagrams => [ConnectionsFail],
        device_is_off => [ConnectionsFail],
        name_of_other_namespace => [LookupsFail],
        misspelt_namespace => [LookupsFail],
        server_is_not_at_localhost => [ConnectionsFail],
        server_hangs => [TargetPortClosed],
        server_rejects_requests => [LogsErrors],
        cron_job_hides_errors => [LogsErrors],
        dead_name_server => [LookupsFail],
        policy_forgets_dns => [LookupsFail],
    }

    #[ignore = "slow: hack/test --release"]
    fn links() { DrillCluster::start("drill-links", "--nodes 2") } run_in_turn {
        forward_firewall => [PodsUnreachable],
        wrong_mtu => [PodsUnreachable],
        firewall_blocks_sites => [ConnectionsFail],
        nat_rule_takes_sites => [ConnectionsFail],
        agent_restores_routing => [],
        lossy_link => [PacketLoss],
        slow_link => [SlowLink],
    }
}

const DENY_POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny},
    spec: {podSelector: {matchLabels: {app: app}}}}";

/// Starts the Deployment `client`, which repeats a command. `$HOST` is `host`, and `fields` are added to the pod's spec.
fn start_client(drill: &DrillRun<'_>, command: &str, host: &str, fields: &str) {
    drill.apply(&format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: client}}, spec: {{selector: {{matchLabels: {{app: client}}}},
          template: {{metadata: {{labels: {{app: client}}}}, spec: {{terminationGracePeriodSeconds: 1, containers: [{{name: main,
            image: busybox, imagePullPolicy: IfNotPresent, env: [{{name: HOST, value: {host}}}],
            command: [sh, -c, 'while sleep 2; do {command}; done']}}], {fields}}}}}}}}}"
    ));
    drill.run("kubectl rollout status deployment/client --timeout 180s");
}

#[track_caller]
fn expect_text(drill: &mut DrillRun<'_>, kind: ProblemKind, text: &str) {
    let problem = drill.wait_for_problem(kind);
    assert!(problem.explanation.contains(text) || problem.next_step.contains(text), "{problem:?}");
}

/// The server has no probe on the node, so that only the client's attempts fail.
fn start_server(drill: &DrillRun<'_>) {
    drill.run(
        "kubectl create deployment app --image busybox --port 80 -- httpd -f -h /etc
        kubectl expose deployment app --type NodePort; kubectl rollout status deployment/app --timeout 180s",
    );
}

fn unused_lan_address(drill: &DrillRun<'_>) -> String {
    format!("{}250", drill.cluster.node_address(1).trim_end_matches(char::is_numeric))
}

fn probe_from_lan(drill: &mut DrillRun<'_>, curl_arguments: String) {
    let command = format!("curl -fs --noproxy '*' --max-time 3 {curl_arguments}");
    drill.probe(move |cluster| cluster.try_run("lan", &command).code == 0);
}

/// The client still reaches the API.
fn policy_blocks_server(drill: &mut DrillRun<'_>) {
    start_server(drill);
    start_client(drill, "wget -qO- $HOST/hosts; wget -qO- kubernetes.default:443", "app", "");
    drill.apply(DENY_POLICY);
    expect_text(drill, ProblemKind::ConnectionsFail, "port 80 of the Service policy-blocks-server/app");
    drill.can_correct("Service", "app", "kubectl delete networkpolicy deny");
    let problems = drill.repair_risk();
    assert_eq!(problems.len(), 1, "{problems:?}");
}

fn server_is_scaled_down(drill: &mut DrillRun<'_>) {
    drill.run("kubectl create deployment app --image busybox --port 80 --replicas 0 -- httpd -f -h /etc; kubectl expose deployment app");
    start_client(drill, "wget -qO- $HOST/hosts", "app", "");
    expect_text(drill, ProblemKind::ConnectionsFail, "no ready endpoint");
    drill.can_correct("Service", "app", "kubectl scale deployment app --replicas 1");
    drill.repair_risk();
}

fn policy_blocks_visitors(drill: &mut DrillRun<'_>) {
    start_server(drill);
    let port = drill.run("kubectl get service app -o jsonpath='{.spec.ports[0].nodePort}'");
    probe_from_lan(drill, format!("{}:{}/hosts", drill.cluster.node_address(1), port.trim()));
    drill.apply(DENY_POLICY);
    drill.can_correct("Service", "app", "kubectl delete networkpolicy deny");
    drill.repair();
}

/// Nothing shows that datagrams arrive again, so the problem ends without a message.
fn policy_blocks_datagrams(drill: &mut DrillRun<'_>) {
    start_server(drill);
    drill.run("kubectl expose deployment app --name log --protocol UDP --port 514");
    drill.apply(DENY_POLICY);
    start_client(drill, "timeout 1 nslookup a. $HOST:514", "log", "");
    expect_text(drill, ProblemKind::ConnectionsFail, "UDP datagrams");
}

fn device_is_off(drill: &mut DrillRun<'_>) {
    let slice = |address: &str| {
        format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{{name: \"\", port: 6443}}],
              metadata: {{name: nas, labels: {{kubernetes.io/service-name: nas}}}}, endpoints: [{{addresses: [{address}]}}]}}"
        )
    };
    drill.apply("{apiVersion: v1, kind: Service, metadata: {name: nas}, spec: {ports: [{port: 80}]}}");
    drill.apply(&slice(&unused_lan_address(drill)));
    start_client(drill, "wget -qO- $HOST", "nas", "");
    expect_text(drill, ProblemKind::ConnectionsFail, "the server at the endpoint's address");
    let repair = format!("echo '---\n{}' | kubectl apply -f -", slice(&drill.cluster.node_address(1)));
    drill.can_correct("Service", "nas", &repair);
    drill.repair_risk();
}

/// The namespace `default` would not do, because pods inherit it from the search path of their node.
fn name_of_other_namespace(drill: &mut DrillRun<'_>) {
    drill.run("kubectl create namespace data; kubectl -n data run db --image busybox --port 80 --expose -- httpd -f -h /etc");
    start_client(drill, "wget -qO- $HOST/hosts", "db", "");
    expect_text(drill, ProblemKind::LookupsFail, "such as db.data");
    drill.can_correct("Deployment", "client", "kubectl set env deployment/client HOST=db.data");
    drill.repair_risk();
}

fn correct_host(drill: &mut DrillRun<'_>, host: &str, kind: ProblemKind, text: &str) {
    start_server(drill);
    start_client(drill, "wget -qO- $HOST/hosts", host, "");
    expect_text(drill, kind, text);
    drill.can_correct("Deployment", "client", "kubectl set env deployment/client HOST=app");
    drill.repair_risk();
}

fn misspelt_namespace(drill: &mut DrillRun<'_>) {
    correct_host(drill, "app.typo", ProblemKind::LookupsFail, "Compare the name with the Services");
}

fn server_is_not_at_localhost(drill: &mut DrillRun<'_>) {
    correct_host(drill, "localhost", ProblemKind::ConnectionsFail, "to localhost");
}

fn server_hangs(drill: &mut DrillRun<'_>) {
    start_server(drill);
    drill.run(
        "kubectl exec deployment/app -- sh -c 'httpd -f -p 81 >/dev/null 2>&1 &
        until nc 127.0.0.1 81 </dev/null; do sleep 1; done; kill -STOP $!; timeout 1 wget 127.0.0.1:81; true'",
    );
    expect_text(drill, ProblemKind::TargetPortClosed, "port 81");
    drill.can_correct("Deployment", "app", "kubectl rollout restart deployment/app");
    drill.repair_risk();
}

fn server_rejects_requests(drill: &mut DrillRun<'_>) {
    start_server(drill);
    start_client(drill, "wget -qO- $HOST/token", "app", "");
    let problem = drill.wait_for_problem(ProblemKind::LogsErrors);
    assert!(!format!("{problem:?}").contains("Not Found"), "{problem:?}");
    let command = problem.remedy.steps[0].command().expect("a command");
    assert!(drill.run(&command.to_string()).contains("Not Found"));
    drill.run("kubectl exec deployment/app -- touch /etc/token");
    drill.assert_problems_expire();
}

fn cron_job_hides_errors(drill: &mut DrillRun<'_>) {
    drill.run(
        "kubectl create cronjob dump --image busybox --schedule @yearly -- sh -c 'cat /data; true'
        for run in 1 2; do kubectl create job dump-$run --from cronjob/dump; done",
    );
    assert_eq!(drill.wait_for_problem(ProblemKind::LogsErrors).key.kind, "CronJob");
}

fn dead_name_server(drill: &mut DrillRun<'_>) {
    let server = unused_lan_address(drill);
    let fields = format!("dnsPolicy: None, dnsConfig: {{nameservers: [{server}]}}");
    start_client(drill, "wget -qO- $HOST:443", "kubernetes.default", &fields);
    expect_text(drill, ProblemKind::LookupsFail, &server);
    let patch = r#"{"spec": {"template": {"spec": {"dnsPolicy": "ClusterFirst", "dnsConfig": null}}}}"#;
    drill.can_correct("Deployment", "client", &format!("kubectl patch deployment client -p '{patch}'"));
    drill.repair_risk();
}

fn policy_forgets_dns(drill: &mut DrillRun<'_>) {
    start_client(drill, "nslookup $HOST", "kubernetes.default.svc.cluster.local", "");
    drill.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
          spec: {podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: 80}]}]}}",
    );
    expect_text(drill, ProblemKind::LookupsFail, "allow port 53");
    let patch = r#"{"spec": {"egress": [{"ports": [{"port": 53, "protocol": "UDP"}]}]}}"#;
    drill.can_correct("Deployment", "client", &format!("kubectl patch networkpolicy web -p '{patch}'"));
    drill.repair_risk();
}

fn start_firewall(drill: &mut DrillRun<'_>, hook: &str, rule: &str) {
    let chain_type = if hook == "prerouting" { "nat" } else { "filter" };
    let chain = format!("add chain ip wall entry {{ type {chain_type} hook {hook} priority 0; }}");
    drill.run_on(2, &format!("nft 'add table ip wall; {chain}; add rule ip wall entry {rule}'"));
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| {
        drop(cluster.run(2, "nft 'add table ip wall; delete table ip wall'"))
    });
}

fn forward_firewall(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().on_node(2));
    start_firewall(drill, "forward", "drop");
    expect_text(drill, ProblemKind::PodsUnreachable, "A firewall is active on node2.");
    drill.repair();
}

fn wrong_mtu(drill: &mut DrillRun<'_>) {
    drill.run_on(2, "ip link set eth0 mtu 1300");
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| drop(cluster.run(2, "ip link set eth0 mtu 1500")));
    expect_text(drill, ProblemKind::PodsUnreachable, "Large packets");
    drill.repair_risk();
}

fn firewall_blocks_sites(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    probe_from_lan(drill, format!("-H 'Host: {}.test' {}", drill.namespace, drill.cluster.node_address(2)));
    start_firewall(drill, "input", "iifname eth0 tcp dport 80 drop");
    drill.repair_risk();
}

fn nat_rule_takes_sites(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    let address = drill.cluster.node_address(2);
    probe_from_lan(drill, format!("-H 'Host: {}.test' {address}", drill.namespace));
    start_firewall(drill, "prerouting", &format!("ip daddr {address} tcp dport 80 dnat to {address}:9"));
    let problems = drill.repair_risk();
    assert!(problems.iter().any(|problem| problem.next_step.contains("NAT rule")), "{problems:?}");
}

fn agent_restores_routing(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().on_node(2));
    drill.run_on(
        2,
        "echo 0 > /proc/sys/net/ipv4/ip_forward; nft flush ruleset; ip route flush proto 98
        ip route flush dev bramble0; ip link set bramble.svc down",
    );
    let url = format!("app.{}.svc.cluster.local.", drill.namespace);
    for node in [1, 2] {
        drill.cluster.wait_for_success(node, &format!("curl -fs --noproxy '*' --max-time 3 {url}"));
    }
}

fn lossy_link(drill: &mut DrillRun<'_>) {
    drill.run_on(
        2,
        "nft 'add table ip loss; add chain ip loss entry { type filter hook prerouting priority -400; }
            add rule ip loss entry iifname eth0 numgen random mod 100 < 30 drop'",
    );
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| drop(cluster.run(2, "nft flush table ip loss")));
    drill.wait_for_problem(ProblemKind::PacketLoss);
    drill.repair_risk();
}

fn slow_link(drill: &mut DrillRun<'_>) {
    drill.run_on(2, "tc qdisc add dev eth0 root tbf rate 500kbit burst 16kb latency 400ms");
    drill
        .can_do(PhysicalTask::CheckNetwork, |cluster| drop(cluster.try_run(2, "tc qdisc del dev eth0 root")));
    expect_text(drill, ProblemKind::SlowLink, "from node2 to node1");
    drill.repair_risk();
}
