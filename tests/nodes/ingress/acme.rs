//! certbot obtains a certificate from the ACME server pebble, which validates an HTTP-01 challenge through an Ingress.

use std::path::PathBuf;

use tests::TestCluster;
use tests::pods::apply_manifest;

use super::curl;

/// The objects that cert-manager creates for a challenge. busybox serves the response instead of cert-manager's image.
const SOLVER: &str = r#"
apiVersion: v1
kind: Pod
metadata:
  name: cm-acme-http-solver-SUFFIX
  labels: {acme.cert-manager.io/http-domain: "SUFFIX", acme.cert-manager.io/http01-solver: "true"}
spec:
  nodeSelector: {kubernetes.io/os: linux}
  restartPolicy: OnFailure
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: acmesolver
    image: busybox
    command:
    - sh
    - -c
    - |
      mkdir -p /tmp/.well-known/acme-challenge && cd /tmp
      echo KEY_AUTHORIZATION >.well-known/acme-challenge/TOKEN
      exec httpd -f -p 8089
    ports: [{name: http, containerPort: 8089}]
    readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1, timeoutSeconds: 60}
    resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {cpu: 100m, memory: 64Mi}}
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata:
  name: cm-acme-http-solver-SUFFIX
  annotations: {auth.istio.io/8089: NONE}
spec:
  type: NodePort
  selector: {acme.cert-manager.io/http-domain: "SUFFIX", acme.cert-manager.io/http01-solver: "true"}
  ports: [{name: http, port: 8089, targetPort: 8089}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: cm-acme-http-solver-SUFFIX
  annotations:
    kubernetes.io/ingress.class: bramble
    nginx.ingress.kubernetes.io/whitelist-source-range: 0.0.0.0/0,::/0
spec:
  rules:
  - host: web.test
    http:
      paths:
      - path: /.well-known/acme-challenge/TOKEN
        pathType: Exact
        backend: {service: {name: cm-acme-http-solver-SUFFIX, port: {number: 8089}}}
"#;

/// Runs pebble and certbot in the current directory, with `$1` as the address of `web.test`. It needs its own mount and
/// PID namespace, so that it can replace `/etc/hosts`, and so that pebble ends with it. certbot writes the file
/// `challenge`, and asks for the validation when the file `solver-ready` exists.
const ISSUE_SCRIPT: &str = r#"
set -e
echo "$1 web.test" >hosts
mount --bind hosts /etc/hosts
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=pebble \
  -addext subjectAltName=IP:127.0.0.1 -keyout pebble.key -out pebble.crt
echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
  "certificate": "pebble.crt", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443}}' >pebble.json
# By default, pebble delays validations and rejects nonces at random.
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json &
until curl -fs --cacert pebble.crt -o root.crt https://127.0.0.1:15000/roots/0 &&
  curl -fs --cacert pebble.crt -o /dev/null https://127.0.0.1:14000/dir; do
  kill -0 $!
  sleep 0.1
done
REQUESTS_CA_BUNDLE=pebble.crt /usr/bin/python3 -c 'import sys, certbot.main; sys.exit(certbot.main.main())' \
  certonly --non-interactive --agree-tos --register-unsafely-without-email --server https://127.0.0.1:14000/dir \
  --config-dir . --work-dir . --logs-dir . --domain web.test --manual --preferred-challenges http --manual-auth-hook \
  'echo "$CERTBOT_TOKEN $CERTBOT_VALIDATION" >new; mv new challenge; until [ -e solver-ready ]; do sleep 0.1; done'
"#;

/// Obtains a certificate for `web.test`, with a validation through this node, and stores it in the Secret `web-tls`.
/// Returns the file with the root certificate, which is a new one for each call.
pub fn issue_certificate(cluster: &TestCluster, node: usize) -> PathBuf {
    let name = format!("acme{node}");
    let directory = cluster.working_dir_on_host(1).join(&name);
    std::fs::create_dir(&directory).expect("a node's disk is a directory of the host");
    cluster.write_file(&format!("{name}/issue.sh"), ISSUE_SCRIPT);
    // `env -i` removes the proxy settings of the machine. `unshare` ignores SIGTERM.
    let issue = format!(
        "cd {} && env -i PATH=/usr/bin:/bin timeout --signal KILL 480 \
         unshare --mount --pid --kill-child sh issue.sh {}",
        directory.display(),
        cluster.node_address(node)
    );
    std::thread::scope(|scope| {
        let certbot = scope.spawn(|| cluster.run("lan", &issue));
        let challenge = cluster.wait_until("certbot has a challenge", |_| {
            assert!(!certbot.is_finished(), "certbot has ended without a challenge");
            std::fs::read_to_string(directory.join("challenge")).ok()
        });
        let (token, key_authorization) = challenge.trim().split_once(' ').expect(&challenge);
        start_solver(cluster, &name, token, key_authorization);
        cluster.write_file(&format!("{name}/solver-ready"), "");
    });
    let files = format!("--cert {name}/live/web.test/fullchain.pem --key {name}/live/web.test/privkey.pem");
    cluster.run(
        1,
        &format!("kubectl create secret tls web-tls {files} --dry-run=client -o yaml | kubectl apply -f -"),
    );
    directory.join("root.crt")
}

/// Checks that all nodes answer the challenge without TLS. pebble does not check that, because it follows redirects.
fn start_solver(cluster: &TestCluster, suffix: &str, token: &str, key_authorization: &str) {
    let solver = SOLVER
        .replace("SUFFIX", suffix)
        .replace("TOKEN", token)
        .replace("KEY_AUTHORIZATION", key_authorization);
    apply_manifest(cluster, &solver);
    cluster.wait_for_service(&format!("cm-acme-http-solver-{suffix}"), 1);
    for node in [1, 2] {
        let request = curl(cluster, node, &format!("http://web.test/.well-known/acme-challenge/{token}"));
        assert_eq!(cluster.run("lan", &request).trim(), key_authorization, "at node {node}");
    }
}
