//! Checks that all API routes of earlier versions still exist.

use super::*;
use compatibility::recorded_interfaces;
use std::collections::{BTreeMap, BTreeSet};

/// The paths of all resources and their verbs, from discovery. `NAME` stands for the name of an object.
async fn discover_routes(server: &TestApiServer) -> BTreeMap<String, BTreeSet<String>> {
    let mut routes = BTreeMap::new();
    let verbs = |resource: &Value| -> BTreeSet<String> {
        resource["verbs"].as_array().unwrap().iter().map(json_string).collect()
    };
    for root in ["/api", "/apis"] {
        for group in &server.discover_groups(root).await {
            let name = json_string(&group["metadata"]["name"]);
            let prefix = if name.is_empty() { root.to_owned() } else { format!("{root}/{name}") };
            for version in group["versions"].as_array().unwrap() {
                for resource in version["resources"].as_array().unwrap() {
                    let path = format!(
                        "{prefix}/{}/{}",
                        json_string(&version["version"]),
                        json_string(&resource["resource"])
                    );
                    for subresource in resource["subresources"].as_array().into_iter().flatten() {
                        routes.insert(
                            format!("{path}/NAME/{}", json_string(&subresource["subresource"])),
                            verbs(subresource),
                        );
                    }
                    routes.insert(path, verbs(resource));
                }
            }
        }
    }
    routes
}

#[tokio::test]
async fn routes_of_earlier_versions_are_served() {
    let server = TestApiServer::new().await;
    // The leader of every cluster adds the kinds for Helm charts.
    ::manifests::apply_builtin_definitions(&server.api.in_process_client(User::admin())).await.unwrap();
    let mut routes = discover_routes(&server).await;
    for path in server.get("/").await.expect_code(200)["paths"].as_array().unwrap() {
        routes.insert(json_string(path), BTreeSet::from(["get".to_owned()]));
    }
    recorded_interfaces::assert_recorded_routes_exist("apiserver", &routes);
    for (path, verbs) in recorded_interfaces::recorded_routes("apiserver") {
        // Only collections and paths without resources can be read without creating objects first.
        let is_object = path.contains("/NAME/");
        if !is_object && (verbs.iter().any(|verb| verb == "list") || verbs == ["get"]) {
            let code = server.get(&path).await.code;
            if code != 200 {
                recorded_interfaces::fail_incompatible(format_args!(
                    "the API server answers {code} to GET {path}"
                ));
            }
        }
    }
}
