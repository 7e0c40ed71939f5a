//! Drills for the faults that only a part of the agent can see.

pub(super) mod card_wear;
pub(super) mod certificates;
pub(super) mod pages;
pub(super) mod silent_faults;

use problem_kinds::{OwnerInput, PhysicalTask, ProblemKind};

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::network::dns::{DNS_SERVER, start_upstream_server};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn sites_and_ports() { DrillCluster::start("drill-sites", "--nodes 1") } run_side_by_side {
        server_errors => [RequestsFail],
        server_stops_listening => [TargetPortClosed],
        unknown_ingress_class => [SiteRefused],
        occupied_node_port => [PortUnavailable],
        expired_certificate => [CertificateExpired],
        expiring_certificate => [CertificateExpiresSoon],
    }

    #[ignore = "slow: hack/test --release"]
    fn objects_and_files() { DrillCluster::start("drill-objects", "--nodes 1 --disk 1G") } run_side_by_side {
        missing_chart => [ResourceNotReady],
        forgotten_finalizer => [StaysTerminating],
        webhook_without_server => [WebhookFails],
        missing_role => [RequestsFail],
        invalid_files => [InvalidManifest],
        name_server_is_off => [OutsideNamesFail],
        disk_fills_up => [DiskFillsUp],
        volume_fills_up => [VolumeFillsUp],
    }

    #[ignore = "slow: hack/test --release"]
    fn agents_and_paths() { DrillCluster::start("drill-paths", "--nodes 2") } run_in_turn {
        firewall_between_pods => [PodsUnreachable],
        policy_blocks_site => [RequestsFail],
        crashing_agent => [ProcessRestarts],
    }
}

fn probe_command(drill: &mut DrillRun<'_>, command: &str) {
    let command = command.replace("kubectl", &format!("kubectl -n {}", drill.namespace));
    drill.probe(move |cluster| cluster.try_run(1, &command).code == 0);
}

fn server_errors(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    drill.run(
        r#"kubectl exec -i deployment/app -- sh -c 'cd /data; mkdir cgi-bin; cat > cgi-bin/index.cgi; chmod +x cgi-bin/*; mv index.html saved' <<'SCRIPT'
#!/bin/sh
printf 'Status: 500 Broken\r\n\r\n'
SCRIPT"#,
    );
    drill.wait_for_outage();
    // No visitor comes during this time.
    drill.assert_problems_stay();
    drill.can_correct("Ingress", "app", "kubectl exec deployment/app -- mv /data/saved /data/index.html");
    drill.repair();
}

/// The ingress of the pod's own node is always admitted.
fn policy_blocks_site(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site().on_node(2));
    drill.apply("{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}");
    drill.can_correct("Ingress", "app", "kubectl delete networkpolicy deny");
    drill.repair();
}

fn server_stops_listening(drill: &mut DrillRun<'_>) {
    drill.run(
        "kubectl run app --image busybox --port 80 --expose -- sh -c 'timeout 40 httpd -f -h /etc; exec sleep 9999'",
    );
    probe_command(
        drill,
        "curl -fs --noproxy '*' --max-time 4 http://app.server-stops-listening.svc.cluster.local./hosts",
    );
    drill.can_correct("Service", "app", "kubectl exec service/app -- httpd -h /etc");
    let problem = drill.wait_for_problem(ProblemKind::TargetPortClosed);
    assert!(!problem.next_step.contains("targetPort"), "the port was right: {problem:?}");
    drill.repair();
}

fn unknown_ingress_class(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    let set_class =
        |class| format!(r#"kubectl patch ingress app -p '{{"spec": {{"ingressClassName": "{class}"}}}}'"#);
    drill.run(&set_class("brambel"));
    drill.can_correct("Ingress", "app", &set_class("bramble"));
    drill.repair();
}

fn occupied_node_port(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    drill.run("mkdir empty; setsid timeout 900 python3 -m http.server -d empty 30080 >/dev/null 2>&1 &");
    drill.cluster.wait_for_success(1, "curl -fs --noproxy '*' http://127.0.0.1:30080/");
    let set_port = |port| {
        format!(
            r#"kubectl patch service app -p '{{"spec": {{"type": "NodePort", "ports": [{{"port": 80, "nodePort": {port}}}]}}}}'"#
        )
    };
    drill.run(&set_port(30080));
    drill.can_correct("Service", "app", &set_port(30081));
    drill.repair_risk();
}

/// Serves a certificate that ends at `end`, in the syntax of `date`, and lets the owner replace it.
fn replace_certificate(drill: &mut DrillRun<'_>, end: &str) {
    drill.deploy(Application::default());
    let (name, address) = (drill.namespace.clone(), drill.cluster.node_address(1));
    drill.run(&format!(
        r#"mkdir {name}; cd {name}; touch index
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\nserial=serial\npolicy=any\n[any]\ncommonName=supplied\n[site]\nsubjectAltName=DNS:{name}.test\n' > config
openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}.test -keyout key -out request
openssl ca -batch -config config -extensions site -selfsign -rand_serial -notext -md sha256 -outdir . -keyfile key -in request -out old \
    -startdate 20200101000000Z -enddate "$(date -u -d '{end}' +%Y%m%d%H%M%SZ)"
openssl x509 -req -in request -key key -days 90 -extfile config -extensions site -out new
kubectl create secret tls site --cert old --key key
kubectl create ingress app --class bramble --rule '{name}.test/*=app:80,tls=site'"#
    ));
    // The cluster has no cert-manager.
    drill.skips("describe certificates");
    drill.knows(OwnerInput::CertificateFile, &format!("{name}/new"));
    drill.knows(OwnerInput::KeyFile, &format!("{name}/key"));
    let options =
        format!("--noproxy '*' --max-time 4 --cacert {name}/new --resolve {name}.test:443:{address}");
    probe_command(drill, &format!("curl -fs {options} https://{name}.test/"));
    drill.repair();
}

fn expired_certificate(drill: &mut DrillRun<'_>) {
    replace_certificate(drill, "yesterday");
}

fn expiring_certificate(drill: &mut DrillRun<'_>) {
    replace_certificate(drill, "tomorrow");
}

fn missing_chart(drill: &mut DrillRun<'_>) {
    drill.apply(
        "{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: notes},
          spec: {chart: 'https://%{KUBERNETES_API}%/static/charts/notes-1.tgz'}}",
    );
    drill.can_correct("HelmChart", "notes", "kubectl delete helmchart notes --wait=false");
    drill.repair_risk();
}

fn forgotten_finalizer(drill: &mut DrillRun<'_>) {
    drill.apply("{apiVersion: v1, kind: Secret, metadata: {name: held, finalizers: [example.com/hold]}}");
    drill.run("kubectl delete namespace forgotten-finalizer --wait=false");
    probe_command(drill, "! kubectl get namespace forgotten-finalizer");
    drill.can_correct(
        "Secret",
        "held",
        r#"kubectl patch secret held -p '{"metadata": {"finalizers": null}}'"#,
    );
    drill.repair();
}

fn webhook_without_server(drill: &mut DrillRun<'_>) {
    drill.apply(
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: left},
          webhooks: [{name: left.example.com, admissionReviewVersions: [v1], sideEffects: None,
            clientConfig: {service: {namespace: webhook-without-server, name: gone}},
            rules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [resourcequotas]}]}]}",
    );
    probe_command(drill, "kubectl create quota probe --dry-run=server");
    drill.can_correct(
        "ValidatingWebhookConfiguration",
        "left",
        "kubectl delete validatingwebhookconfiguration left",
    );
    drill.repair();
}

fn missing_role(drill: &mut DrillRun<'_>) {
    probe_command(drill, "kubectl get pods --as system:serviceaccount:missing-role:default");
    let grant = "kubectl create rolebinding view --clusterrole view --serviceaccount missing-role:default";
    drill.can_correct("ServiceAccount", "default", grant);
    drill.repair();
}

fn invalid_files(drill: &mut DrillRun<'_>) {
    for (path, name, pod) in [
        ("/var/lib/bramble/manifests/applied.yaml", "applied", "applied"),
        ("/etc/bramble/static-pods/static.yaml", "static", "static-node1"),
    ] {
        drill.run(&format!(
            "cat > {path} <<'POD'
apiVersion: v1
kind: Pod
metadata: {{namespace: default, name: {name}}}
spec: {{terminationGracePeriodSeconds: two, containers: [{{name: main, image: busybox, command: [sleep, '9999']}}]}}
POD"
        ));
        drill
            .probe(move |cluster| cluster.try_run(1, &format!("kubectl -n default get pod {pod}")).code == 0);
        drill.can_correct_file(path, &format!("sed -i s/two/2/ {path}"));
        drill.repair();
    }
}

/// The lab has no upstream name server until a test starts one.
fn name_server_is_off(drill: &mut DrillRun<'_>) {
    drill.cluster.write_file("dns_server.py", DNS_SERVER);
    probe_command(drill, "getent hosts www.example.test.");
    drill.can_do(PhysicalTask::CheckServer, |cluster| drop(start_upstream_server(cluster)));
    drill.repair();
}

/// Pods are evicted when 12 % of the disk are free.
fn disk_fills_up(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    drill.run(
        "fallocate -l $(df -k --output=size,avail /var | awk 'END {print int($2 - $1 * 0.18)}')K /var/filler",
    );
    drill.can_do(PhysicalTask::FreeDiskSpace, |cluster| drop(cluster.run(1, "rm /var/filler")));
    drill.repair_risk();
}

fn volume_fills_up(drill: &mut DrillRun<'_>) {
    drill.run("mkdir /var/stick; mount -t tmpfs -o size=10m stick /var/stick");
    drill.apply(
        "{apiVersion: v1, kind: PersistentVolume, metadata: {name: stick}, spec: {capacity: {storage: 10Mi},
          accessModes: [ReadWriteOnce], storageClassName: local-path, claimRef: {namespace: volume-fills-up, name: data},
          local: {path: /var/stick}, nodeAffinity: {required: {nodeSelectorTerms: [
            {matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}",
    );
    drill.deploy(Application::default().with_volume());
    drill.run("fallocate -l 9600K /var/stick/filler");
    drill.can_do(PhysicalTask::FreeDiskSpace, |cluster| drop(cluster.run(1, "rm /var/stick/filler")));
    drill.repair_risk();
}

fn firewall_between_pods(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().on_node(2));
    drill.run_on(
        2,
        "nft 'add table ip wall; add chain ip wall entry { type filter hook prerouting priority -400; }
            add rule ip wall entry iifname eth0 ip daddr 10.1.0.0/16 drop'",
    );
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| drop(cluster.run(2, "nft flush table ip wall")));
    drill.repair();
}

fn crashing_agent(drill: &mut DrillRun<'_>) {
    let read_record = |cluster: &tests::TestCluster| cluster.run(2, "cat /var/lib/bramble/agent-run.json");
    for _ in 0..4 {
        let record = read_record(drill.cluster);
        drill.node_actions(2, "--kill-agent");
        drill
            .cluster
            .wait_until("the next agent runs", |cluster| (read_record(cluster) != record).then_some(()));
    }
    drill.repair_risk();
}
