//! Runs the cases in `cases.txt`, which describes their format.

use serde_json::Value;

use super::{descriptor_of, sample_objects};
use crate::object_warnings;
use crate::validation::normalization::normalize_object;

/// Sets the values at the JSON pointers that are the keys of `changes`. Null removes a field.
fn with_changes(object: &Value, changes: &Value) -> Value {
    let mut object = object.clone();
    for (pointer, value) in changes.as_object().expect("changes") {
        let field =
            pointer.split('/').skip(1).fold(&mut object, |parent, name| match name.parse::<usize>() {
                Ok(index) => &mut parent[index],
                Err(_) => &mut parent[name.replace("~1", "/")],
            });
        *field = value.clone();
    }
    assert_eq!(normalize_object(&mut object), Some(Default::default()), "{changes}");
    descriptor_of(&object).set_defaults(&mut object);
    object
}

/// Returns the outcome of a case, in the same form as `expected`.
fn run_case(sample: &Value, changes: &[Value], expected: &str) -> String {
    let kind = descriptor_of(sample);
    let mut new = with_changes(sample, &changes[0]);
    kind.prepare_for_create(&mut new);
    let old = changes.get(1).map(|changes| {
        let updated = with_changes(&new, changes);
        let old = std::mem::replace(&mut new, updated);
        kind.prepare_for_update(&mut new, &old);
        old
    });
    let mut causes = kind.validate(&new, old.as_ref());
    if old.is_none() {
        causes.extend(kind.validate_strictly(&new));
    }
    let mut fields: Vec<String> = causes.into_iter().map(|cause| cause.field).collect();
    fields.dedup();
    match expected.split_once(' ') {
        _ if !fields.is_empty() => fields.join(" "),
        Some(("warning", field)) => {
            let warnings = object_warnings(kind, &new, None);
            let has_warning = warnings.iter().any(|warning| warning.starts_with(field));
            if has_warning { expected.to_owned() } else { format!("{warnings:?}") }
        }
        Some((pointer, _)) if pointer.starts_with('/') => {
            format!("{pointer} {}", new.pointer(pointer).unwrap_or(&Value::Null))
        }
        _ if old.is_some_and(|old| kind.has_generation() && kind.changes_generation(&old, &new)) => {
            "new generation".to_owned()
        }
        _ => "valid".to_owned(),
    }
}

#[test]
fn changed_samples_have_the_listed_outcomes() {
    let (samples, mut sample, mut failures) = (sample_objects(), None, Vec::new());
    for line in include_str!("cases.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let Some((changes, expected)) = line.rsplit_once(" => ") else {
            let (api_version, kind) = line.split_once(' ').unwrap();
            sample =
                samples.iter().find(|sample| sample["apiVersion"] == api_version && sample["kind"] == kind);
            continue;
        };
        let changes: Vec<Value> =
            serde_json::Deserializer::from_str(changes).into_iter().map(Result::unwrap).collect();
        let outcome = run_case(sample.unwrap(), &changes, expected);
        if outcome != expected {
            failures.push(format!("{line}\n    but: {outcome}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
