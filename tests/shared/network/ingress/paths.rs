//! Path types, and paths that several Ingresses of a host protect.

use tests::TestCluster;
use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::{IngressClient, ingress_manifest};

#[test]
fn path_types_match_as_documented() {
    let cluster = &TestCluster::shared("ingress-paths", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    let exact = ingress_manifest("exact", "paths.test", ("Exact", "/exact"), &[]);
    client.apply(
        &(exact + &ingress_manifest("specific", "paths.test", ("ImplementationSpecific", "/specific"), &[])),
    );
    // `ImplementationSpecific` matches whole path elements, as `Prefix` does.
    for path in ["/exact", "/specific", "/specific/below"] {
        client.assert_page(&format!("http://paths.test{path}"), &format!("application {path} 0"));
    }
    for path in ["/exact/below", "/exact/", "/specifically"] {
        assert_eq!(client.fetch_status(&format!("http://paths.test{path}")), "404", "{path}");
    }
}

#[test]
fn catch_all_rule_does_not_expose_protected_paths() {
    let cluster = &TestCluster::shared("ingress-protected", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    let (allow_list, regex) = (("allowlist-source-range", "10.9.9.0/24"), ("use-regex", "true"));
    let alias = ("server-alias", "alias.test");
    let ingresses = [
        ("admin", ("Prefix", "/admin"), &[allow_list][..]),
        ("escape", ("Prefix", "/my%20files"), &[allow_list]),
        ("look-ahead", ("ImplementationSpecific", "/api/(?!public)"), &[allow_list, regex]),
        ("catch-all", ("ImplementationSpecific", "/(.*)"), &[regex, ("rewrite-target", "/$1"), alias]),
    ]
    .map(|(name, path, annotations)| ingress_manifest(name, "pair.test", path, annotations));
    client.apply(&ingresses.concat());
    client.assert_page("http://pair.test/page", "application /page 0");
    for (path, status) in
        [("/admin/x", "403"), ("/ADMIN", "403"), ("/my%20files/x", "403"), ("/api/x", "503")]
    {
        for host in ["pair.test", "alias.test"] {
            assert_eq!(client.fetch_status(&format!("http://{host}{path}")), status, "{host}{path}");
        }
    }
}
