//! Ingresses that were written for ingress-nginx and Traefik, as far as they need the API: their classes,
//! Traefik's kinds, and the Secrets that nodes have to read for them.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use tests::web::ingress_client::IngressClient;

use super::wait_for_ingress_addresses;

/// The service for `auth-url` answers 401 for the path `/refuse`. The class `traefik` is left from another cluster.
const OBJECTS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: Service
metadata: {name: device}
spec: {type: ExternalName, externalName: POD_ADDRESS}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: k3s
  annotations: {traefik.ingress.kubernetes.io/router.middlewares: default-chain@kubernetescrd}
spec:
  ingressClassName: traefik
  rules:
  - host: k3s.test
    http: {paths: [{path: /app, pathType: Prefix, backend: {service: {name: device, port: {number: 8080}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: sso
  annotations:
    kubernetes.io/ingress.class: nginx
    nginx.ingress.kubernetes.io/auth-url: http://backend.default.svc.cluster.local:8080/$args
    nginx.ingress.kubernetes.io/auth-signin: https://sso.test/login
    nginx.ingress.kubernetes.io/auth-tls-secret: default/client-ca
spec:
  tls: [{hosts: [sso.test]}]
  rules:
  - host: sso.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: backend, port: {number: 8080}}}}]}
"#;

const TRAEFIK_OBJECTS: &str = "
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: chain}
spec: {chain: {middlewares: [{name: users, namespace: kube-system}, {name: strip}]}}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: strip}
spec: {stripPrefix: {prefixes: [/app]}}
---
apiVersion: traefik.containo.us/v1alpha1
kind: Middleware
metadata: {name: users, namespace: kube-system}
spec: {basicAuth: {secret: traefik-users}}
---
apiVersion: traefik.io/v1alpha1
kind: TLSOption
metadata: {name: clients}
spec: {clientAuth: {secretNames: [client-ca]}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: route}
spec:
  routes:
  - {match: 'Host(`route.test`)', middlewares: [{name: chain}], services: [{name: backend, port: 8080}]}
  tls: {options: {name: clients}}
";

/// Before version 3.2, OpenSSL gives the client a certificate of X.509 version 1.
const CREATE_CREDENTIALS: &str = "
key='-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
openssl req -x509 $key -days 2 -subj /CN=clients -keyout ca.key -out ca.crt
openssl req $key -subj /CN=alice -keyout alice.key | openssl x509 -req -days 2 -CA ca.crt -CAkey ca.key -out alice.crt
openssl req -x509 $key -days 2 -subj /CN=sso.test -addext subjectAltName=DNS:sso.test -keyout sso.test.key -out sso.test.crt
hash=$(openssl passwd -apr1 correct)
echo \"alice:$hash\" > auth
";

/// Needs the Service `backend`.
pub fn check_ingresses_of_other_controllers(client: &IngressClient<'_>) {
    let cluster = client.cluster;
    client.create_files(CREATE_CREDENTIALS);
    cluster.run(
        1,
        "kubectl create secret generic client-ca --from-file ca.crt && \
         kubectl -n kube-system create secret generic traefik-users --from-file users=auth && \
         kubectl -n kube-system create secret tls fallback --cert sso.test.crt --key sso.test.key && \
         kubectl annotate ingressclass bramble bramble.io/default-certificate=kube-system/fallback",
    );
    let address = cluster.api::<Pod>().get("backend").status.and_then(|status| status.pod_ip);
    client.apply(&OBJECTS.replace("POD_ADDRESS", &address.expect("a ready pod has an address")));
    check_nginx_class(client);
    check_traefik_class(client);
}

fn check_nginx_class(client: &IngressClient<'_>) {
    let identity = format!("--cert {0}/alice.crt --key {0}/alice.key", client.directory);
    let request = |path: &str| format!("{identity} {}", client.https_arguments("sso.test", path));
    client.assert_page(&request("/"), "application / 0");
    client.assert_page(&format!("--tls-max 1.2 {}", request("/")), "application / 0");
    assert_eq!(client.fetch_status(&client.https_arguments("sso.test", "/")), "400");
    let response = client.fetch(&format!("-i {}", request("/?refuse"))).to_lowercase();
    for line in [
        "location: https://sso.test/login?rd=https://sso.test%2f%3frefuse",
        "strict-transport-security: max-age=",
    ] {
        assert!(response.contains(line), "{line}: {response}");
    }
    let message = client.cluster.wait_for_event("sso", "ClassAdopted");
    assert!(message.contains("no controller for the class nginx"), "{message}");
    wait_for_ingress_addresses(client.cluster, "sso", &[&client.node_address]);

    client.cluster.run(
        1,
        "kubectl create namespace ingress-nginx && \
         kubectl -n ingress-nginx create configmap left --from-literal whitelist-source-range=192.0.2.0/24",
    );
    client
        .cluster
        .wait_for_success(1, "kubectl get ingressclass bramble -o yaml | grep 'global-access-rules: nginx'");
    client.cluster.wait_until_caught_up();
    assert_eq!(client.fetch_status(&request("/")), "503");
    client.cluster.run(1, "kubectl -n ingress-nginx delete configmap left");
    client
        .cluster
        .wait_for_success(1, "! kubectl get ingressclass bramble -o yaml | grep global-access-rules");
    client.cluster.wait_until_caught_up();
    client.assert_page(&request("/"), "application / 0");
}

fn check_traefik_class(client: &IngressClient<'_>) {
    let (cluster, page) = (client.cluster, "-u alice:correct http://k3s.test/app/x");
    let message = cluster.wait_for_event("k3s", "ClassOfOtherController");
    assert!(message.contains("kubectl delete ingressclass traefik"), "{message}");
    assert_eq!(client.fetch_status(page), "404");
    cluster.run(1, "kubectl delete ingressclass traefik");
    cluster.wait_until_caught_up();
    assert_eq!(client.fetch_status(page), "503");
    cluster.run(1, "kube-config enable-addon traefik");
    client.apply(TRAEFIK_OBJECTS);
    client.assert_page(page, "application /x 0");
    assert_eq!(client.fetch_status("http://k3s.test/app/x"), "401");
    let route = "-k -u alice:correct https://route.test/app/y";
    assert_eq!(client.fetch_status(route), "400");
    client.assert_page(
        &format!("--cert {0}/alice.crt --key {0}/alice.key {route}", client.directory),
        "application /y 0",
    );
    cluster.run(1, "kube-config disable-addon --yes traefik");
    for group in ["traefik.io", "traefik.containo.us"] {
        cluster.api::<CustomResourceDefinition>().wait_for_deletion(&format!("middlewares.{group}"));
    }
    cluster.wait_until_caught_up();
    assert_eq!(client.fetch_status(page), "503");
}
