//! Reads a static pod from a file: decodes, completes and validates it as the API server does with other pods.

use std::io;
use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use resources::encoding::yaml::{self, UnquotedString, YamlError};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::pod::source::CONFIG_SOURCE_ANNOTATION;

const CONFIG_HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
const CONFIG_SEEN_ANNOTATION: &str = "kubernetes.io/config.seen";
/// The API does not accept larger pods either.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The content of a file.
#[derive(Debug)]
pub struct PodFile {
    pub pod: Pod,
    /// Fields that Kubernetes does not have, which are probably mistakes.
    pub unknown_fields: Vec<String>,
    pub unquoted_strings: Vec<UnquotedString>,
    pub text: String,
}

/// Why a file does not define a static pod.
#[derive(Debug, thiserror::Error)]
pub enum PodFileError {
    #[error("cannot read the file")]
    Read(#[source] io::Error),
    #[error("the file is larger than {limit} bytes", limit = MAX_FILE_BYTES)]
    TooLarge,
    #[error("the file is not valid YAML or JSON")]
    Syntax(#[source] YamlError),
    #[error("the file does not define a Pod (apiVersion: v1, kind: Pod)")]
    NotAPod,
    #[error("{path} refers to {plural}: static pods run without the API, so they cannot use its objects")]
    ApiReference { path: String, plural: &'static str },
    #[error("{0}")]
    Invalid(String),
}

/// Reads the pod in a file. Returns `None` if there is no file with this path.
pub fn read_pod_file(path: &Path, node_name: &str) -> Result<Option<PodFile>, PodFileError> {
    let metadata = match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(PodFileError::Read)?,
    };
    if !metadata.is_file() {
        return Ok(None);
    }
    if metadata.len() > MAX_FILE_BYTES {
        return Err(PodFileError::TooLarge);
    }
    let text = text_file::read_text(path).map_err(PodFileError::Read)?;
    parse_pod(&text, node_name, Timestamp::now()).map(Some)
}

fn parse_pod(text: &str, node_name: &str, now: Timestamp) -> Result<PodFile, PodFileError> {
    let document = yaml::read_document(text).map_err(PodFileError::Syntax)?;
    let mut object = document.value;
    let unquoted_strings = yaml::restore_unquoted_strings(&mut object, &document.value_as_written);
    let kind = resources::find_builtin_by_resource("", "v1", "pods")
        .filter(|_| object["apiVersion"] == "v1" && object["kind"] == "Pod")
        .ok_or(PodFileError::NotAPod)?;
    let uid = static_pod_uid(&object, node_name);
    let violations = kind.normalize(&mut object);
    if !violations.type_errors.is_empty() {
        return Err(PodFileError::Invalid(violations.type_errors.join("; ")));
    }
    let mut object = complete_pod(object, &uid, node_name, now);
    if let Some(reference) = resources::find_object_reference(&object["spec"]) {
        return Err(PodFileError::ApiReference { path: reference.path, plural: reference.plural });
    }
    kind.set_defaults(&mut object);
    kind.prepare_for_create(&mut object);
    let causes = kind.validate(&object, None);
    if !causes.is_empty() {
        let causes: Vec<String> =
            causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
        return Err(PodFileError::Invalid(causes.join("; ")));
    }
    let pod = api_client::convert_json(&object).map_err(|error| PodFileError::Invalid(error.to_string()))?;
    Ok(PodFile { pod, unknown_fields: violations.unknown_fields, unquoted_strings, text: text.to_owned() })
}

/// Derives the UID of a static pod from its file, so that a changed file defines a new pod. Formatting and comments
/// do not count.
fn static_pod_uid(object: &Value, node_name: &str) -> String {
    let hash = digest(&SHA256, format!("{node_name} {object}").as_bytes());
    let first_bytes = hash.as_ref().iter().take(16);
    format!("{:032x}", first_bytes.fold(0u128, |uid, byte| (uid << 8) | u128::from(*byte)))
}

/// Returns the pod as it runs on this node. Only the name, the labels and the like are taken from the metadata, so
/// that the file can be a copy of an existing pod.
fn complete_pod(mut object: Value, uid: &str, node_name: &str, now: Timestamp) -> Value {
    let (mut metadata, mut spec) = (object["metadata"].take(), object["spec"].take());
    let (labels, annotations) = (metadata["labels"].take(), metadata["annotations"].take());
    // Without a name, the pod is invalid.
    let name = metadata["name"].as_str().map(|name| format!("{name}-{node_name}"));
    let namespace = metadata["namespace"].as_str().unwrap_or("default");
    let mut annotations = if annotations.is_object() { annotations } else { json!({}) };
    annotations[CONFIG_SOURCE_ANNOTATION] = "file".into();
    annotations[CONFIG_HASH_ANNOTATION] = uid.into();
    annotations[CONFIG_SEEN_ANNOTATION] = now.to_string().into();
    let new_metadata = json!({"name": name, "namespace": namespace, "uid": uid, "labels": labels,
        "annotations": annotations});
    spec["nodeName"] = node_name.into();
    // Problems of the node, such as a lost connection, do not stop the pod.
    let toleration = json!({"operator": "Exists", "effect": "NoExecute"});
    match spec["tolerations"].as_array_mut() {
        Some(tolerations) if tolerations.contains(&toleration) => {}
        Some(tolerations) => tolerations.push(toleration),
        None => spec["tolerations"] = json!([toleration]),
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": new_metadata, "spec": spec})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_message::ErrorMessage;
    use crate::pod::source::is_static_pod_uid;

    const WEB_POD: &str = "apiVersion: v1\nkind: Pod\n\
                           metadata: {name: web, labels: {app: web}, resourceVersion: '7'}\n\
                           spec:\n  containers:\n  - {name: web, image: 'nginx:1'}\n";

    fn parse(text: &str) -> Result<PodFile, String> {
        parse_pod(text, "n1", Timestamp::UNIX_EPOCH).map_err(|error| ErrorMessage::new(&error).to_string())
    }

    #[test]
    fn pod_is_completed_for_its_node() {
        let PodFile { pod, unknown_fields, .. } = parse(WEB_POD).unwrap();
        assert!(unknown_fields.is_empty());
        let (metadata, spec) = (pod.metadata, pod.spec.unwrap());
        assert_eq!(metadata.name.as_deref(), Some("web-n1"));
        assert_eq!(metadata.namespace.as_deref(), Some("default"));
        assert_eq!(metadata.resource_version, None);
        assert_eq!(metadata.labels.unwrap()["app"], "web");
        let (uid, annotations) = (metadata.uid.unwrap(), metadata.annotations.unwrap());
        assert!(is_static_pod_uid(&uid), "{uid}");
        assert_eq!(annotations["kubernetes.io/config.hash"], uid);
        assert_eq!(annotations["kubernetes.io/config.source"], "file");
        assert_eq!(annotations["kubernetes.io/config.seen"], "1970-01-01T00:00:00Z");
        assert_eq!(spec.node_name.as_deref(), Some("n1"));
        assert_eq!(spec.restart_policy.as_deref(), Some("Always"), "it has the defaults of the API");
        assert_eq!(spec.tolerations.unwrap()[0].effect.as_deref(), Some("NoExecute"));
    }

    #[test]
    fn uid_depends_on_the_content_of_the_file() {
        let uid = |text: &str| parse(text).unwrap().pod.metadata.uid.unwrap();
        let json = json!({"kind": "Pod", "apiVersion": "v1",
            "metadata": {"name": "web", "labels": {"app": "web"}, "resourceVersion": "7"},
            "spec": {"containers": [{"name": "web", "image": "nginx:1"}]}});
        assert_eq!(uid(&format!("# A comment\n---\n{WEB_POD}")), uid(WEB_POD));
        assert_eq!(uid(&json.to_string()), uid(WEB_POD));
        assert_ne!(uid(&WEB_POD.replace("nginx:1", "nginx:2")), uid(WEB_POD));
        assert!(!is_static_pod_uid("0f1e2d3c-4b5a-4697-8877-665544332211"));
    }

    #[test]
    fn invalid_files_are_refused_with_the_reason() {
        for (text, expected) in [
            (String::new(), "the file"),
            ("kind: Pod\nmetadata: {".to_owned(), "the file is not valid YAML or JSON: line 2"),
            ("{\"kind\": \"Pod\"".to_owned(), "the file is not valid YAML or JSON: invalid JSON"),
            ("apiVersion: apps/v1\nkind: Deployment\n".to_owned(), "the file does not define a Pod"),
            (format!("{WEB_POD}---\n{WEB_POD}"), "the file is not valid YAML or JSON: expected one document"),
            (WEB_POD.replace("name: web, labels", "labels"), "metadata.name: Required value"),
            (WEB_POD.replace("containers", "contianers"), "spec.containers: Required value"),
            (WEB_POD.replace("{name: web, image: 'nginx:1'}", "web"), "json: cannot unmarshal string"),
            (
                format!("{WEB_POD}  imagePullSecrets: [{{name: registry}}]\n"),
                "spec.imagePullSecrets refers to secrets: static pods run without the API",
            ),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.starts_with(expected), "{text}\n{error}");
        }
    }

    #[test]
    fn file_is_read_as_kubectl_reads_it() {
        let text = format!(
            "\u{feff}{WEB_POD}  <<: {{hostNetwork: yes}}\n  volumes: [{{name: v, downwardAPI: {{defaultMode: 0400}}}}]\n---\n"
        );
        let bytes: Vec<u8> = text.replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let spec = json!(read_pod_file(file.path(), "n1").unwrap().unwrap().pod.spec);
        assert_eq!(spec["hostNetwork"], true);
        assert_eq!(spec["volumes"][0]["downwardAPI"]["defaultMode"], 0o400);
    }

    #[test]
    fn unknown_fields_are_reported() {
        let text = WEB_POD.replace("image: 'nginx:1'", "image: 'nginx:1', comand: [ls]");
        assert_eq!(parse(&text).unwrap().unknown_fields, ["spec.containers[0].comand"]);
    }

    /// The UID is the one that earlier agents computed, so that an upgrade does not restart the pod.
    #[test]
    fn unquoted_word_defines_the_same_pod_as_a_quoted_one() {
        let with_value = |value: &str| {
            let fields = format!("image: nginx, env: [{{name: A, value: {value}}}]");
            parse(&WEB_POD.replace("image: 'nginx:1'", &fields)).unwrap()
        };
        let (unquoted, quoted) = (with_value("yes"), with_value("'yes'"));
        assert_eq!(unquoted.pod, quoted.pod);
        assert_eq!((unquoted.unquoted_strings.len(), quoted.unquoted_strings.len()), (1, 0));
    }
}
