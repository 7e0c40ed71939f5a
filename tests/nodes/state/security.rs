//! Encryption of Secrets on disk, replacement of the CA, and revocation of a stolen node.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret};
use tests::TestCluster;

/// `correct-horse-battery` as it appears in a Secret's JSON.
const ENCODED_PASSWORD: &str = "Y29ycmVjdC1ob3JzZS1iYXR0ZXJ5";
const AUTHENTICATION_CONFIG_MAP: &str = "extension-apiserver-authentication";
const FRONT_PROXY_CA_KEY: &str = "requestheader-client-ca-file";

/// Whether the cluster's state on a node's disk contains this text.
fn state_contains(cluster: &TestCluster, node: usize, text: &str) -> bool {
    cluster.try_run(node, &format!("grep -rqaF {text} /var/lib/bramble/raft")).code == 0
}

/// Waits until all Secrets are encrypted with the newest key, and no CA is being replaced.
fn wait_for_settled_keys(cluster: &TestCluster, node: usize) {
    cluster.wait_for_agent(node, "has finished all changes of keys", |info| {
        info.keys == ["Secrets are encrypted"]
    });
}

#[track_caller]
fn assert_secret_is_readable(cluster: &TestCluster, node: usize) {
    let data = cluster.api::<Secret>().through_node(node).get("db").data.unwrap_or_default();
    assert_eq!(data["password"].0, b"correct-horse-battery");
}

fn config_map_value<'a>(config_map: &'a ConfigMap, key: &str) -> &'a str {
    config_map.data.as_ref().and_then(|data| data.get(key)).map_or("", |value| value.trim())
}

/// Returns a command that prints the HTTP status of a request, or 000 if TLS fails. It does not verify the
/// server, so only the server can refuse.
fn request_with(credentials: &str) -> String {
    format!(
        "curl -sk -m 120 {credentials} -o /dev/null -w '%{{http_code}}' https://127.0.0.1:6443/api/v1/namespaces"
    )
}

/// Saves an administrator certificate of the current CA on a node. Returns a request that uses it.
fn create_administrator_request(cluster: &TestCluster, node: usize, name: &str) -> String {
    cluster.run(
        node,
        &format!(
            "set -e; cd /root; kube-config kubeconfig --print > {name}.yaml; \
         sed -n 's/.*client-certificate-data: //p' {name}.yaml | base64 -d > {name}.crt; \
         sed -n 's/.*client-key-data: //p' {name}.yaml | base64 -d > {name}.key"
        ),
    );
    request_with(&format!("--cert /root/{name}.crt --key /root/{name}.key"))
}

/// Waits until the API refuses `old_request` while it accepts a certificate of the new CA.
fn wait_for_old_ca_refusal(cluster: &TestCluster, node: usize, old_request: &str) {
    let new_request = create_administrator_request(cluster, node, "new");
    cluster.wait_until_ok("only the certificate of the new CA is accepted", |cluster| {
        let statuses = cluster.try_run(node, &format!("{new_request}; {old_request}; {new_request}")).stdout;
        if ["200000200", "200401200"].contains(&statuses.as_str()) { Ok(()) } else { Err(statuses) }
    });
}

/// Requests a client certificate for the key and name of a node, valid for ten minutes.
fn create_signing_request(cluster: &TestCluster, node: usize, name: &str) {
    let subject = format!("/O=system:nodes/CN=system:node:node{node}");
    let key = cluster.run(node, "cat /var/lib/bramble/pki/node.key");
    let script = format!("openssl req -new -key <(echo '{key}') -subj {subject} | base64 -w0");
    let output = cluster.run_on_host(&script);
    assert!(!output.stdout.is_empty(), "{}", output.stderr);
    let request = serde_json::json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": name},
        "spec": {"request": output.stdout, "expirationSeconds": 600,
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet", "usages": ["digital signature", "client auth"]},
    });
    cluster.run(node, &format!("kubectl create -f - <<'E'\n{request}\nE"));
}

/// Approves a request. Returns why it has failed, unless it gets a certificate.
fn approve_signing_request(cluster: &TestCluster, node: usize, name: &str) -> Option<String> {
    cluster.run(node, &format!("kubectl certificate approve {name}"));
    let failure = |request: &CertificateSigningRequest| {
        let mut conditions = request.status.as_ref()?.conditions.iter().flatten();
        Some(conditions.find(|condition| condition.type_ == "Failed")?.message.clone().unwrap_or_default())
    };
    let request = cluster.api().through_node(node).wait_for(name, "is signed or has failed", |request| {
        failure(request).is_some()
            || request.status.as_ref().is_some_and(|status| status.certificate.is_some())
    });
    failure(&request)
}

/// Whether the certificate of a node is still valid after this many days.
fn is_certificate_valid_after(cluster: &TestCluster, node: usize, days: u64) -> bool {
    let certificate = cluster.run(node, "cat /var/lib/bramble/pki/node.crt");
    let script = format!("echo '{certificate}' | openssl x509 -noout -checkend {}", days * 24 * 3600);
    cluster.run_on_host(&script).code == 0
}

fn wait_for_one_year_certificate(cluster: &TestCluster, node: usize) {
    cluster.wait_until(&format!("the certificate of node {node} is valid for one year"), |cluster| {
        (is_certificate_valid_after(cluster, node, 364) && !is_certificate_valid_after(cluster, node, 366))
            .then_some(())
    });
}

#[test]
#[ignore = "slow: hack/test --release"]
fn stolen_node_loses_all_access() {
    let cluster = &TestCluster::start("security", "--nodes 3");
    cluster.wait_for_three_voters(1);
    let (admin, thief) = cluster.two_followers();
    cluster.copy_kubeconfig_to(admin);
    cluster.run(admin, "kubectl create secret generic db --from-literal=password=correct-horse-battery");
    cluster.run(admin, "kubectl create configmap visible --from-literal=text=plain-text-in-a-configmap");
    for node in 1..=3 {
        wait_for_settled_keys(cluster, node);
        // A write is acknowledged when two of the three nodes have it.
        cluster.wait_until(&format!("node {node} has the ConfigMap on its disk"), |cluster| {
            state_contains(cluster, node, "plain-text-in-a-configmap").then_some(())
        });
        assert!(!state_contains(cluster, node, ENCODED_PASSWORD), "node {node}");
        assert!(!state_contains(cluster, node, "'PRIVATE KEY'"), "node {node}");
    }
    assert_secret_is_readable(cluster, admin);

    // The thief keeps the node's certificate, and a kubeconfig that was on the card.
    let request = "curl -sk --cert /var/lib/bramble/pki/node.crt --key /var/lib/bramble/pki/node.key \
        -o /dev/null -w '%{http_code}' https://127.0.0.1:6443/api/v1/nodes";
    assert_eq!(cluster.run(thief, request), "200");
    let watch = request.replace("/nodes", "/nodes?watch=true").replace("-o /dev/null", "-N -o /root/events");
    cluster.run(
        thief,
        &format!("setsid sh -c '{}; touch /root/closed' >/dev/null 2>&1 & true", watch.replace('\'', "\"")),
    );
    cluster.wait_until("the watch has its first event", |cluster| {
        let events = std::fs::read_to_string(cluster.working_dir_on_host(thief).join("events")).ok()?;
        let event: serde_json::Value = serde_json::from_str(events.lines().next()?).ok()?;
        (event["type"] == "ADDED").then_some(())
    });
    let [old_request, ..] = [1, 2, 3].map(|node| create_administrator_request(cluster, node, "old"));
    assert_eq!(cluster.run(admin, &old_request), "200");
    cluster.run(
        admin,
        "kubectl create serviceaccount viewer && \
         kubectl create clusterrolebinding viewer --clusterrole=view --serviceaccount=default:viewer && \
         kubectl create token viewer > /root/old-token",
    );
    let old_token_request = request_with("-H \"Authorization: Bearer $(cat /root/old-token)\"");
    assert_eq!(cluster.run(admin, &old_token_request), "200");
    create_signing_request(cluster, admin, "approved-during");
    create_signing_request(cluster, admin, "approved-after");
    let old_ca = cluster.run(admin, "cat /var/lib/bramble/pki/ca.crt");
    let config_maps = cluster.api::<ConfigMap>().through_node(admin);
    let system_config_maps = config_maps.clone().in_namespace("kube-system");
    let old_authentication = system_config_maps.wait_for(AUTHENTICATION_CONFIG_MAP, "exists", |_| true);
    let old_front_proxy_ca = config_map_value(&old_authentication, FRONT_PROXY_CA_KEY);

    let output = cluster.run(admin, &format!("kube-config revoke-node --yes node{thief}"));
    assert!(output.contains("is no longer a member") && output.contains("are being replaced"), "{output}");
    cluster.wait_for_success(thief, "test -e /root/closed");
    assert_eq!(cluster.api::<Node>().through_node(admin).get_opt(&format!("node{thief}")), None);
    assert_eq!(cluster.run(thief, request), "401");
    let error = cluster.expect_failure(admin, &format!("kube-config revoke-node --yes node{thief}"));
    assert!(error.contains("not a member"), "{error}");

    let failure = approve_signing_request(cluster, admin, "approved-during").expect("the request fails");
    assert!(failure.contains("the CA of a revoked node"), "{failure}");

    // The other nodes get a new CA, and the API refuses the old kubeconfig. Their own still work.
    let new_ca = cluster.wait_until("the CA is replaced", |cluster| {
        let trusted_cas = cluster.run(admin, "cat /var/lib/bramble/pki/ca.crt");
        let is_replaced = trusted_cas != old_ca && trusted_cas.matches("BEGIN CERTIFICATE").count() == 1;
        is_replaced.then_some(trusted_cas)
    });
    wait_for_settled_keys(cluster, admin);
    let leader = cluster.wait_for_leader(admin);
    wait_for_old_ca_refusal(cluster, leader, &old_request);
    let new_token_request = request_with("-H \"Authorization: Bearer $(kubectl create token viewer)\"");
    cluster.wait_for_stdout(admin, &new_token_request, "200");
    assert_eq!(cluster.run(admin, &old_token_request), "401");
    system_config_maps.wait_for(AUTHENTICATION_CONFIG_MAP, "has only a new CA", |config_map| {
        let trusted_cas = config_map_value(config_map, FRONT_PROXY_CA_KEY);
        trusted_cas.contains("BEGIN CERTIFICATE") && !trusted_cas.contains(old_front_proxy_ca)
    });
    let failure = approve_signing_request(cluster, admin, "approved-after").expect("the request fails");
    assert!(failure.contains("may be from the thief"), "{failure}");
    create_signing_request(cluster, admin, "created-after");
    assert_eq!(approve_signing_request(cluster, admin, "created-after"), None);
    assert_secret_is_readable(cluster, admin);
    cluster.wait_for_ready_nodes(admin, 2);
    config_maps.wait_for("kube-root-ca.crt", "has only the new CA", |config_map| {
        config_map_value(config_map, "ca.crt") == new_ca.trim()
    });

    // Neither the secret of the cards nor an old token is enough to join again.
    cluster.run(thief, "kube-config disable-node --yes --force");
    let address = cluster.node_address(admin);
    let error = cluster.expect_failure(thief, &format!("kube-config enable-worker {address}"));
    assert!(error.contains("kube-config token"), "{error}");
    let token = cluster.run(leader, "kube-config token");
    cluster.run(thief, &format!("kube-config enable-worker {address} --token {}", token.trim()));
}

#[test]
fn ca_and_storage_keys_are_replaced_while_pods_run() {
    let cluster = &TestCluster::start("rotation", "--nodes 2");
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=2");
    cluster.wait_for_deployment("web", 2);
    let pods = cluster.running_pod_names("app=web");
    wait_for_settled_keys(cluster, 1);
    cluster.run(1, "kubectl create secret generic db --from-literal=password=correct-horse-battery");
    let key_ids = "grep -o '\"id\": \"[0-9a-f]*\"' /var/lib/bramble/pki/storage-keys.json | wc -l";
    assert_eq!(cluster.run(1, key_ids).trim(), "1");
    cluster.run(1, "kube-config rotate-keys");
    cluster.wait_for_stdout(2, key_ids, "2");

    // A kubeconfig on another machine works until the old CA is dropped.
    let old_kubeconfig = cluster.run(1, "kube-config kubeconfig --print");
    cluster.run(2, &format!("cat > /root/old-kubeconfig <<'E'\n{old_kubeconfig}\nE"));
    let old_request = create_administrator_request(cluster, 1, "old");
    assert_eq!(cluster.run(1, &old_request), "200");
    for node in [1, 2] {
        wait_for_one_year_certificate(cluster, node);
    }
    // A learner has the CA, so it can start a rotation.
    cluster.wait_for_learner(2);
    cluster.run(2, "kube-config rotate-ca --yes");
    let error = cluster.expect_failure(1, "kube-config rotate-ca --yes");
    assert!(error.contains("already being replaced"), "{error}");
    for node in [1, 2] {
        cluster.wait_for_agent(node, "uses the new CA", |info| {
            info.keys
                .iter()
                .any(|status| status.starts_with("the CA was replaced, the old one is valid until"))
        });
    }
    cluster.run(2, "kubectl --kubeconfig /root/old-kubeconfig --context bramble-node get nodes");
    cluster.run(1, "kubectl get nodes");
    assert_eq!(cluster.run(1, &old_request), "200");
    cluster.run(1, "kube-config rotate-ca --yes --finish");
    wait_for_old_ca_refusal(cluster, 1, &old_request);
    cluster.wait_for_ready_nodes(1, 2);
    cluster.wait_for_healthy_agent(2);
    assert_eq!(cluster.run(1, "kubectl exec deploy/web -- echo works").trim(), "works");
    assert_eq!(cluster.running_pod_names("app=web"), pods);
    // Node 1 gets a certificate that is almost expired. Its agent uses it only after a restart.
    create_signing_request(cluster, 1, "short");
    assert_eq!(approve_signing_request(cluster, 1, "short"), None);
    // The file is replaced atomically, because the agent would repair it while it is empty.
    cluster.run(
        1,
        "cd /var/lib/bramble/pki && \
         kubectl get csr short -o jsonpath={.status.certificate} | base64 -d > short.crt && mv short.crt node.crt",
    );
    assert!(is_certificate_valid_after(cluster, 1, 0) && !is_certificate_valid_after(cluster, 1, 1));
    // Everything still works after a restart, so all files are consistent.
    cluster.run_node_actions(2, "--restart-agent");
    cluster.run_node_actions(1, "--restart-agent");
    wait_for_one_year_certificate(cluster, 1);
    for node in [1, 2] {
        cluster.wait_for_healthy_agent(node);
    }
    assert_secret_is_readable(cluster, 1);
    cluster.wait_for_ready_nodes(1, 2);
}

#[test]
fn status_pages_can_require_a_token() {
    let cluster =
        &TestCluster::start_with_settings("page-token", "--nodes 1", "status_page.anonymous = false");
    let request = "curl -s -o /dev/null -w '%{http_code}' http://127.0.0.1:8080/api/status";
    assert_eq!(cluster.run(1, request), "401");
    cluster.run(
        1,
        "kubectl create serviceaccount viewer; kubectl create serviceaccount guest; \
         kubectl create clusterrolebinding viewer --clusterrole=view --serviceaccount=default:viewer",
    );
    for (account, status) in [("viewer", "200"), ("guest", "401")] {
        let header = format!("-H \"Authorization: Bearer $(kubectl create token {account})\"");
        assert_eq!(cluster.run(1, &format!("{request} {header}")), status, "{account}");
    }
    assert_eq!(cluster.run(1, "curl -s http://127.0.0.1:8080/healthz"), "ok\n");
    check_sign_in_link(cluster);
    check_named_kubeconfigs(cluster);
    check_editors_of_privileged_namespaces(cluster);
}

fn check_sign_in_link(cluster: &TestCluster) {
    let output = cluster.run(1, "kube-config sign-in");
    let (link, origin) =
        (output.lines().last().unwrap_or_default(), format!("http://{}:8080", cluster.node_address(1)));
    assert!(link.starts_with(&format!("{origin}/login/")) && output.contains('█'), "{output}");
    for (cookies, status) in [("first", "200"), ("second", "401")] {
        let curl = format!("curl -s -o /dev/null -b {cookies}.cookies -c {cookies}.cookies");
        let requests = format!("{curl} {link}; {curl} -w '%{{http_code}}' {origin}/api/status");
        assert_eq!(cluster.run(1, &requests), status, "{cookies} use of the link");
    }
    let account = "--as system:serviceaccount:kube-system:bramble-status-page";
    assert_eq!(cluster.try_run(1, &format!("kubectl auth can-i create pods {account}")).stdout.trim(), "no");
}

fn check_named_kubeconfigs(cluster: &TestCluster) {
    let print =
        |file: &str, flags: &str| cluster.run(1, &format!("kube-config kubeconfig --print {flags} > {file}"));
    let kubectl =
        |file: &str, words: &str| format!("kubectl --kubeconfig {file} --context bramble-node {words}");
    let assert_forbidden = |file: &str, words: &str| {
        let error = cluster.expect_failure(1, &kubectl(file, words));
        assert!(error.contains("forbidden"), "{file}: {words}: {error}");
    };
    cluster.run(1, "kubectl create namespace shop");
    print("owner", "");
    print("anna", "--name anna --role edit --namespace shop");
    print("ben", "--name ben --role view --namespace shop");
    cluster.run(1, &kubectl("owner", "get secrets -A"));
    cluster.run(1, &kubectl("anna", "create configmap prices"));
    cluster.run(1, &kubectl("ben", "get configmap prices"));
    assert_forbidden("anna", "-n default get configmaps");
    assert_forbidden("ben", "delete configmap prices");
    let certificate = cluster.run(1, "sed -n 's/.*client-certificate-data: //p' owner | base64 -d");
    let openssl =
        |flags: &str| cluster.run_on_host(&format!("echo '{certificate}' | openssl x509 -noout {flags}"));
    let subject = openssl("-subject").stdout;
    assert!(
        subject.contains("kubeconfig:administrator-") && !subject.contains("system:masters"),
        "{subject}"
    );
    assert_eq!([364, 366].map(|days| openssl(&format!("-checkend {}", days * 24 * 3600)).code), [0, 1]);

    let expiry = "bramble.io/kubeconfig-expiry=$(date -u -d @$(($(date +%s) + 86400)) +%FT%TZ)";
    cluster.run(
        1,
        &format!("kubectl -n shop annotate rolebinding -l bramble.io/kubeconfig=ben --overwrite {expiry}"),
    );
    let list = cluster.run(1, "kube-config kubeconfig --list");
    assert!(list.contains("anna") && list.contains("warning: ben expires soon"), "{list}");
    cluster.wait_for_success(1, "kube-config info | grep 'The kubeconfig ben expires'");

    cluster.run(1, "kube-config kubeconfig --revoke anna");
    assert_forbidden("anna", "get configmaps");
    // The same name does not revive the revoked certificate.
    print("anna2", "--name anna --role edit --namespace shop");
    cluster.run(1, &kubectl("anna2", "get configmaps"));
    assert_forbidden("anna", "get configmaps");
    print("anna3", "--name anna --yes");
    assert_forbidden("anna2", "get configmaps");
    cluster.run(1, "kube-config kubeconfig --revoke anna");
    assert_forbidden("anna3", "get configmaps");
}

fn check_editors_of_privileged_namespaces(cluster: &TestCluster) {
    cluster.run(
        1,
        r#"kubectl -n shop create cronjob tool --image=busybox --schedule=@yearly && kubectl -n shop patch cronjob tool \
           -p '{"spec":{"jobTemplate":{"spec":{"template":{"spec":{"hostPID":true}}}}}}'"#,
    );
    let grant = "kube-config kubeconfig --print --role edit --namespace";
    for (namespace, reason) in
        [("shop", "cronjobs/tool"), ("default", "\"viewer\""), ("kube-system", "Secrets")]
    {
        let error = cluster.expect_failure(1, &format!("{grant} {namespace}"));
        assert!(error.contains("--yes") && error.contains(reason), "{namespace}: {error}");
    }
    assert!(!cluster.run(1, "kube-config kubeconfig --list").contains("edit"));
    cluster.run(1, &format!("{grant} shop --yes"));
}
