//! Requests to and responses from conversion webhooks, which convert custom resources between versions
//! (`ConversionReview`).

use serde_json::{Value, json};

use crate::encoding::json::{array_at, object_at, str_at};
use crate::rules::webhook_client_config::REVIEW_VERSIONS;
use crate::validation::metadata;

/// Builds the request that asks a webhook (`spec.conversion.webhook` of a CRD) to convert objects to the API
/// version `desired_version`.
pub fn build_conversion_review(
    webhook: &Value,
    uid: &str,
    desired_version: &str,
    objects: Vec<Value>,
) -> Value {
    let mut accepted_versions =
        array_at(webhook, "/conversionReviewVersions").iter().filter_map(Value::as_str);
    let version = accepted_versions.find(|version| REVIEW_VERSIONS.contains(version)).unwrap_or("v1");
    let mut review = json!({"kind": "ConversionReview", "apiVersion": format!("apiextensions.k8s.io/{version}"),
        "request": {"uid": uid, "desiredAPIVersion": desired_version}});
    review["request"]["objects"] = objects.into();
    review
}

#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    #[error("failed: expected webhook response of {expected}, got {actual}")]
    WrongKind { expected: String, actual: String },
    #[error("failed: no response provided")]
    NoResponse,
    #[error("failed: expected response.uid={expected_uid:?}, got {uid:?}")]
    WrongUid { expected_uid: String, uid: String },
    #[error("failed: response.result.status was '{status}', not 'Success'")]
    NoSuccess { status: String },
    #[error("failed: {message}")]
    Refused { message: String },
    #[error("returned {0} objects, expected {1}")]
    WrongCount(usize, usize),
    #[error("returned invalid converted object at index {0}: {1}")]
    InvalidObject(usize, ConvertedObjectError),
}

#[derive(Debug, thiserror::Error)]
pub enum ConvertedObjectError {
    #[error("invalid {field_name} (expected {expected}, received {actual})")]
    WrongType { field_name: String, expected: String, actual: String },
    #[error("must have the same {field_name}: {expected} != {actual}")]
    OtherIdentity { field_name: String, expected: String, actual: String },
    #[error("invalid metadata.{field} in converted object")]
    InvalidMetadata { field: String },
    #[error("{field}: {message}")]
    InvalidField { field: String, message: String },
}

/// Returns the converted objects from a webhook's response, in the order of the request.
pub fn read_converted_objects(
    request_review: &Value,
    mut response_review: Value,
) -> Result<Vec<Value>, ConversionError> {
    let request = &request_review["request"];
    let version_and_kind =
        |review: &Value| format!("{}, Kind={}", str_at(review, "/apiVersion"), str_at(review, "/kind"));
    let is_v1 = request_review["apiVersion"] == "apiextensions.k8s.io/v1";
    if is_v1 && version_and_kind(request_review) != version_and_kind(&response_review) {
        return Err(ConversionError::WrongKind {
            expected: version_and_kind(request_review).to_string(),
            actual: version_and_kind(&response_review).to_string(),
        });
    }
    let mut response = response_review["response"].take();
    if !response.is_object() {
        return Err(ConversionError::NoResponse);
    }
    let (expected_uid, uid) = (str_at(request, "/uid"), str_at(&response, "/uid"));
    if is_v1 && expected_uid != uid {
        return Err(ConversionError::WrongUid {
            expected_uid: expected_uid.to_string(),
            uid: uid.to_string(),
        });
    }
    match (str_at(&response, "/result/status"), str_at(&response, "/result/message")) {
        ("Success", _) => {}
        (status, "") => {
            return Err(ConversionError::NoSuccess { status: status.to_string() });
        }
        (_, message) => return Err(ConversionError::Refused { message: message.to_string() }),
    }
    let Value::Array(response_objects) = response["convertedObjects"].take() else {
        return Err(ConversionError::WrongCount(0, array_at(request, "/objects").len()));
    };
    let originals = array_at(request, "/objects");
    if response_objects.len() != originals.len() {
        return Err(ConversionError::WrongCount(response_objects.len(), originals.len()));
    }
    let converted_objects =
        originals.iter().zip(response_objects).enumerate().map(|(i, (original, object))| {
            restore_metadata(original, object, str_at(request, "/desiredAPIVersion"))
                .map_err(|defect| ConversionError::InvalidObject(i, defect))
        });
    converted_objects.collect()
}

/// Restores the original metadata in a converted object. Webhooks can only change labels and annotations.
fn restore_metadata(
    original: &Value,
    mut object: Value,
    desired_version: &str,
) -> Result<Value, ConvertedObjectError> {
    for (field_name, pointer, expected) in
        [("groupVersion", "/apiVersion", desired_version), ("kind", "/kind", str_at(original, "/kind"))]
    {
        let actual = str_at(&object, pointer);
        if actual != expected {
            return Err(ConvertedObjectError::WrongType {
                field_name: field_name.to_string(),
                expected: expected.to_string(),
                actual: actual.to_string(),
            });
        }
    }
    for (field_name, pointer) in
        [("name", "/metadata/name"), ("namespace", "/metadata/namespace"), ("UID", "/metadata/uid")]
    {
        let (expected, actual) = (str_at(original, pointer), str_at(&object, pointer));
        if expected != actual {
            return Err(ConvertedObjectError::OtherIdentity {
                field_name: field_name.to_string(),
                expected: expected.to_string(),
                actual: actual.to_string(),
            });
        }
    }
    let mut merged_metadata = object_at(original, "/metadata").cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        match object["metadata"][field].take() {
            Value::Null => drop(merged_metadata.remove(field)),
            Value::Object(map) => drop(merged_metadata.insert(field.to_owned(), map.into())),
            _ => return Err(ConvertedObjectError::InvalidMetadata { field: field.to_string() }),
        }
    }
    object["metadata"] = merged_metadata.into();
    if ["labels", "annotations"].iter().any(|field| object["metadata"][field] != original["metadata"][field])
    {
        let mut causes = Vec::new();
        metadata::validate_labels(&object["metadata"]["labels"], "metadata.labels", &mut causes);
        let annotations = &object["metadata"]["annotations"];
        metadata::validate_annotations(annotations, "metadata.annotations", &mut causes);
        if let Some(cause) = causes.first() {
            return Err(ConvertedObjectError::InvalidField {
                field: cause.field.to_string(),
                message: cause.message.to_string(),
            });
        }
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn toy_object(version: &str, labels: Value) -> Value {
        json!({"apiVersion": format!("example.com/{version}"), "kind": "Toy", "metadata": {"name": "a", "uid": "1",
            "generation": 7, "labels": labels}})
    }

    fn read_modified_response(change: impl FnOnce(&mut Value)) -> Result<Vec<Value>, String> {
        let webhook = json!({"conversionReviewVersions": ["v7", "v1"]});
        let request_review = build_conversion_review(
            &webhook,
            "u",
            "example.com/v2",
            vec![toy_object("v1", json!({"a": "b"}))],
        );
        let mut response_review = json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1", "response": {
            "uid": "u", "result": {"status": "Success"}, "convertedObjects": [toy_object("v2", json!({"c": "d"}))]}});
        change(&mut response_review);
        read_converted_objects(&request_review, response_review).map_err(|error| error.to_string())
    }

    #[test]
    fn webhook_can_only_change_labels_and_annotations() {
        let object = read_modified_response(|response| {
            let meta = &mut response["response"]["convertedObjects"][0]["metadata"];
            meta["generation"] = 8.into();
            meta["finalizers"] = json!(["x"]);
            meta["annotations"] = json!({"e": "f"});
        });
        let mut expected = toy_object("v2", json!({"c": "d"}));
        expected["metadata"]["annotations"] = json!({"e": "f"});
        assert_eq!(object, Ok(vec![expected]));
    }

    #[test]
    fn invalid_responses_are_refused() {
        let cases: [(&str, Value, &str); 9] = [
            (
                "/kind",
                "Pod".into(),
                "failed: expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, got \
                 apiextensions.k8s.io/v1, Kind=Pod",
            ),
            ("/response", Value::Null, "failed: no response provided"),
            ("/response/uid", "v".into(), "failed: expected response.uid=\"u\", got \"v\""),
            (
                "/response/result",
                json!({"status": "Failure"}),
                "failed: response.result.status was 'Failure', not 'Success'",
            ),
            ("/response/result", json!({"message": "no luck"}), "failed: no luck"),
            ("/response/convertedObjects", json!([]), "returned 0 objects, expected 1"),
            (
                "/response/convertedObjects/0/apiVersion",
                "example.com/v1".into(),
                "returned invalid converted object at index 0: invalid groupVersion (expected example.com/v2, received \
                 example.com/v1)",
            ),
            (
                "/response/convertedObjects/0/metadata/uid",
                "2".into(),
                "returned invalid converted object at index 0: must have the same UID: 1 != 2",
            ),
            (
                "/response/convertedObjects/0/metadata/labels",
                json!([1]),
                "returned invalid converted object at index 0: invalid metadata.labels in converted object",
            ),
        ];
        for (pointer, value, expected) in cases {
            let result = read_modified_response(|response| *response.pointer_mut(pointer).unwrap() = value);
            assert_eq!(result, Err(expected.to_owned()));
        }
        let invalid_labels = read_modified_response(|response| {
            response["response"]["convertedObjects"][0]["metadata"]["labels"] = json!({"a b": "c"})
        });
        assert!(invalid_labels.unwrap_err().contains("metadata.labels: Invalid value: \"a b\""));
    }
}
