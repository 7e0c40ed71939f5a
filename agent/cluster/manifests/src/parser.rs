//! Reads the objects of a manifest: YAML or JSON with any number of documents.

use resources::encoding::yaml::{self, YamlError};
use serde_json::Value;

use crate::object::{ManifestObject, ObjectId};

/// Metadata that `kubectl get -o yaml` prints. Server-side apply refuses it.
const SERVER_METADATA: [&str; 3] = ["managedFields", "resourceVersion", "uid"];

/// A document of a manifest that is not a Kubernetes object.
#[derive(Debug, thiserror::Error)]
#[error("document {document}: {problem}")]
pub struct InvalidDocument {
    /// From 1.
    document: usize,
    problem: DocumentProblem,
}

#[derive(Debug, thiserror::Error)]
enum DocumentProblem {
    /// The message contains the line and the column in the file.
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error("{0} is missing or not a text")]
    MissingText(&'static str),
    #[error("metadata.annotations is not a map")]
    InvalidAnnotations,
}

/// Reads all objects. Lists are replaced by their items, and empty documents are ignored.
pub(crate) fn parse_manifest(text: &str) -> Result<Vec<ManifestObject>, InvalidDocument> {
    parse_documents(text).into_iter().collect()
}

/// Reads all objects, and continues after a mistake.
pub fn parse_documents(text: &str) -> Vec<Result<ManifestObject, InvalidDocument>> {
    let mut results = Vec::new();
    for (document, result) in (1..).zip(yaml::read_documents(text)) {
        match result {
            Ok(content) => collect_objects(content.value, &content.value_as_written, document, &mut results),
            Err(error) => results.push(Err(InvalidDocument { document, problem: error.into() })),
        }
    }
    results
}

fn collect_objects(
    mut value: Value,
    value_as_written: &Value,
    document: usize,
    results: &mut Vec<Result<ManifestObject, InvalidDocument>>,
) {
    // A custom resource can have such a kind too, but a list has no name.
    if value["kind"].as_str().is_some_and(|kind| kind.ends_with("List"))
        && value.pointer("/metadata/name").is_none()
        && let Some(Value::Array(items)) = value.get_mut("items").map(Value::take)
    {
        let item_kind = value["kind"].as_str().and_then(|kind| kind.strip_suffix("List")).unwrap_or_default();
        for (i, mut item) in items.into_iter().enumerate() {
            // The API leaves the type out of the items of a list such as `ConfigMapList`.
            if !item_kind.is_empty()
                && let Some(fields) = item.as_object_mut()
            {
                fields.entry("apiVersion").or_insert_with(|| value["apiVersion"].clone());
                fields.entry("kind").or_insert_with(|| Value::from(item_kind));
            }
            collect_objects(item, &value_as_written["items"][i], document, results);
        }
    } else if !value.is_null() {
        let object = parse_object(value, value_as_written, document);
        results.push(object.map_err(|problem| InvalidDocument { document, problem }));
    }
}

fn parse_object(
    mut value: Value,
    value_as_written: &Value,
    document: usize,
) -> Result<ManifestObject, DocumentProblem> {
    let unquoted_strings = yaml::restore_unquoted_strings(&mut value, value_as_written);
    let kind = text_at(&value, "/kind", "kind")?;
    let id = ObjectId {
        api_version: text_at(&value, "/apiVersion", "apiVersion")?,
        kind,
        namespace: value
            .pointer("/metadata/namespace")
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned(),
        name: text_at(&value, "/metadata/name", "metadata.name")?,
    };
    if let Some(metadata) = value["metadata"].as_object_mut() {
        if metadata.get("annotations").is_some_and(|value| !value.is_object() && !value.is_null()) {
            return Err(DocumentProblem::InvalidAnnotations);
        }
        SERVER_METADATA.iter().for_each(|field| drop(metadata.remove(*field)));
    }
    Ok(ManifestObject { id, document, content: value, unquoted_strings })
}

fn text_at(value: &Value, pointer: &str, field: &'static str) -> Result<String, DocumentProblem> {
    let text = value.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty());
    text.map(str::to_owned).ok_or(DocumentProblem::MissingText(field))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn names(text: &str) -> Vec<String> {
        let objects = parse_manifest(text).unwrap();
        objects.iter().map(|object| format!("{}:{}", object.document, object.id)).collect()
    }

    #[test]
    fn documents_and_lists_are_read() {
        let text = "# Comment\n---\napiVersion: v1\nkind: Namespace\nmetadata: {name: a}\n---\n---\n\
            apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: Secret, metadata: {name: b, namespace: a}}\n\
            - {apiVersion: v1, kind: Secret, metadata: {name: c}}\n";
        let objects = parse_manifest(text).unwrap();
        let ids: Vec<String> = objects.iter().map(|object| object.id.to_string()).collect();
        assert_eq!(ids, ["Namespace a", "Secret a/b", "Secret c"]);
        let json = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}}
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "b"}}"#;
        assert_eq!(names(json), ["1:Pod a", "2:Pod b"]);
        assert!(names("").is_empty());
        assert_eq!(names("apiVersion: v1\nkind: PodList\nitems:\n- metadata: {name: a}\n"), ["1:Pod a"]);
    }

    #[test]
    fn yaml_becomes_json_as_with_kubectl() {
        let text = "x: &common {app: web}\napiVersion: v1\nkind: ConfigMap\n\
            metadata: {name: a, uid: u, resourceVersion: '7', labels: {<<: *common, tier: front}}\ndata: {80: web}\n\
            immutable: no\nimmutable: yes\nmode: 0644\n";
        let object = parse_manifest(text).unwrap().remove(0).content;
        assert_eq!(object["metadata"], json!({"name": "a", "labels": {"app": "web", "tier": "front"}}));
        assert_eq!(object["data"], json!({"80": "web"}));
        assert_eq!((&object["immutable"], &object["mode"]), (&json!(true), &json!(420)));
    }

    #[test]
    fn mistakes_name_document_and_field() {
        let error = |text: &str| parse_manifest(text).unwrap_err().to_string();
        let valid = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\n";
        assert_eq!(
            error(&format!("{valid}---\napiVersion: v1\nkind: Pod\n")),
            "document 2: metadata.name is missing or not a text"
        );
        assert_eq!(error("just text"), "document 1: kind is missing or not a text");
        assert!(error(&format!("{valid}---\na: [1\n")).starts_with("document 2: "));
        assert!(error("kind: 'a\n").contains("line "));
        let annotations = "apiVersion: v1\nkind: Pod\nmetadata: {name: a, annotations: x}\n";
        assert_eq!(error(annotations), "document 1: metadata.annotations is not a map");
    }

    #[test]
    fn unquoted_words_stay_strings_where_the_kind_has_strings() {
        let text = "{apiVersion: v1, kind: Namespace, metadata: {name: a}}\n---\n\
            {apiVersion: v1, kind: ConfigMapList, items: [{metadata: {name: b}, immutable: yes, data: {a: yes}}]}";
        let object = parse_manifest(text).unwrap().remove(1);
        assert_eq!(
            (&object.content["data"]["a"], &object.content["immutable"]),
            (&json!("yes"), &json!(true))
        );
        let warnings: Vec<String> = object.unquoted_strings.iter().map(ToString::to_string).collect();
        assert_eq!(warnings, [r#"data.a: yes is read as a string, but kubectl refuses it: write "yes""#]);
    }
}
