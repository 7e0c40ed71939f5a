//! Checks the generated table of kinds in `docs/reference/api.md`, or updates it, and the metrics in `docs/reference/metrics.md`.

use super::*;
use compatibility::metrics_docs;
use std::fmt::Write as _;

const API_DOCS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/api.md");

const KINDS_TABLE_HEADER: &str =
    "| group/version | kind | resource | short names | namespaced | subresources | |
|---|---|---|---|---|---|---|
";

fn format_table_row(kind: &resources::KindDescriptor, discovered_resource: &Value) -> String {
    let join_strings = |list: &Value| {
        let list: Vec<&str> = list.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        list.join(", ")
    };
    let subresources: Vec<&str> = discovered_resource["subresources"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|sub| sub["subresource"].as_str())
        .collect();
    let note = match kind.storage_api_version() {
        Some(version) => format!("same objects as {version}"),
        None if kind.computed => "computed".to_owned(),
        None if kind.no_controller => "stored only".to_owned(),
        None => String::new(),
    };
    let scope = if kind.namespaced { "yes" } else { "no" };
    let (version, subresources) = (kind.api_version(), subresources.join(", "));
    let names = join_strings(&discovered_resource["shortNames"]);
    format!("| {version} | {} | {} | {names} | {scope} | {subresources} | {note} |\n", kind.kind, kind.plural)
}

#[tokio::test]
async fn documentation_lists_every_kind() {
    let server = TestApiServer::new().await;
    let mut table = KINDS_TABLE_HEADER.to_owned();
    let mut documented_kinds = 0;
    for path in ["/api", "/apis"] {
        for group in &server.discover_groups(path).await {
            let name = json_string(&group["metadata"]["name"]);
            for version in group["versions"].as_array().unwrap() {
                for resource in version["resources"].as_array().unwrap() {
                    let (version_name, plural) =
                        (json_string(&version["version"]), json_string(&resource["resource"]));
                    let mut kinds =
                        [resources::builtin_kinds(), resources::computed_kinds()].into_iter().flatten();
                    match kinds.find(|kind| kind.is_served_at(&name, &version_name, &plural)) {
                        Some(kind) => {
                            table.push_str(&format_table_row(kind, resource));
                            documented_kinds += 1;
                        }
                        None => {
                            let kind = json_string(&resource["responseKind"]["kind"]);
                            let scope = if resource["scope"] == "Namespaced" { "yes" } else { "no" };
                            writeln!(
                                table,
                                "| {} | {kind} | {plural} | | {scope} | | create only |",
                                resources::api_version(&name, &version_name),
                            )
                            .unwrap();
                        }
                    }
                }
            }
        }
    }
    assert_eq!(documented_kinds, resources::builtin_kinds().len() + resources::computed_kinds().len());
    let current_page = std::fs::read_to_string(API_DOCS_PATH).unwrap();
    let (text_before, remaining_text) = current_page.split_once(KINDS_TABLE_HEADER).unwrap();
    let (_, text_after) = remaining_text.split_once("\n\n").unwrap();
    let page = format!("{text_before}{table}\n{text_after}");
    if std::env::var_os("BRAMBLE_WRITE_DOCS").is_some() {
        std::fs::write(API_DOCS_PATH, &page).unwrap();
        return;
    }
    assert!(
        current_page == page,
        "docs/reference/api.md does not match the served kinds: the line after its table has the command that updates it"
    );
}

#[tokio::test]
async fn documentation_lists_every_metric_of_the_api_server() {
    let (server, _events) = audit::server_with_audit_policy("rules: [{level: None}]").await;
    server.get(PODS_PATH).await.expect_code(200);
    let text = server.get("/metrics").await.expect_code(200);
    metrics_docs::assert_documented("API server", text.as_str().unwrap());
}
