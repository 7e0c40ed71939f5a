//! Reads which kinds an aggregated API server serves.

use std::sync::Arc;

use resources::KindDescriptor;
use serde_json::{Value, json};

use crate::object::{array_at, str_at};

/// Converts the APIResourceList of another server to kinds, each with its entry for aggregated discovery.
pub(super) fn parse_resource_list(
    group: &str,
    version: &str,
    resource_list: &Value,
) -> Vec<Arc<KindDescriptor>> {
    let resource_entries = array_at(resource_list, "/resources");
    let response_kind = |resource: &Value| {
        let field_or = |field: &str, default: &str| match str_at(resource, field) {
            "" => default.to_owned(),
            value => value.to_owned(),
        };
        json!({"group": field_or("/group", group), "version": field_or("/version", version), "kind": str_at(resource, "/kind")})
    };
    // Clients read the discovery of all groups in one document, so one value of a wrong type here would make
    // all of it unreadable.
    let strings = |resource: &Value, field: &str| -> Vec<Value> {
        array_at(resource, field).iter().filter(|item| item.is_string()).cloned().collect()
    };
    let served_resources = resource_entries.iter().filter(|resource| {
        let name = str_at(resource, "/name");
        !name.is_empty() && !name.contains('/') && !str_at(resource, "/kind").is_empty()
    });
    let to_kind = |resource: &Value| {
        let name = str_at(resource, "/name");
        let subs = resource_entries.iter().filter_map(|sub| {
            let subresource_name = str_at(sub, "/name").strip_prefix(name)?.strip_prefix('/')?;
            Some(json!({"subresource": subresource_name, "responseKind": response_kind(sub), "verbs": strings(sub, "/verbs")}))
        });
        let scope = if resource["namespaced"] == true { "Namespaced" } else { "Cluster" };
        let mut kind = KindDescriptor::aggregated(group, version, name);
        kind.aggregated =
            Some(json!({"resource": name, "responseKind": response_kind(resource), "scope": scope,
            "singularResource": str_at(resource, "/singularName"), "verbs": strings(resource, "/verbs"),
            "shortNames": strings(resource, "/shortNames"), "categories": strings(resource, "/categories"),
            "subresources": subs.collect::<Vec<_>>()}));
        Arc::new(kind)
    };
    served_resources.map(to_kind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_list_is_converted_to_kinds() {
        let resource_list = json!({"resources": [
            {"name": "fish", "singularName": "fish", "namespaced": true, "kind": "Fish", "verbs": ["get"], "shortNames": ["f"]},
            {"name": "fish/status", "namespaced": true, "kind": "Fish", "verbs": ["update"]},
            {"name": "fishes", "kind": "Fishes", "verbs": [], "group": "other"}]});
        let kinds = parse_resource_list("example.com", "v1", &resource_list);
        assert_eq!(kinds.iter().map(|kind| kind.plural.as_ref()).collect::<Vec<_>>(), ["fish", "fishes"]);
        let [fish, fishes] = [0, 1].map(|i| kinds[i].aggregated.clone().unwrap());
        assert_eq!((&fish["scope"], &fish["shortNames"]), (&json!("Namespaced"), &json!(["f"])));
        let response_kind = json!({"group": "example.com", "version": "v1", "kind": "Fish"});
        assert_eq!(
            fish["subresources"],
            json!([{"subresource": "status", "responseKind": response_kind, "verbs": ["update"]}])
        );
        assert_eq!(
            (&fishes["responseKind"]["group"], &fishes["subresources"]),
            (&json!("other"), &json!([]))
        );
    }
}
