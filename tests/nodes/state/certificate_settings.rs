//! How `kube-config certificates` and manifests change the settings. The directory is a closed port of the node.

use certificate_rules::{ACME_RECORD_SECRET, HOME_CA_SECRET, STATUS_PAGE_SECRET};
use serde_json::{Value, json};
use tests::TestCluster;

use super::settings::{patch_command, wait_for_value, wait_until_applied};

pub const ENABLE_COMMAND: &str = "kube-config certificates enable --agree-to-terms --domain Example.TEST. --directory https://127.0.0.1:1/dir";

/// Returns what the command prints with `--json`.
pub fn read_certificates(cluster: &TestCluster) -> Value {
    serde_json::from_str(&cluster.run(2, "kube-config certificates --json")).expect("JSON")
}

/// The Node authorizer has its own copy of the Secrets' names and of their label.
fn check_secrets_that_nodes_may_read(cluster: &TestCluster, token_secret: &str) {
    let private = [ACME_RECORD_SECRET, HOME_CA_SECRET, token_secret];
    let rules = String::from_iter(
        private.iter().chain(&["web"]).map(|name| format!(" --rule {name}.invalid/=web:80,tls={name}")),
    );
    cluster.run(1, &format!("kubectl -n kube-system create ingress keys{rules}"));
    let ask = |name: &str| {
        let node = "--as system:node:node2 --as-group system:nodes";
        format!("printf %s $(kubectl -n kube-system auth can-i get secret/{name} {node} | cut -d' ' -f1)")
    };
    for name in ["web", STATUS_PAGE_SECRET] {
        cluster.wait_for_stdout(1, &ask(name), "yes");
    }
    assert_eq!(private.map(|name| cluster.run(1, &ask(name))), ["no"; 3]);
    cluster.run(1, "kubectl -n kube-system delete ingress keys");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn commands_and_manifests_keep_the_settings_that_they_do_not_name() {
    let cluster = &TestCluster::start("cert-settings", "--nodes 2 --no-workload");
    let read_token = || {
        cluster.run(
            1,
            "kubectl -n kube-system get secret bramble-dns-cloudflare -o jsonpath={.data.token} | base64 -d",
        )
    };
    let flags =
        "--dns cloudflare --dns-url http://127.0.0.1:1 --resolver 127.0.0.1:1 --wildcard --token-file -";
    cluster.run(2, &format!(r"printf '\357\273\277first\r\n' | {ENABLE_COMMAND} {flags}"));
    assert_eq!(read_token(), "first");
    let pem = cluster.run(2, "kube-config certificates home-ca --print");
    let settings = wait_until_applied(cluster)["spec"]["certificates"].take();
    assert_eq!(settings["acme"]["domains"], json!(["example.test"]));
    check_secrets_that_nodes_may_read(
        cluster,
        settings["acme"]["dns"]["secretName"].as_str().expect("a name"),
    );

    cluster.run(2, "kube-config certificates off && kube-config certificates home-ca off");
    cluster.run(2, "echo second | kube-config certificates enable --token-file -");
    cluster.run(2, "! kube-config certificates enable --token-file /etc/passwd");
    assert_eq!(read_token(), "second");
    assert_eq!(cluster.run(2, "kube-config certificates home-ca --print"), pem);
    for mistake in
        [json!({"agreeToTerms": false}), json!({"dns": null}), json!({"domains": ["*.example.test"]})]
    {
        let refusal = cluster.try_run(1, &patch_command(&json!({"certificates": {"acme": mistake}})));
        assert!(refusal.stderr.contains("spec.certificates.acme."), "{mistake}: {}", refusal.stderr);
    }
    let [without_section, without_domains] = [Value::Null, json!({"acme": {"domains": null}})]
        .map(|rest| patch_command(&json!({"certificates": rest})));
    for slip in [&without_section, &without_domains, "kubectl delete clustersettings cluster"] {
        cluster.run(1, slip);
        wait_for_value(cluster, "/spec/certificates", settings.clone());
    }

    let manifest = json!({"apiVersion": "bramble.io/v1", "kind": "ClusterSettings", "metadata": {"name": "cluster"},
        "spec": {"certificates": settings}});
    cluster.run(1, &format!("echo '{manifest}' | kubectl apply --server-side --field-manager flux -f -"));
    let output = cluster.run(2, "kube-config certificates enable --dns off --no-wildcard 2>&1");
    assert!(output.contains("\"flux\" has set"), "{output}");
    assert_eq!(read_certificates(cluster)["settings"]["acme"]["dns"], Value::Null);
}
