//! Pods get the certificate of the home CA, from a ConfigMap of their namespace and from the Secret of a site.

use k8s_openapi::api::core::v1::ConfigMap;
use tests::TestCluster;
use tests::pods::apply_manifest;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: later}
spec:
  volumes: [{name: home-ca, configMap: {name: bramble-home-ca.crt}}]
  containers:
  - {name: main, image: busybox, command: [sleep, inf], volumeMounts: [{name: home-ca, mountPath: /etc/home-ca}]}
";
const READ_MOUNT: &str = "kubectl -n later exec client -- cat /etc/home-ca/ca.crt";
const READ_SECRET: &str = r"kubectl get secret login -o 'jsonpath={.data.ca\.crt}' | base64 -d";

#[test]
fn pods_of_each_namespace_get_the_current_home_ca() {
    let cluster = &TestCluster::start("homeca-pods", "--nodes 1");
    cluster.run(1, "kubectl create namespace full && kubectl -n full create quota none --hard configmaps=0");
    cluster.run(1, "kubectl create ingress login --rule 'login.local/*=login:80,tls=login'");
    cluster.run(1, "kube-config certificates home-ca");
    let first_ca = cluster.run(1, "kube-config certificates home-ca --print");
    cluster.run(1, "kubectl create namespace later");
    cluster.wait_for_success(1, "kubectl -n later get serviceaccount default");
    apply_manifest(cluster, POD);
    let wait_for_ca = |command: &str, ca: &str| {
        cluster.wait_until_ok(&format!("`{command}` prints the CA"), |cluster| {
            let output = cluster.try_run(1, command);
            (output.stdout.trim() == ca.trim()).then_some(()).ok_or(output.stdout + &output.stderr)
        });
    };
    wait_for_ca(READ_MOUNT, &first_ca);
    wait_for_ca(READ_SECRET, &first_ca);
    let untouched = cluster.api::<ConfigMap>().in_namespace("kube-public").get("bramble-home-ca.crt");

    // Earlier releases have written the Secret without this entry.
    cluster.run(1, r#"kubectl patch secret login -p '{"data": {"ca.crt": null}}'"#);
    wait_for_ca(READ_SECRET, &first_ca);
    cluster.run(1, "kubectl -n later delete configmap bramble-home-ca.crt");
    cluster.wait_for_success(1, "kubectl -n later get configmap bramble-home-ca.crt");
    cluster.run(1, "kubectl -n full delete quota none");
    cluster.wait_for_success(1, "kubectl -n full get configmap bramble-home-ca.crt");
    assert_eq!(cluster.api::<ConfigMap>().in_namespace("kube-public").get("bramble-home-ca.crt"), untouched);

    check_cost_of_one_more_site(cluster);

    cluster.run(1, "kubectl -n kube-system delete secret bramble-home-ca");
    let second_ca = cluster.wait_until("the cluster has another home CA", |cluster| {
        Some(cluster.run(1, "kube-config certificates home-ca --print")).filter(|ca| *ca != first_ca)
    });
    wait_for_ca(READ_SECRET, &second_ca);
    wait_for_ca(READ_MOUNT, &second_ca);

    cluster.run(1, "kube-config certificates home-ca off");
    cluster.run(1, "kubectl create namespace last");
    cluster.wait_for_success(1, "kubectl -n last get configmap bramble-home-ca.crt");
}

/// A new site must not make the leader read the Secrets of the other sites.
fn check_cost_of_one_more_site(cluster: &TestCluster) {
    const SITES: usize = 40;
    let add_sites = |names: Vec<String>| {
        let sites = names.iter().map(|name| {
            format!("{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {name}}}, spec: {{rules: [{{host: {name}.lan}}], tls: [{{hosts: [{name}.lan], secretName: {name}}}]}}}}")
        });
        apply_manifest(cluster, &Vec::from_iter(sites).join("\n---\n"));
        // The list is published at the end of a pass.
        for name in [&names[0], &names[names.len() - 1]] {
            cluster.wait_for_success(1, &format!("kube-config certificates | grep -w {name}.lan"));
        }
        let count = r#"kubectl get --raw /metrics | awk '/^apiserver_request_total.*resource="secrets".*verb="GET"/ {n += $2} END {print n}'"#;
        cluster.run(1, count).trim().parse::<usize>().expect("the leader has read Secrets")
    };
    add_sites((0..SITES).map(|number| format!("site{number}")).collect());
    let before = add_sites(vec!["first".to_owned()]);
    let reads = add_sites(vec!["second".to_owned()]) - before;
    assert!(reads < SITES / 2, "{reads} reads");
}
