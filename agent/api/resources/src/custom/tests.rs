//! Property tests and examples for validating, pruning and defaulting custom resources.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::validation_rules::{ValidationRules, is_excessive_cost};
use super::{prune, structural, validate};
use crate::schema::StructuralSchema;

/// Generates schemas, some of which are structural.
fn any_schema() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(json!({"type": "string", "default": "x", "maxLength": 3})),
        Just(json!({"type": "integer", "minimum": 2, "default": 5})),
        Just(json!({"type": "boolean", "nullable": true})),
        Just(json!({"x-kubernetes-int-or-string": true})),
        Just(json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})),
        Just(json!({"type": "string", "enum": ["a", "b"], "pattern": "^a"})),
        Just(json!({"$ref": "#"})),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            prop::collection::btree_map("[a-d]", inner.clone(), 0..4)
                .prop_map(|p| json!({"type": "object", "properties": p, "default": {}})),
            inner.clone().prop_map(|s| json!({"type": "array", "items": s, "x-kubernetes-list-type": "set"})),
            inner.clone().prop_map(|s| json!({"type": "object", "additionalProperties": s})),
            (inner.clone(), inner).prop_map(
                |(a, b)| json!({"type": "object", "anyOf": [a.clone()], "oneOf": [b, a.clone()], "not": a})
            ),
        ]
    })
}

fn any_object() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (-5_i64..10).prop_map(Value::from),
        "[a-d]{0,4}".prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 32, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map("[a-e]", inner, 0..4)
                .prop_map(|f| Value::Object(f.into_iter().collect())),
        ]
    })
}

proptest! {
    #[test]
    fn pruning_and_defaulting_are_idempotent(schema in any_schema(), mut object in any_object()) {
        structural::validate_structural_schema(&schema, "schema", false);
        let structural_schema = StructuralSchema::from_json(&schema);
        prune::prune_object(&structural_schema, &mut object, &mut Vec::new());
        let pruned_object = object.clone();
        let mut unknown_paths = Vec::new();
        prune::prune_object(&structural_schema, &mut object, &mut unknown_paths);
        prop_assert_eq!(&object, &pruned_object);
        prop_assert_eq!(unknown_paths, Vec::<String>::new());
        structural_schema.apply_defaults(&mut object);
        let complete_object = object.clone();
        structural_schema.apply_defaults(&mut object);
        prop_assert_eq!(&object, &complete_object);
        validate::validate_object(&structural_schema, &object, None);
    }

    #[test]
    fn defaults_of_valid_schemas_have_no_unknown_fields(schema in any_schema()) {
        let schema = json!({"type": "object", "properties": {"a": schema}});
        if structural::validate_structural_schema(&schema, "s", false).is_empty() {
            let structural_schema = StructuralSchema::from_json(&schema);
            let mut object = json!({});
            structural_schema.apply_defaults(&mut object);
            let mut unknown_paths = Vec::new();
            prune::prune_object(&structural_schema, &mut object, &mut unknown_paths);
            prop_assert_eq!(unknown_paths, Vec::<String>::new());
        }
    }
}

#[test]
fn oversized_schemas_are_refused() {
    let mut nested_schema = json!({"type": "string"});
    for _ in 0..90 {
        nested_schema = json!({"type": "object", "properties": {"a": nested_schema}});
    }
    let causes = structural::validate_structural_schema(&nested_schema, "s", false);
    assert!(causes.iter().any(|c| c.message == "Forbidden: the schema nests too deep"), "{causes:?}");
    let properties: serde_json::Map<String, Value> =
        (0..60_000).map(|i| (format!("f{i}"), json!({"type": "string"}))).collect();
    let causes = structural::validate_structural_schema(
        &json!({"type": "object", "properties": properties}),
        "s",
        false,
    );
    assert!(causes.iter().any(|c| c.message == "Forbidden: the schema is too big"));
    // The first expression would need much memory. The last one needs exponential time in backtracking
    // engines.
    let pattern = |p: &str| json!({"type": "object", "properties": {"a": {"type": "string", "pattern": p}}});
    assert_eq!(structural::validate_structural_schema(&pattern("(a{1000}){1000}"), "s", false).len(), 1);
    assert_eq!(structural::validate_structural_schema(&pattern("("), "s", false).len(), 1);
    assert!(structural::validate_structural_schema(&pattern("^(a+)+$"), "s", false).is_empty());
    let structural_schema = StructuralSchema::from_json(&pattern("^(a+)+$"));
    let object = json!({"a": format!("{}!", "a".repeat(100_000))});
    assert_eq!(validate::validate_object(&structural_schema, &object, None).len(), 1);
}

#[test]
fn nested_any_of_validation_is_bounded() {
    let mut schema = json!({"minProperties": 1});
    for _ in 0..40 {
        schema = json!({"anyOf": [schema.clone(), schema.clone()]});
        if schema.to_string().len() > 100_000 {
            break;
        }
    }
    schema["type"] = "object".into();
    let structural_schema = StructuralSchema::from_json(&schema);
    assert!(!validate::validate_object(&structural_schema, &json!({}), None).is_empty());
}

#[test]
fn one_of_errors_match_upstream() {
    let structural_schema = StructuralSchema::from_json(&json!({"type": "object",
        "properties": {"a": {"type": "string"}, "b": {"type": "string"}},
        "oneOf": [{"required": ["a"]}, {"required": ["b"]}]}));
    let messages_for = |object: Value| {
        let causes = validate::validate_object(&structural_schema, &object, None);
        causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect::<Vec<_>>()
    };
    assert_eq!(messages_for(json!({"a": "x"})), Vec::<String>::new());
    assert_eq!(
        messages_for(json!({"a": "x", "b": "y"})),
        [
            r#"<nil>: Invalid value: "": "" must validate one and only one schema (oneOf). Found 2 valid alternatives"#
        ]
    );
    assert_eq!(
        messages_for(json!({})),
        [
            r#"<nil>: Invalid value: "": "" must validate one and only one schema (oneOf). Found none valid"#,
            "a: Required value",
        ]
    );
}

#[test]
fn unchanged_invalid_fields_are_accepted() {
    let short_string = json!({"type": "string", "maxLength": 2});
    let schema = json!({"type": "object", "properties": {
        "a": short_string, "b": short_string,
        "list": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"type": "object", "properties": {"k": {"type": "string"}, "v": short_string}}},
        "plain": {"type": "array", "items": short_string},
        "ruled": {"type": "object", "properties": {"n": {"type": "integer"}, "m": {"type": "integer"}},
            "x-kubernetes-validations": [{"rule": "self.n < 3"}, {"rule": "oldSelf.m <= self.m"}]}}});
    let structural_schema = StructuralSchema::from_json(&schema);
    let rules = ValidationRules::compile(&structural_schema, &schema).expect("rules");
    let old = json!({"a": "long", "list": [{"k": "x", "v": "long"}, {"k": "y", "v": "long"}], "plain": ["long"],
        "ruled": {"n": 5, "m": 1}});
    let failing_fields = |change: fn(&mut Value)| {
        let mut new = old.clone();
        change(&mut new);
        let causes = validate::validate_object(&structural_schema, &new, Some(&old));
        let causes = causes.into_iter().chain(rules.evaluate(&structural_schema, &new, Some(&old)));
        causes.map(|cause| cause.field).collect::<Vec<_>>()
    };
    assert_eq!(failing_fields(|new| new["b"] = "ok".into()), Vec::<String>::new());
    assert_eq!(failing_fields(|new| new["b"] = "long".into()), ["b"]);
    // Items of a list map are matched by key, not by position.
    assert_eq!(failing_fields(|new| new["list"] = json!([{"k": "y", "v": "long"}])), Vec::<String>::new());
    assert_eq!(failing_fields(|new| new["list"] = json!([{"k": "y", "v": "other"}])), ["list[0].v"]);
    // Items without keys cannot be matched, so all of them are validated.
    assert_eq!(failing_fields(|new| new["plain"] = json!(["long", "ok"])), ["plain[0]"]);
    assert_eq!(failing_fields(|new| new["ruled"]["m"] = 2.into()), ["ruled"]);
    assert_eq!(failing_fields(|new| new["ruled"] = json!({"n": 1, "m": 0})), ["ruled"]);
}

/// Returns the errors in a schema, each with its field path.
fn schema_errors(schema: &Value, has_status: bool) -> Vec<String> {
    let causes = structural::validate_structural_schema(schema, "s", has_status);
    causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

#[test]
fn schemas_valid_upstream_are_accepted() {
    let field = |schema: Value| json!({"type": "object", "properties": {"a": schema}});
    for schema in [
        // From the CRDs of snapshot.storage.k8s.io.
        field(json!({"type": "string", "x-kubernetes-int-or-string": true, "pattern": "^[0-9]+$"})),
        field(
            json!({"type": "object", "additionalProperties": true, "properties": {"b": {"type": "string"}}}),
        ),
        field(json!({"type": "object", "additionalProperties": false})),
        field(json!({"type": "string", "anyOf": [{"type": "integer"}, {"type": "string"}]})),
        field(json!({"x-kubernetes-int-or-string": true,
            "allOf": [{"anyOf": [{"type": "integer"}, {"type": "string"}]}, {"pattern": "a"}]})),
        // Only at the root, fields in `oneOf` and similar must be declared outside of it.
        field(json!({"type": "object", "oneOf": [{"required": ["b"], "properties": {"b": {}}}]})),
        field(json!({"type": "string", "minLength": -1, "id": "", "$ref": "", "definitions": {}})),
        json!({"type": "object", "properties": {"metadata": {"type": "object", "description": "", "title": "",
            "properties": {"name": {"type": "string", "maxLength": 5}}}}}),
        // The schema of an embedded resource can describe its metadata.
        field(json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "metadata": {"type": "object", "description": "Labels of pods.", "properties": {
                "labels": {"type": "object", "additionalProperties": {"type": "string"}}}},
            "spec": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}})),
        json!({"type": "object", "properties": {"b": {"type": "string"}}, "oneOf": [{"properties": {"b": {"enum": ["c"]}}}]}),
    ] {
        assert_eq!(schema_errors(&schema, false), Vec::<String>::new(), "{schema}");
    }
}

#[test]
fn schemas_invalid_upstream_are_refused() {
    let field = |schema: Value| json!({"type": "object", "properties": {"a": schema}});
    let text = json!({"type": "string"});
    for (schema, expected) in [
        (
            json!({"type": "object", "additionalProperties": true}),
            "s.additionalProperties: Forbidden: must not be used at the root",
        ),
        (
            field(json!({"type": "object", "additionalProperties": text, "properties": {"b": text}})),
            "s.properties[a].additionalProperties: Forbidden: additionalProperties and properties are mutual exclusive",
        ),
        (
            json!({"type": "object", "properties": {"b": {"type": "object", "additionalProperties": text}},
                "anyOf": [{"properties": {"b": {"properties": {"c": {"minLength": 1}}}}}]}),
            "s.properties[b].properties[c]: Required value: because it is defined in \
             s.anyOf[0].properties[b].properties[c]",
        ),
        (
            json!({"type": "object", "properties": {"kind": {"type": "string", "default": "X"}}}),
            "s.properties[kind].default: Forbidden: must not be set in top-level kind",
        ),
        (
            json!({"type": "object", "properties": {"metadata": {"type": "object", "description": "x"}}}),
            "s.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but \
             metadata is implicitly specified",
        ),
        (
            field(
                json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
                "items": {"type": "object", "required": ["k"], "properties": {"k": {"type": "string", "nullable": true}}}}),
            ),
            "s.properties[a].items.properties[k].nullable: Forbidden: this property is in x-kubernetes-list-map-keys, \
             so it cannot be nullable",
        ),
        (
            field(
                json!({"type": "integer", "default": 5, "x-kubernetes-validations": [{"rule": "self < 3"}]}),
            ),
            "s.properties[a].default: Invalid value: \"integer\": failed rule: self < 3",
        ),
    ] {
        assert_eq!(schema_errors(&schema, false), [expected], "{schema}");
    }
    let any_of_schema = json!({"type": "object", "properties": {"b": text}, "anyOf": [{"required": ["b"]}]});
    assert_eq!(schema_errors(&any_of_schema, false), Vec::<String>::new());
    let messages = schema_errors(&any_of_schema, true);
    assert!(
        messages[0].contains("fields are allowed at the root of the schema if the status subresource"),
        "{messages:?}"
    );
}

#[test]
fn unknown_fields_are_pruned_as_upstream() {
    let prune_object = |schema: Value, mut object: Value| {
        prune::prune_object(&StructuralSchema::from_json(&schema), &mut object, &mut Vec::new());
        object
    };
    let object = json!({"a": {"b": {"c": 1}, "d": 2}});
    let map_schema =
        json!({"type": "object", "properties": {"a": {"type": "object", "additionalProperties": true}}});
    let mut stored_object = json!({"a": {"b": {"c": 1}, "list": [{"c": 1}]}, "unknown": 1});
    prune::prune_stored(&StructuralSchema::from_json(&map_schema), &mut stored_object);
    assert_eq!(stored_object, json!({"a": {"b": {"c": 1}, "list": [{"c": 1}]}}));
    assert_eq!(prune_object(map_schema, object), json!({"a": {"b": {}, "d": 2}}));
    let list_schema = json!({"type": "object", "properties": {"a": {"type": "array", "x-kubernetes-preserve-unknown-fields": true,
        "items": {"type": "object", "properties": {"b": {"type": "object"}}}}}});
    let object = json!({"a": [{"b": {"gone": 1}, "c": 1}]});
    assert_eq!(prune_object(list_schema, object), json!({"a": [{"b": {}, "c": 1}]}));
    let structural_schema = StructuralSchema::from_json(
        &json!({"type": "object", "properties": {"a": {"type": "object", "additionalProperties": false}}}),
    );
    let causes = validate::validate_object(&structural_schema, &json!({"a": {"b": 1}}), None);
    assert_eq!(causes[0].field, "a.b");
}

#[test]
fn rules_over_unlimited_nested_lists_are_refused() {
    let errors = |outer_limit: Option<u64>, inner_limit: Option<u64>| {
        let row = json!({"type": "array", "maxItems": inner_limit, "items": {"type": "string"},
            "x-kubernetes-validations": [{"rule": "self.all(cell, cell != '')"}]});
        let rows = json!({"type": "array", "maxItems": outer_limit, "items": row});
        schema_errors(&json!({"type": "object", "properties": {"rows": rows}}), false).join("; ")
    };
    assert!(
        errors(None, None)
            .contains("rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x")
    );
    assert!(errors(Some(10), None).contains("more than 4x"));
    assert_eq!(errors(Some(1), None), "");
    assert_eq!(errors(Some(1000), Some(1000)), "");
}

#[test]
fn error_names_the_rule_that_exceeds_the_cost_limit() {
    const RULE: &str = "self.all(a, self.all(b, a == b))";
    let source =
        json!({"type": "array", "items": {"type": "integer"}, "x-kubernetes-validations": [{"rule": RULE}]});
    let schema = StructuralSchema::from_json(&source);
    let causes =
        ValidationRules::compile(&schema, &source).unwrap().evaluate(&schema, &json!(vec![1; 725]), None);
    assert!(causes[0].message.ends_with(&format!("call cost exceeds limit for rule: {RULE}")), "{causes:?}");
}

#[test]
fn rules_at_the_root_can_read_undeclared_metadata() {
    let source = json!({"type": "object", "properties": {"owner": {"type": "string"}},
        "x-kubernetes-validations": [{"rule": "self.metadata.name.startsWith(self.owner)"}]});
    assert_eq!(schema_errors(&source, false), [""; 0]);
    let schema = StructuralSchema::from_json(&source);
    let rules = ValidationRules::compile_root(&schema, &source).unwrap();
    let violations =
        |name: &str| rules.evaluate(&schema, &json!({"metadata": {"name": name}, "owner": "a"}), None).len();
    assert_eq!((violations("ab"), violations("ba")), (0, 1));
}

#[test]
fn rules_at_the_root_can_read_more_metadata_than_is_declared() {
    let metadata = json!({"type": "object", "properties": {"name": {"type": "string", "maxLength": 9}}});
    let source = json!({"type": "object", "properties": {"metadata": metadata},
        "x-kubernetes-validations": [{"rule": "!has(self.metadata.generateName)"}]});
    assert_eq!(schema_errors(&source, false), [""; 0]);
}

#[test]
fn version_can_be_added_to_a_stored_definition_with_an_expensive_rule() {
    let kind = crate::find_builtin_by_kind("apiextensions.k8s.io/v1", "CustomResourceDefinition").unwrap();
    let row = json!({"type": "array", "items": {"type": "string"},
        "x-kubernetes-validations": [{"rule": "self.all(cell, cell != '')"}]});
    let schema = json!({"type": "object", "properties": {"rows": {"type": "array", "items": row}}});
    let old = json!({"spec": {"versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}});
    let mut new = old.clone();
    let added_version = json!({"name": "v2", "schema": {"openAPIV3Schema": {"type": "object"}}});
    new["spec"]["versions"].as_array_mut().unwrap().push(added_version);
    assert!(kind.validate(&new, None).iter().any(is_excessive_cost));
    assert!(!kind.validate(&new, Some(&old)).iter().any(is_excessive_cost));
}

#[test]
fn only_a_missing_conversion_gets_the_default_strategy() {
    for (conversion, expected) in
        [(Value::Null, json!({"strategy": "None"})), (json!({"webhook": {}}), json!({}))]
    {
        let mut definition = json!({"spec": {"conversion": conversion}});
        super::definition::set_crd_defaults(&mut definition);
        assert_eq!(definition["spec"]["conversion"], expected);
    }
}
