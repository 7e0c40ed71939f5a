//! Tests server-side apply and `metadata.managedFields` with examples and with generated objects.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::schema::StructuralSchema;

const T1: &str = "2026-11-24T15:00:00Z";
const T2: &str = "2026-11-24T16:00:00Z";

fn field_manager<'a>(manager: &'a str, api_version: &'a str, now: &'a str) -> FieldManager<'a> {
    FieldManager { manager, subresource: "", api_version, now }
}

fn deployment(replicas: Value, image: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "a", "namespace": "default", "uid": "1", "labels": {"app": "a"}},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}},
                "spec": {"containers": [{"name": "a", "image": image, "resources": {}}]}}}})
}

fn deployment_schema() -> MergeSchema<'static> {
    MergeSchema::for_built_in_kind("apps/v1", "Deployment").expect("a schema")
}

fn managed_fields_of(object: &Value, manager: &str) -> Value {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    entries.iter().find(|e| e["manager"] == manager).map_or(Value::Null, |e| e["fieldsV1"].clone())
}

#[test]
fn creator_manages_all_fields() {
    let mut new = deployment(json!(1), "x");
    record_managers_on_create(deployment_schema(), &mut new, &field_manager("kubectl-create", "apps/v1", T1));
    let entry = json!({"manager": "kubectl-create", "operation": "Update", "apiVersion": "apps/v1", "time": T1,
        "fieldsType": "FieldsV1", "fieldsV1": {
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {"f:replicas": {}, "f:selector": {},
                "f:template": {"f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                    "f:spec": {"f:containers": {"k:{\"name\":\"a\"}":
                        {".": {}, "f:image": {}, "f:name": {}, "f:resources": {}}}}}}}});
    assert_eq!(new["metadata"]["managedFields"], json!([entry]));
}

#[test]
fn update_takes_over_changed_fields() {
    let mut live = deployment(json!(1), "x");
    record_managers_on_create(deployment_schema(), &mut live, &field_manager("one", "apps/v1", T1));
    let mut new = live.clone();
    new["spec"]["replicas"] = 2.into();
    new["metadata"]["labels"] = json!({"tier": "b"});
    record_managers_on_update(deployment_schema(), &live, &mut new, &field_manager("two", "apps/v1", T2));
    assert_eq!(
        managed_fields_of(&new, "two"),
        json!({"f:metadata": {"f:labels": {"f:tier": {}}}, "f:spec": {"f:replicas": {}}})
    );
    let first_manager_fields = managed_fields_of(&new, "one");
    assert_eq!(first_manager_fields["f:metadata"], json!({"f:labels": {}}));
    assert!(
        first_manager_fields["f:spec"].get("f:replicas").is_none()
            && first_manager_fields["f:spec"].get("f:selector").is_some()
    );
    let mut unchanged_object = new.clone();
    record_managers_on_update(
        deployment_schema(),
        &new,
        &mut unchanged_object,
        &field_manager("three", "apps/v1", "2026-11-24T17:00:00Z"),
    );
    assert_eq!(unchanged_object, new);
}

#[test]
fn fields_that_go_always_writes_count_as_zero() {
    let schema = MergeSchema::for_built_in_kind("discovery.k8s.io/v1", "EndpointSlice").expect("a schema");
    let slice =
        |endpoints: Value| json!({"metadata": {"name": "a"}, "addressType": "IPv4", "endpoints": endpoints});
    let mut live = slice(json!([{"addresses": ["10.1.0.2"]}]));
    record_managers_on_create(schema, &mut live, &field_manager("one", "v1", T1));
    for (endpoints, expected) in [
        (json!([{"addresses": ["10.1.0.2"], "conditions": {}}]), Value::Null),
        (Value::Null, json!({"f:endpoints": {}})),
    ] {
        let mut new = slice(endpoints);
        record_managers_on_update(schema, &live, &mut new, &field_manager("two", "v1", T2));
        assert_eq!(managed_fields_of(&new, "two"), expected);
    }
}

/// Object references are atomic, but `claimRef` is marked as granular.
#[test]
fn granular_reference_is_merged() {
    let volume = |spec: Value| json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "a"}, "spec": spec});
    let schema = MergeSchema::for_built_in_kind("v1", "PersistentVolume").expect("a schema");
    let mut live = volume(json!({"claimRef": {"name": "data", "uid": "1"}}));
    record_managers_on_create(schema, &mut live, &field_manager("binder", "v1", T1));
    let configuration = volume(json!({"claimRef": {"namespace": "default"}}));
    let merged_volume =
        apply_configuration(schema, Some(&live), &configuration, &field_manager("me", "v1", T2), false)
            .expect("no conflict");
    assert_eq!(
        merged_volume["spec"]["claimRef"],
        json!({"name": "data", "uid": "1", "namespace": "default"})
    );
}

#[test]
fn empty_protocol_identifies_the_tcp_port() {
    let container = json!({"name": "a", "ports": [{"containerPort": 80, "protocol": ""}]});
    for (kind, spec, ports_pointer) in [
        ("Service", json!({"ports": [{"port": 80, "protocol": ""}]}), "/spec/ports"),
        ("Pod", json!({"containers": [container]}), "/spec/containers/0/ports"),
    ] {
        let schema = MergeSchema::for_built_in_kind("v1", kind).expect("a schema");
        let configuration =
            json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec});
        let manager = field_manager("me", "v1", T1);
        let mut live = apply_configuration(schema, None, &configuration, &manager, false).expect("created");
        // The API server stores the object with its defaults.
        live.pointer_mut(ports_pointer).expect("ports")[0]["protocol"] = "TCP".into();
        let new =
            apply_configuration(schema, Some(&live), &configuration, &manager, false).expect("no conflict");
        assert_eq!(new.pointer(ports_pointer), configuration.pointer(ports_pointer), "{kind}");
    }
}

#[test]
fn conflicting_apply_needs_force() {
    let configuration = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"},
        "spec": {"replicas": 3}});
    let mut live = deployment(json!(1), "x");
    record_managers_on_create(
        deployment_schema(),
        &mut live,
        &field_manager("kubectl-create", "apps/v1", T1),
    );
    let manager = field_manager("me", "apps/v1", T2);
    let error = apply_configuration(deployment_schema(), Some(&live), &configuration, &manager, false)
        .expect_err("another's field");
    let conflict = ApplyConflict {
        manager: format!("\"kubectl-create\" using apps/v1 at {T1}"),
        field: ".spec.replicas".to_owned(),
    };
    assert_eq!(error, ApplyError::Conflicts(vec![conflict]));
    let forced_object = apply_configuration(deployment_schema(), Some(&live), &configuration, &manager, true)
        .expect("forced");
    assert_eq!(forced_object["spec"]["replicas"], 3);
    assert!(managed_fields_of(&forced_object, "kubectl-create")["f:spec"].get("f:replicas").is_none());
    assert_eq!(managed_fields_of(&forced_object, "me"), json!({"f:spec": {"f:replicas": {}}}));
    let repeated_result = apply_configuration(
        deployment_schema(),
        Some(&forced_object),
        &configuration,
        &field_manager("me", "apps/v1", "2027"),
        false,
    );
    assert_eq!(repeated_result, Ok(forced_object.clone()));
    // Fields that the manager no longer applies are removed if nobody else manages them.
    let smaller_configuration = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a", "labels": {"b": "c"}}});
    let remaining_object = apply_configuration(
        deployment_schema(),
        Some(&forced_object),
        &smaller_configuration,
        &manager,
        false,
    )
    .expect("applied");
    assert!(
        remaining_object["spec"].get("replicas").is_none()
            && remaining_object["spec"].get("template").is_some()
    );
    assert_eq!(remaining_object["metadata"]["labels"], json!({"app": "a", "b": "c"}));
    assert_eq!(remaining_object["metadata"]["uid"], "1");
}

#[test]
fn list_items_are_identified_by_all_keys() {
    let schema = MergeSchema::for_built_in_kind("v1", "Service").expect("a schema");
    let service = |ports: Value| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": {"ports": ports}});
    let manager_named = |manager| field_manager(manager, "v1", T1);
    let tcp = service(json!([{"port": 53, "name": "tcp"}]));
    let live = apply_configuration(schema, None, &tcp, &manager_named("one"), false).expect("made");
    let udp = service(json!([{"port": 53, "protocol": "UDP", "name": "udp"}]));
    let merged_service =
        apply_configuration(schema, Some(&live), &udp, &manager_named("two"), false).expect("no conflict");
    assert_eq!(
        merged_service["spec"]["ports"],
        json!([{"port": 53, "name": "tcp"}, {"port": 53, "protocol": "UDP", "name": "udp"}])
    );
    let empty_configuration = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}});
    let remaining_service = apply_configuration(
        schema,
        Some(&merged_service),
        &empty_configuration,
        &manager_named("one"),
        false,
    )
    .expect("applied");
    assert_eq!(remaining_service["spec"]["ports"], json!([{"port": 53, "protocol": "UDP", "name": "udp"}]));
}

#[test]
fn kubectl_takes_over_client_side_apply() {
    let mut live = deployment(json!(2), "x");
    let last_applied = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a", "namespace": "default"},
        "spec": {"replicas": 2}});
    live["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/last-applied-configuration": last_applied.to_string()});
    record_managers_on_create(
        deployment_schema(),
        &mut live,
        &field_manager("kubectl-client-side-apply", "apps/v1", T1),
    );
    let mut configuration = last_applied.clone();
    configuration["spec"]["replicas"] = 5.into();
    let applied_object = apply_configuration(
        deployment_schema(),
        Some(&live),
        &configuration,
        &field_manager("kubectl", "apps/v1", T2),
        false,
    )
    .expect("taken over");
    assert_eq!(applied_object["spec"]["replicas"], 5);
    let annotation =
        applied_object["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"]
            .as_str();
    assert_eq!(annotation.and_then(|text| serde_json::from_str(text).ok()), Some(configuration.clone()));
    let other_manager_result = apply_configuration(
        deployment_schema(),
        Some(&live),
        &configuration,
        &field_manager("helm", "apps/v1", T2),
        false,
    );
    assert!(matches!(other_manager_result, Err(ApplyError::Conflicts(_))));
    live["spec"]["replicas"] = 3.into();
    let result = apply_configuration(
        deployment_schema(),
        Some(&live),
        &configuration,
        &field_manager("kubectl", "apps/v1", T2),
        false,
    );
    assert!(matches!(result, Err(ApplyError::Conflicts(_))), "another manager changed it since");
}

#[test]
fn managed_fields_can_be_reset() {
    let mut live = deployment(json!(1), "x");
    record_managers_on_create(deployment_schema(), &mut live, &field_manager("one", "apps/v1", T1));
    for reset_value in [json!([]), json!([{}])] {
        let mut new = live.clone();
        new["metadata"]["managedFields"] = reset_value;
        record_managers_on_update(deployment_schema(), &live, &mut new, &field_manager("two", "apps/v1", T2));
        assert!(new["metadata"].get("managedFields").is_none());
        let mut next_update = new.clone();
        next_update["spec"]["replicas"] = 9.into();
        record_managers_on_update(
            deployment_schema(),
            &new,
            &mut next_update,
            &field_manager("two", "apps/v1", T2),
        );
        assert!(next_update["metadata"].get("managedFields").is_none());
        let configuration = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"}, "spec": {"replicas": 9}});
        let applied_object = apply_configuration(
            deployment_schema(),
            Some(&next_update),
            &configuration,
            &field_manager("me", "apps/v1", T2),
            false,
        )
        .expect("no change");
        assert!(
            managed_fields_of(&applied_object, "before-first-apply")["f:spec"].get("f:replicas").is_some()
        );
    }
    // Malformed entries do not replace the recorded ones.
    let mut new = live.clone();
    new["metadata"]["managedFields"] = json!([{"operation": "Guess"}]);
    record_managers_on_update(deployment_schema(), &live, &mut new, &field_manager("two", "apps/v1", T2));
    assert_eq!(new, live);
}

#[test]
fn oldest_update_entries_are_merged() {
    let mut live = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {}});
    let schema = MergeSchema::for_built_in_kind("v1", "ConfigMap").expect("a schema");
    for i in 0..20 {
        let mut new = live.clone();
        new["data"][format!("key{i}")] = "v".into();
        let (name, time) = (format!("m{i}"), format!("2026-11-24T15:00:{i:02}Z"));
        match i {
            0 => record_managers_on_create(schema, &mut new, &field_manager(&name, "v1", &time)),
            _ => record_managers_on_update(schema, &live, &mut new, &field_manager(&name, "v1", &time)),
        }
        live = new;
    }
    let entries = live["metadata"]["managedFields"].as_array().expect("entries");
    assert_eq!(entries.len(), 10);
    assert_eq!(entries[0]["manager"], "ancient-changes");
    assert_eq!(managed_fields_of(&live, "ancient-changes")["f:data"].as_object().map(|f| f.len()), Some(12));
}

#[test]
fn unknown_fields_are_reported_with_their_path() {
    let mut configuration = deployment(json!(1), "x");
    configuration["spec"]["template"]["spec"]["containers"][0]["imagee"] = "y".into();
    configuration["spec"]["template"]["spec"]["containers"][0]["env"] =
        json!([{"name": "A"}, {"name": "A"}, {}]);
    let result = apply_configuration(
        deployment_schema(),
        None,
        &configuration,
        &field_manager("me", "apps/v1", T1),
        false,
    );
    let Err(ApplyError::Invalid(messages)) = result else { panic!("{result:?}") };
    let container = ".spec.template.spec.containers[name=\"a\"]";
    assert_eq!(messages[0], format!("{container}.env: duplicate entries for key [name=\"A\"]"));
    assert_eq!(messages[1], format!("{container}.imagee: field not declared in schema"));
    assert_eq!(messages.len(), 2, "the item without a name has the key \"\"");
}

/// The schema of a custom resource that uses every list and map type.
fn custom_schema() -> MergeSchema<'static> {
    static SCHEMA: std::sync::LazyLock<StructuralSchema> = std::sync::LazyLock::new(|| {
        let item = json!({"type": "object", "properties": {"n": {"type": "string", "default": "x"},
            "a": {"type": "integer"}, "m": {"type": "object", "additionalProperties": {"type": "integer"}}}});
        StructuralSchema::from_json(
            &json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
                "a": {"type": "integer"}, "b": {"type": "integer"},
                "m": {"type": "object", "additionalProperties": {"type": "integer"}},
                "list": {"type": "array", "items": {"type": "integer"}},
                "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
                "map": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["n"], "items": item},
                "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                "whole": {"type": "object", "x-kubernetes-map-type": "atomic", "properties": {"a": {"type": "integer"}}},
            }}}}),
        )
    });
    MergeSchema::for_custom_resource(&SCHEMA)
}

fn any_apply_configuration() -> impl Strategy<Value = Value> {
    let small = || 0..3_i64;
    let map = || prop::collection::btree_map("[ab]", small(), 1..3).prop_map(|map| json!(map));
    let item = ("[xyz]", prop::option::of(small()), prop::option::of(map())).prop_map(|(n, a, m)| {
        let mut item = json!({"n": n});
        a.into_iter().for_each(|a| item["a"] = a.into());
        m.into_iter().for_each(|m| item["m"] = m);
        (item["n"].to_string(), item)
    });
    let items = prop::collection::btree_map("[xyz]", item, 1..4).prop_map(|map| {
        let unique_items: std::collections::BTreeMap<String, Value> = map.into_values().collect();
        json!(unique_items.into_values().collect::<Vec<_>>())
    });
    let set = prop::collection::btree_set("[pqr]", 1..3).prop_map(|set| json!(set));
    let list = prop::collection::vec(small(), 1..3).prop_map(|list| json!(list));
    let field = prop_oneof![
        ("(a|b)", small()).prop_map(|(n, v)| (n, json!(v))),
        map().prop_map(|v| ("m".to_owned(), v)),
        map().prop_map(|v| ("any".to_owned(), v)),
        list.prop_map(|v| ("list".to_owned(), v)),
        set.prop_map(|v| ("set".to_owned(), v)),
        items.prop_map(|v| ("map".to_owned(), v)),
        small().prop_map(|v| ("whole".to_owned(), json!({"a": v}))),
    ];
    prop::collection::btree_map("[0-9]", field, 0..6).prop_map(|fields| {
        let spec: serde_json::Map<String, Value> = fields.into_values().collect();
        let mut object = json!({"apiVersion": "x/v1", "kind": "X", "metadata": {"name": "a"}});
        if !spec.is_empty() {
            object["spec"] = spec.into();
        }
        object
    })
}

fn apply_custom_object(
    live: Option<&Value>,
    configuration: &Value,
    manager: &str,
    force: bool,
) -> Result<Value, ApplyError> {
    apply_configuration(custom_schema(), live, configuration, &field_manager(manager, "x/v1", T1), force)
}

/// Returns the object without managed fields, with lists of the types `set` and `map` sorted.
fn normalize_object(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(meta) = object["metadata"].as_object_mut() {
        meta.remove("managedFields");
    }
    for list in ["set", "map"] {
        if let Some(list) = object["spec"].get_mut(list).and_then(Value::as_array_mut) {
            list.sort_by_key(|item| item.get("n").unwrap_or(item).to_string());
        }
    }
    if object.get("spec").is_some_and(|spec| spec.as_object().is_none_or(|spec| spec.is_empty())) {
        object.as_object_mut().expect("an object").remove("spec");
    }
    object
}

/// Whether the object contains every field that has a manager.
fn has_all_managed_fields(object: &Value) -> bool {
    let collected_fields = compare::collect_fields(custom_schema(), object);
    let mut existing_fields =
        compare::compare_objects(custom_schema(), &json!({}), object).added.union(&collected_fields);
    existing_fields = existing_fields.union(&collected_fields);
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    entries.iter().all(|entry| {
        FieldSet::decode(&entry["fieldsV1"]).is_some_and(|set| set.difference(&existing_fields).is_empty())
    })
}

/// Whether the object contains every field of the configuration.
fn contains_configuration(object: &Value, configuration: &Value) -> bool {
    let difference = compare::compare_objects(custom_schema(), object, configuration);
    difference.added.is_empty() && difference.modified.is_empty()
}

proptest! {
    #[test]
    fn apply_is_idempotent(a in any_apply_configuration(), b in any_apply_configuration()) {
        let one = apply_custom_object(None, &a, "one", false).expect("made");
        let two = apply_custom_object(Some(&one), &b, "two", true).expect("forced");
        let second_result = apply_configuration(custom_schema(), Some(&two), &b, &field_manager("two", "x/v1", T2), false);
        prop_assert_eq!(second_result, Ok(two));
    }

    #[test]
    fn apply_sets_its_fields_and_keeps_others(a in any_apply_configuration(), b in any_apply_configuration()) {
        let one = apply_custom_object(None, &a, "one", false).expect("made");
        let two = apply_custom_object(Some(&one), &b, "two", true).expect("forced");
        prop_assert!(contains_configuration(&two, &b), "{two}");
        prop_assert!(has_all_managed_fields(&two), "{two}");
        let remaining_fields = FieldSet::decode(&managed_fields_of(&two, "one")).unwrap_or_default();
        let old_fields = compare::collect_fields(custom_schema(), &a);
        let difference = compare::compare_objects(custom_schema(), &one, &two);
        prop_assert!(difference.removed.is_empty(), "{two}");
        let unmanaged = json!({"apiVersion": "", "kind": "", "metadata": {"name": ""}});
        let lost_fields = old_fields.clone().difference(&remaining_fields).difference(&difference.modified);
        let lost_fields = lost_fields.difference(&compare::collect_fields(custom_schema(), &unmanaged));
        prop_assert!(lost_fields.is_empty(), "{lost_fields:?}");
        prop_assert!(contains_configuration(&one, &a) && has_all_managed_fields(&one));
    }

    #[test]
    fn applies_without_conflict_commute(a in any_apply_configuration(), b in any_apply_configuration()) {
        let first = apply_custom_object(None, &a, "one", false).expect("made");
        let other = apply_custom_object(None, &b, "two", false).expect("made");
        let (ab, ba) = (apply_custom_object(Some(&first), &b, "two", false), apply_custom_object(Some(&other), &a, "one", false));
        prop_assert_eq!(ab.is_ok(), ba.is_ok());
        if let (Ok(ab), Ok(ba)) = (ab, ba) {
            prop_assert_eq!(normalize_object(&ab), normalize_object(&ba));
            prop_assert_eq!(managed_fields_of(&ab, "one"), managed_fields_of(&ba, "one"));
            prop_assert_eq!(managed_fields_of(&ab, "two"), managed_fields_of(&ba, "two"));
        }
    }

    #[test]
    fn fields_no_longer_applied_are_removed(a in any_apply_configuration(), b in any_apply_configuration()) {
        let one = apply_custom_object(None, &a, "one", false).expect("made");
        let second = apply_custom_object(Some(&one), &b, "one", false).expect("no conflict with oneself");
        prop_assert_eq!(normalize_object(&second), normalize_object(&apply_custom_object(None, &b, "one", false).expect("made")));
    }

    #[test]
    fn updates_track_managed_fields(a in any_apply_configuration(), b in any_apply_configuration(), c in any_apply_configuration()) {
        let schema = custom_schema();
        let mut one = a.clone();
        record_managers_on_create(schema, &mut one, &field_manager("one", "x/v1", T1));
        let mut two = b.clone();
        record_managers_on_update(schema, &one, &mut two, &field_manager("two", "x/v1", T1));
        prop_assert!(has_all_managed_fields(&two), "{two}");
        prop_assert_eq!(normalize_object(&two), normalize_object(&b));
        let three = apply_custom_object(Some(&two), &c, "three", true).expect("forced");
        prop_assert!(contains_configuration(&three, &c) && has_all_managed_fields(&three), "{three}");
        prop_assert!(compare::compare_objects(schema, &two, &three).removed.is_empty());
    }
}

#[test]
fn atomic_fields_are_not_merged_by_policies() {
    let kind = crate::find_builtin_by_resource("apps", "v1", "deployments").expect("deployments");
    let live =
        json!({"spec": {"replicas": 1, "template": {"spec": {"containers": [{"name": "a", "image": "x"}]}}}});
    let configuration =
        json!({"spec": {"template": {"spec": {"containers": [{"name": "a", "tty": true}, {"name": "b"}]}}}});
    let merged_object =
        super::merge_apply_configuration(kind.merge_schema(), &live, &configuration).expect("merged");
    let containers = json!([{"name": "a", "image": "x", "tty": true}, {"name": "b"}]);
    assert_eq!(
        merged_object["spec"],
        json!({"replicas": 1, "template": {"spec": {"containers": containers}}})
    );
    let configuration = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}});
    assert_eq!(
        super::merge_apply_configuration(kind.merge_schema(), &live, &configuration),
        Err(super::AtomicFieldError(".spec.selector".to_owned()))
    );
}
