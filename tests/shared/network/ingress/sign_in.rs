//! Single sign-on with `auth-url` and `auth-signin`: Chromium signs in at oauth2-proxy.

use serde_json::Value;
use tests::pods::apply_manifest;
use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::IngressClient;
use tests::{TestCluster, repository_root};

/// The password is `correct`.
const HTPASSWD: &str = "alice:{SHA}MXmmXv8lI7veU8mbKZtxnBCjUjU=\n";

/// oauth2-proxy uses the dynamic linker of its node. It does not start without a provider, so it gets an unused one on its
/// own loopback address.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: oauth2-proxy, labels: {app: oauth2-proxy}}
spec:
  nodeName: node1
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox
    command:
    - chroot
    - /host
    - /root/ingress-sign-in/oauth2-proxy
    - --http-address=:4180
    - --htpasswd-file=/root/ingress-sign-in/htpasswd
    - --reverse-proxy
    - --set-xauthrequest
    - --whitelist-domain=wiki.test
    - --cookie-secret=0123456789abcdef
    - --provider=keycloak
    - --client-id=unused
    - --client-secret=unused
    - --login-url=http://127.0.0.1:1/
    - --redeem-url=http://127.0.0.1:1/
    - --validate-url=http://127.0.0.1:1/
    readinessProbe: {httpGet: {path: /ping, port: 4180}, periodSeconds: 1, timeoutSeconds: 60}
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /}}]
---
apiVersion: v1
kind: Service
metadata: {name: oauth2-proxy}
spec: {selector: {app: oauth2-proxy}, ports: [{port: 4180}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: oauth2-proxy}
spec:
  rules:
  - host: wiki.test
    http: {paths: [{path: /oauth2, pathType: Prefix, backend: {service: {name: oauth2-proxy, port: {number: 4180}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: wiki
  annotations:
    nginx.ingress.kubernetes.io/auth-url: https://$host/oauth2/auth
    nginx.ingress.kubernetes.io/auth-signin: https://$host/oauth2/sign_in
    nginx.ingress.kubernetes.io/auth-response-headers: X-Auth-Request-User
spec:
  rules:
  - host: wiki.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: backend, port: {name: application}}}}]}
"#;

/// The query has characters that get lost unless the return address is escaped exactly once.
const PAGE_PATH: &str = "/user?title=a%26b+c&version=2";

#[test]
fn browser_signs_in_and_returns_to_its_page() {
    let cluster = &TestCluster::shared("ingress-sign-in", "");
    let root = repository_root().canonicalize().expect("the repository exists");
    let program = root.join("out/tools/oauth2-proxy");
    if !program.exists() {
        // Debian has no oauth2-proxy. `hack/setup --test` fetches it from conda-forge if it can.
        let can_fetch =
            cfg!(target_arch = "x86_64") && cluster.run_on_host("command -v micromamba").code == 0;
        assert!(!can_fetch, "oauth2-proxy is missing: run hack/setup --test");
        eprintln!("skipped the sign-in with Chromium: hack/setup --test needs micromamba for oauth2-proxy");
        return;
    }
    cluster.write_file("htpasswd", HTPASSWD);
    // `out` can be a link to a directory that the nodes do not see.
    std::fs::copy(program, cluster.working_dir_on_host(1).join("oauth2-proxy")).expect("the node's disk");
    apply_manifest(cluster, MANIFEST);
    start_backend(cluster);
    cluster.wait_for_service("oauth2-proxy", 1);
    let client = IngressClient::new(cluster);
    let url = format!("https://wiki.test{PAGE_PATH}");
    let sign_in_url = "https://wiki.test/oauth2/sign_in?rd=";
    let redirect = client.fetch(&format!("--insecure -o /dev/null -w '%{{redirect_url}}' '{url}'"));
    assert!(redirect.starts_with(sign_in_url), "{redirect}");

    let script = root.join("tests/clients/sign_in.py");
    let browse = format!(
        "timeout 300 /usr/bin/python3 -B {} {} '{url}' alice wrong correct",
        script.display(),
        client.node_address
    );
    let output = cluster.run("lan", &browse);
    let pages: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let [first, after_wrong_password, after_correct_password] = &pages[..] else { panic!("{output}") };
    assert!(first["url"].as_str().is_some_and(|url| url.starts_with(sign_in_url)), "{output}");
    assert_eq!(first["has_form"], true, "{output}");
    assert_eq!(after_wrong_password["has_form"], true, "{output}");
    assert_eq!(after_correct_password["url"], url, "{output}");
    assert_eq!(after_correct_password["text"], format!("application {PAGE_PATH} 0 user=alice"), "{output}");
}
