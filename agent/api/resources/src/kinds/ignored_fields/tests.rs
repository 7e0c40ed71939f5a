//! Proves that each field in the schemas of pods, Services, workloads and volumes has a decision in
//! `decisions.txt`, and that the code and the manual agree with it.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::IGNORED_FIELDS;
use crate::schema::{StructuralSchema, ValueType, builtin};
use crate::{KindDescriptor, builtin_kinds, object_warnings};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
const KINDS: &str = "Pod PodTemplate Service Deployment ReplicaSet ReplicationController StatefulSet DaemonSet Job \
                     CronJob PersistentVolume PersistentVolumeClaim StorageClass";
const MANUAL_HEADING: &str = "## Fields without effect";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Handling {
    /// The source file with this path reads the field.
    ReadBy(&'static str),
    Warning,
    Refused,
    OtherPrograms,
}

#[derive(Debug)]
struct Decision {
    type_name: &'static str,
    field: &'static str,
    handling: Handling,
    /// The fields of the enclosing object with which the warning is given, if it is not always given.
    condition: Option<Value>,
}

impl Decision {
    fn applies_to(&self, occurrence: &FieldOccurrence) -> bool {
        (self.type_name, self.field) == (occurrence.type_name, occurrence.field)
    }
}

fn decisions() -> Vec<Decision> {
    let (mut decisions, mut handling) = (Vec::new(), None);
    for line in
        include_str!("decisions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some(section) = line.strip_prefix('[') {
            handling = Some(match section.trim_end_matches(']') {
                "warning" => Handling::Warning,
                "refused" => Handling::Refused,
                "other programs" => Handling::OtherPrograms,
                path => Handling::ReadBy(path),
            });
            continue;
        }
        let (line, condition) = match line.split_once(" if ") {
            Some((line, condition)) => (line, Some(serde_json::from_str::<Value>(condition).unwrap())),
            None => (line, None),
        };
        let (types, fields) = line.split_once(": ").expect(line);
        for type_name in types.split(' ') {
            for field in fields.split(' ') {
                let (handling, condition) = (handling.unwrap(), condition.clone());
                decisions.push(Decision { type_name, field, handling, condition });
            }
        }
    }
    decisions
}

/// A field at one of its paths in a kind. Each list in the path stands for its first item.
struct FieldOccurrence {
    kind: &'static KindDescriptor,
    type_name: &'static str,
    field: &'static str,
    schema: &'static StructuralSchema,
    path: String,
}

impl FieldOccurrence {
    /// An object that has only this field, or the fields of the condition in its place.
    fn sample_object(&self, condition: Option<&Value>) -> Value {
        let mut fields = json!({self.field: sample_value(self.schema)});
        fields
            .as_object_mut()
            .unwrap()
            .extend(condition.and_then(Value::as_object).cloned().unwrap_or_default());
        self.path.rsplit('.').skip(1).fold(fields, |value, name| match name.strip_suffix("[0]") {
            Some(list) => json!({list: [value]}),
            None => json!({name: value}),
        })
    }
}

fn sample_value(schema: &StructuralSchema) -> Value {
    match (schema.value_type, &schema.items, schema.additional_schema()) {
        (_, Some(items), _) => json!([sample_value(items)]),
        (_, _, Some(values)) => json!({"a": sample_value(values)}),
        (ValueType::Object, ..) => schema
            .fields()
            .iter()
            .map(|field| (field.name.to_string(), sample_value(&field.schema)))
            .collect(),
        (ValueType::Boolean, ..) => json!(true),
        (ValueType::Int32 | ValueType::Int64, ..) => json!(1),
        _ => json!("1"),
    }
}

fn find_kind(name: &str) -> &'static KindDescriptor {
    builtin_kinds().iter().find(|kind| kind.kind == name).expect(name)
}

/// All fields of the kinds, except those inside a field that is always refused or always has a warning.
fn field_occurrences(decisions: &[Decision]) -> Vec<FieldOccurrence> {
    let root = |kind: &'static KindDescriptor| {
        (kind, &builtin::find_kind(&kind.api_version(), &kind.kind).unwrap().schema, String::new())
    };
    let mut pending: Vec<_> = KINDS.split(' ').map(find_kind).map(root).collect();
    let mut occurrences = Vec::new();
    while let Some((kind, schema, path)) = pending.pop() {
        if let Some(items) = schema.items.as_deref() {
            pending.push((kind, items, format!("{path}[0]")));
        }
        let Some(message) = schema.message() else { continue };
        let type_name = message.name.rsplit('.').next().unwrap();
        let is_object = schema.field("metadata").is_some();
        for field in schema.fields() {
            let (schema, field) = (&field.schema, field.name.as_ref());
            if is_object && ["apiVersion", "kind", "metadata", "status"].contains(&field) {
                continue;
            }
            let path = if path.is_empty() { field.to_owned() } else { format!("{path}.{field}") };
            let occurrence = FieldOccurrence { kind, type_name, field, schema, path: path.clone() };
            let is_unsupported = |decision: &Decision| {
                matches!(decision.handling, Handling::Warning | Handling::Refused)
                    && decision.condition.is_none()
            };
            if !decisions.iter().any(|decision| decision.applies_to(&occurrence) && is_unsupported(decision))
            {
                pending.push((kind, schema, path));
            }
            occurrences.push(occurrence);
        }
    }
    occurrences
}

#[track_caller]
fn assert_none(problem: &str, fields: impl Iterator<Item = String>) {
    let fields: BTreeSet<_> = fields.collect();
    assert!(fields.is_empty(), "{problem}: {fields:#?}");
}

#[test]
fn each_field_has_a_decision_and_each_decision_a_field() {
    let decisions = decisions();
    let fields: BTreeSet<_> = field_occurrences(&decisions).iter().map(|o| (o.type_name, o.field)).collect();
    // A warning about some values of a field does not say what happens with the others.
    let complete_decisions = decisions.iter().filter(|decision| decision.condition.is_none());
    let decided_fields: BTreeSet<_> = complete_decisions.map(|d| (d.type_name, d.field)).collect();
    let describe = |(type_name, field): (&str, &str)| format!("{type_name}.{field}");
    assert_none("fields without a decision", fields.difference(&decided_fields).copied().map(describe));
    let unknown_fields =
        decisions.iter().map(|d| (d.type_name, d.field)).filter(|field| !fields.contains(field));
    assert_none("decisions without a field", unknown_fields.map(describe));
}

/// Whether the code, without its comments and tests, reads a field: as `value.field_name`, in the pattern
/// `TypeName { field_name }`, or by its name in JSON.
fn reads_field(source: &str, type_name: &str, field: &str) -> bool {
    let lines = source.lines().take_while(|line| *line != "mod tests {");
    let code: String = lines.map(|line| line.split("//").next().unwrap()).collect();
    let rust_name: String = field.chars().flat_map(|letter| [letter, '_', '?']).collect();
    let pattern = format!(
        r#"\.(?i:{rust_name})[^\w(]|\b{type_name} \{{[^}}]*\b(?i:{rust_name})( \}}|,)|["/]{field}["/]"#
    );
    regex::bytes::RegexBuilder::new(&pattern).unicode(false).build().unwrap().is_match(code.as_bytes())
}

#[test]
fn only_reads_count_as_use_of_a_field() {
    for code in ["spec.host_pid == a", "let PodSpec { host_pid, .. } = a;", r#"bool_at(a, "/hostPID")"#] {
        assert!(reads_field(code, "PodSpec", "hostPID"), "{code}");
    }
    for code in [
        "// a.host_pid;",
        "a.host_pid()",
        "a.host_pids;",
        "PodSpec { host_pid: a }",
        "mod tests {\na.host_pid;",
    ] {
        assert!(!reads_field(code, "PodSpec", "hostPID"), "{code}");
    }
}

#[test]
fn named_source_files_read_their_fields() {
    let unread_fields =
        decisions().into_iter().filter_map(|Decision { type_name, field, handling, .. }| {
            let Handling::ReadBy(path) = handling else { return None };
            let source = std::fs::read_to_string(format!("{REPOSITORY}/agent/{path}")).expect(path);
            (!reads_field(&source, type_name, field)).then(|| format!("{path}: {type_name}.{field}"))
        });
    assert_none("fields that their file does not read", unread_fields);
}

#[test]
fn unsupported_fields_are_reported_wherever_they_occur() {
    let decisions = decisions();
    let is_reported = |occurrence: &FieldOccurrence, decision: &Decision| {
        let (kind, object) = (occurrence.kind, || occurrence.sample_object(decision.condition.as_ref()));
        match decision.handling {
            Handling::Warning => {
                // Upstream's warning about `storageos` spells it `storageOS`.
                let prefix = format!("{}: ", occurrence.path.to_lowercase());
                object_warnings(kind, &object(), None)
                    .iter()
                    .any(|text| text.to_lowercase().starts_with(&prefix))
            }
            // Only ephemeral containers have such fields, and templates cannot have ephemeral containers.
            Handling::Refused if kind.kind == "Pod" => {
                kind.validate(&object(), None).iter().any(|cause| cause.field == occurrence.path)
            }
            _ => true,
        }
    };
    let silent_fields = field_occurrences(&decisions).into_iter().filter(|occurrence| {
        decisions.iter().any(|decision| decision.applies_to(occurrence) && !is_reported(occurrence, decision))
    });
    assert_none(
        "fields that are accepted silently",
        silent_fields.map(|o| format!("{} {}", o.kind.kind, o.path)),
    );
}

#[test]
fn manual_lists_the_fields_without_effect() {
    let manual = std::fs::read_to_string(format!("{REPOSITORY}/docs/reference/differences.md")).unwrap();
    let (_, section) = manual.split_once(MANUAL_HEADING).expect(MANUAL_HEADING);
    let paths = section.split('`').skip(1).step_by(2);
    let listed_fields: BTreeSet<_> = paths.filter_map(|path| path.rsplit('.').next()).collect();
    let decisions = decisions();
    let fields =
        decisions.iter().filter(|d| matches!(d.handling, Handling::Warning | Handling::OtherPrograms));
    let fields = fields.map(|decision| decision.field).chain(IGNORED_FIELDS.iter().map(|field| field.name));
    assert_none(
        "fields that the manual lacks",
        fields.filter(|f| !listed_fields.contains(f)).map(str::to_owned),
    );
}

#[test]
fn harmless_values_give_no_warnings() {
    let context =
        json!({"seLinuxOptions": {"type": "spc_t", "level": "s0"}, "windowsOptions": {"hostProcess": false}});
    let pod = json!({"securityContext": {"seLinuxOptions": {}}, "resourceClaims": [],
        "resources": {"limits": {"memory": "1Gi"}},
        "containers": [{"securityContext": context,
            "ports": [{"containerPort": 1, "hostPort": 1, "protocol": "UDP"}, {"containerPort": 2, "protocol": "SCTP"}],
            "env": [{"valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}}}]}]});
    let claim =
        json!({"spec": {"storageClassName": "nfs", "dataSource": {"kind": "VolumeSnapshot", "name": "a"}}});
    let set = json!({"spec": {"template": {"spec": pod}, "volumeClaimTemplates": [claim]}});
    assert_eq!(object_warnings(find_kind("StatefulSet"), &set, None), [""; 0]);
    let volume = json!({"metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "nfs.csi.k8s.io"}},
        "spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    assert_eq!(object_warnings(find_kind("PersistentVolume"), &volume, None), [""; 0]);
}

#[test]
fn update_warns_only_if_it_changes_the_spec() {
    let containers = json!([{}, {"lifecycle": {"stopSignal": "SIGINT"}}]);
    let old = json!({"spec": {"replicas": 1, "template": {"spec": {"containers": containers}}}});
    let mut new = old.clone();
    new["metadata"] = json!({"labels": {"a": "b"}});
    assert_eq!(object_warnings(find_kind("Deployment"), &new, Some(&old)), [""; 0]);
    new["spec"]["replicas"] = 2.into();
    assert_eq!(
        object_warnings(find_kind("Deployment"), &new, Some(&old)),
        [
            "spec.template.spec.containers[1].lifecycle.stopSignal: has no effect; containers get the STOPSIGNAL of their image"
        ]
    );
}
