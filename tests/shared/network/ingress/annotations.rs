//! Annotations of ingress-nginx and of other controllers.

use tests::TestCluster;
use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::{IngressClient, host_ingress_manifest};

#[test]
fn annotations_redirect_requests() {
    let cluster = &TestCluster::shared("ingress-redirects", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    let target = "https://new.test$request_uri";
    let cases = [
        ("permanent", ("permanent-redirect", target), "301 https://new.test/page?a=1"),
        ("temporary", ("temporal-redirect", target), "302 https://new.test/page?a=1"),
        ("forced", ("force-ssl-redirect", "true"), "308 https://forced.test/page?a=1"),
    ];
    client.apply(&cases.map(|(name, annotation, _)| host_ingress_manifest(name, &[annotation])).concat());
    for (name, _, expected) in cases {
        let request =
            format!("-o /dev/null -w '%{{http_code}} %{{redirect_url}}' 'http://{name}.test/page?a=1'");
        assert_eq!(client.fetch(&request), expected);
    }
}

#[test]
fn annotations_limit_body_size_and_response_time() {
    let cluster = &TestCluster::shared("ingress-limits", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    let small = host_ingress_manifest("small", &[("proxy-body-size", "1k")]);
    client.apply(&(small + &host_ingress_manifest("slow", &[("proxy-read-timeout", "1")])));
    let upload = |bytes: usize| format!("--data {} http://small.test/", "x".repeat(bytes));
    client.assert_page(&upload(1024), "application / 1024");
    assert_eq!(client.fetch_status(&upload(1025)), "413");
    // Without the annotation, the timeout is an hour and curl fails first.
    assert_eq!(client.fetch_status("http://slow.test/hang"), "504");
    // The send timeout applies during an upload, and the read timeout after it.
    assert_eq!(client.fetch_status("--data x http://slow.test/hang"), "504");
}

#[test]
fn basic_auth_needs_the_password() {
    let cluster = &TestCluster::shared("ingress-basic-auth", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    client.create_files("hash=$(openssl passwd -apr1 correct); echo \"alice:$hash\" > auth");
    cluster.run(1, "kubectl create secret generic users --from-file auth");
    let annotations = [("auth-type", "basic"), ("auth-secret", "users"), ("auth-realm", "Staff")];
    client.apply(&host_ingress_manifest("private", &annotations));
    client.assert_page("--user alice:correct http://private.test/", "application / 0");
    for credentials in ["", "--user alice:wrong", "--user bob:correct"] {
        let headers = client.fetch(&format!("{credentials} --include http://private.test/"));
        assert!(headers.starts_with("HTTP/1.1 401"), "{credentials}: {headers}");
        assert!(headers.contains("Basic realm=\"Staff\""), "{credentials}: {headers}");
    }
}

/// The list contains the client's machine, but not the node.
#[test]
fn allow_list_admits_only_its_addresses() {
    let cluster = &TestCluster::shared("ingress-allow-list", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    let allowed = cluster.cluster_setting("SUBNET").replace(".0/24", ".1");
    client.apply(&host_ingress_manifest("internal", &[("allowlist-source-range", &format!("{allowed}/32"))]));
    client.assert_page("http://internal.test/", "application / 0");
    // The header has no effect, because the node is not a trusted proxy.
    for header in [String::new(), format!("-H 'X-Forwarded-For: {allowed}'")] {
        let request = format!("{header} -o /dev/null -w '%{{http_code}}' http://internal.test/");
        assert_eq!(cluster.run(1, &client.curl_command(&request)), "403", "{header}");
    }
}

#[test]
fn unsupported_annotations_are_reported_and_expose_nothing() {
    let cluster = &TestCluster::shared("ingress-unsupported", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    let ingresses = [
        ("vault", &[("configuration-snippet", "allow 10.9.9.0/24; deny all;")][..]),
        ("haproxy", &[("haproxy.org/allow-list", "10.9.9.0/24")]),
        ("secure", &[("traefik.ingress.kubernetes.io/router.entrypoints", "websecure")]),
        ("tuned", &[("limit-rate", "10"), ("server-snippet", "location /admin { deny all; }")]),
    ];
    client.apply(&ingresses.map(|(name, annotations)| host_ingress_manifest(name, annotations)).concat());
    client.assert_page("http://tuned.test/", "application / 0");
    for (url, status) in [
        ("vault.test/", "503"),
        ("haproxy.test/", "503"),
        ("secure.test/", "308"),
        ("tuned.test/admin", "403"),
    ] {
        assert_eq!(client.fetch_status(&format!("http://{url}")), status, "{url}");
    }
    let (waiver, snippet) =
        ("bramble.io/ignore-annotations", "nginx.ingress.kubernetes.io/configuration-snippet");
    for (ingress, advice) in [
        ("vault", format!("add {snippet} to the annotation {waiver}").as_str()),
        ("tuned", "no effect: nginx.ingress.kubernetes.io/limit-rate"),
    ] {
        let message = cluster.wait_for_event(ingress, "UnsupportedAnnotation");
        assert!(message.contains(advice), "{message}");
    }
    cluster.run(1, &format!("kubectl annotate ingress vault {waiver}={snippet}"));
    cluster.wait_until_caught_up();
    client.assert_page("http://vault.test/", "application / 0");
}
