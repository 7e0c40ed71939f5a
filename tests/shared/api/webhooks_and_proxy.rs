//! The API server of the leader reaches pods on another node: an admission webhook, and the `proxy`
//! subresource of services, pods and nodes.

use tests::TestCluster;

/// An admission webhook made of nginx. Its response has to contain the request's uid, so the first server
/// extracts it and passes it to a second one as a header.
const WEBHOOK_NGINX_CONFIG: &str = r#"
user www-data;
worker_processes 1;
daemon off;
pid /run/nginx.pid;
error_log /dev/stderr notice;
events { worker_connections 64; }
http {
    access_log /dev/stdout;
    client_body_buffer_size 1m;
    map $request_body $uid { "~\"uid\":\"(?<found>[0-9a-f-]{36})\",\"userInfo\"" $found; }
    server {
        listen 443 ssl;
        ssl_certificate /tls/tls.crt;
        ssl_certificate_key /tls/tls.key;
        location = /ask {
            proxy_set_header X-Uid $uid;
            proxy_pass http://127.0.0.1:81/answer;
        }
    }
    server {
        listen 127.0.0.1:81;
        location = /answer {
            default_type application/json;
            return 200 '{"kind":"AdmissionReview","apiVersion":"admission.k8s.io/v1","response":{"uid":"$http_x_uid","allowed":false,"status":{"code":403,"reason":"Forbidden","message":"not in this cluster"}}}';
        }
    }
    server {
        listen 80;
        location = /hello { return 200 "hello\n"; }
        location = /away { return 302 /hello; }
    }
}
"#;

const WEBHOOK_POD_MANIFESTS: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: judge}
spec:
  selector: {app: judge}
  ports: [{name: https, port: 443}, {name: web, port: 8080, targetPort: 80}]
---
apiVersion: v1
kind: Pod
metadata: {name: judge, labels: {app: judge}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: luxas/nginx-test
    args: [-c, /conf/nginx.conf]
    ports: [{containerPort: 80}]
    startupProbe: {tcpSocket: {port: 443}, periodSeconds: 1, failureThreshold: 600}
    volumeMounts: [{name: conf, mountPath: /conf}, {name: tls, mountPath: /tls}]
  volumes:
  - {name: conf, configMap: {name: judge}}
  - {name: tls, secret: {secretName: judge}}
"#;

const WEBHOOK_CONFIGURATION: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: judge}
webhooks:
- name: judge.example.com
  clientConfig:
    service: {name: judge, namespace: reach, path: /ask}
    caBundle: BUNDLE
  rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}]
  objectSelector: {matchLabels: {judged: "yes"}}
  sideEffects: None
  timeoutSeconds: 30
  admissionReviewVersions: [v1]
"#;

#[test]
fn leader_reaches_webhooks_and_proxied_pods() {
    let cluster = TestCluster::shared(
        "reach",
        "kubectl delete validatingwebhookconfiguration judge --ignore-not-found",
    );
    let node = format!("node{}", cluster.two_followers().1);
    cluster.run(
        1,
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=judge \
         -addext subjectAltName=DNS:judge.reach.svc -keyout tls.key -out tls.crt 2>&1",
    );
    cluster.write_file("nginx.conf", WEBHOOK_NGINX_CONFIG);
    cluster.write_file("all.yaml", &WEBHOOK_POD_MANIFESTS.replace("NODE", &node));
    cluster.run(1, "kubectl create secret tls judge --cert tls.crt --key tls.key");
    cluster.run(1, "kubectl create configmap judge --from-file nginx.conf");
    cluster.run(1, "kubectl apply -f all.yaml");
    cluster.wait_for_service("judge", 1);
    check_webhook(&cluster);
    check_proxy_subresources(&cluster, &node);
}

fn check_webhook(cluster: &TestCluster) {
    let ca_bundle = cluster.run(1, "base64 -w0 tls.crt");
    cluster.write_file("judge.yaml", &WEBHOOK_CONFIGURATION.replace("BUNDLE", ca_bundle.trim()));
    cluster.run(1, "kubectl apply -f judge.yaml");
    cluster.write_file(
        "map.yaml",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: m, labels: {judged: \"yes\"}}}",
    );
    let error = cluster.expect_failure(1, "kubectl create -f map.yaml");
    let denial = "admission webhook \"judge.example.com\" denied the request: not in this cluster";
    assert!(error.contains(denial), "{error}");
    cluster.run(1, "kubectl create configmap other");
    // The default `failurePolicy` is Fail.
    cluster.run(1, "kubectl patch validatingwebhookconfiguration judge --type json -p '[{\"op\":\"replace\",\"path\":\"/webhooks/0/clientConfig/service/name\",\"value\":\"gone\"}]'");
    let error = cluster.expect_failure(1, "kubectl create -f map.yaml");
    assert!(
        error.contains("failed calling webhook \"judge.example.com\"")
            && error.contains("service \"gone\" not found"),
        "{error}"
    );
    cluster.run(1, "kubectl delete validatingwebhookconfiguration judge");
    cluster.run(1, "kubectl create -f map.yaml");
}

fn check_proxy_subresources(cluster: &TestCluster, node: &str) {
    for path in [
        "namespaces/reach/services/judge:web/proxy/hello",
        "namespaces/reach/services/judge:8080/proxy/hello",
        "namespaces/reach/pods/judge/proxy/hello",
        "namespaces/reach/pods/judge:80/proxy/away",
    ] {
        assert_eq!(cluster.run(1, &format!("kubectl get --raw /api/v1/{path}")), "hello\n", "{path}");
    }
    assert_eq!(cluster.run(1, &format!("kubectl get --raw /api/v1/nodes/{node}/proxy/healthz")), "ok");
    let error = cluster.expect_failure(1, "kubectl get --raw /api/v1/namespaces/reach/pods/judge:82/proxy/");
    assert!(error.contains("error trying to reach service: dial tcp"), "{error}");
    let info = cluster.run(1, "kubectl cluster-info");
    assert!(info.contains("is running at"), "{info}");
    // `kubectl proxy` gives a browser on the same machine access to the service.
    let line = "kubectl proxy --port 8001 >proxy.log & pid=$!; trap 'kill $pid' EXIT; \
        until grep -qs 'Starting to serve' proxy.log; do kill -0 $pid || exit 1; sleep 0.1; done; \
        curl -sSL 127.0.0.1:8001/api/v1/namespaces/reach/services/judge:web/proxy/away";
    assert_eq!(cluster.run(1, line), "hello\n");
}
