//! Builds the AdmissionReview for a webhook, and parses the webhook's response.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use resources::KindDescriptor;
use resources::encoding::zero_fields::with_zero_fields;
use serde_json::{Value, json};

use crate::admission::AdmissionAttributes;
use crate::object::{array_at, str_at};
use crate::status::Status;
use crate::webhook_client::OutboundError;

const MAX_WARNING_CHARS: usize = 256;
const MAX_WARNINGS: usize = 16;
const MAX_ANNOTATIONS: usize = 16;

/// What a webhook returns with an allowed request.
#[derive(Debug, Default, PartialEq)]
pub(super) struct WebhookResponse {
    pub patch: Option<Value>,
    pub warnings: Vec<String>,
}

/// Why a webhook did not allow a request.
#[derive(Debug, thiserror::Error)]
pub(super) enum WebhookError {
    #[error("failed to call webhook")]
    CallFailed(#[source] OutboundError),
    #[error("received invalid webhook response: {0}")]
    InvalidResponse(String),
    #[error("{}", .0.message)]
    Denied(Status),
}

/// Builds the AdmissionReview for a webhook. `attributes` is the request in the webhook's version, and
/// `requested_kind` the kind in the client's request.
pub(super) fn build_admission_review(
    webhook: &Value,
    uid: &str,
    attributes: &AdmissionAttributes<'_>,
    requested_kind: &KindDescriptor,
) -> Value {
    let supported_versions = array_at(webhook, "/admissionReviewVersions").iter().filter_map(Value::as_str);
    let version =
        supported_versions.into_iter().find(|version| matches!(*version, "v1" | "v1beta1")).unwrap_or("v1");
    let mut request = attributes.build_admission_request(requested_kind);
    if let Some(fields) = request.as_object_mut() {
        fields.retain(|_, value| value != "");
        fields.insert("uid".into(), uid.into());
        for (name, object) in [("object", attributes.object), ("oldObject", attributes.old_object)] {
            fields.insert(name.into(), object.map(with_zero_fields).unwrap_or_default().into_owned());
        }
    }
    if let Some(user) = request["userInfo"].as_object_mut() {
        user.retain(|_, value| value != "" && *value != json!({}) && *value != json!([]));
    }
    let version = format!("admission.k8s.io/{version}");
    json!({"kind": "AdmissionReview", "apiVersion": version, "request": request})
}

/// Returns the audit annotations of a webhook's response, which are used even if it denied the request.
pub(super) fn audit_annotations(response_review: &Value) -> impl Iterator<Item = (&String, &str)> {
    let annotations = response_review["response"]["auditAnnotations"].as_object().into_iter().flatten();
    annotations.filter_map(|(key, value)| Some((key, value.as_str()?))).take(MAX_ANNOTATIONS)
}

/// Parses the `response_review` that a webhook returned for `request_review`.
pub(super) fn parse_webhook_response(
    webhook_name: &str,
    response_review: &Value,
    request_review: &Value,
    mutating: bool,
) -> Result<WebhookResponse, WebhookError> {
    let name = |review: &Value| {
        let version = str_at(review, "/apiVersion");
        let slash = if version.contains('/') { "" } else { "/" };
        format!("{slash}{version}, Kind={}", str_at(review, "/kind"))
    };
    let response = &response_review["response"];
    let is_v1 = request_review["apiVersion"] == "admission.k8s.io/v1";
    if is_v1 && name(response_review) != name(request_review) {
        return Err(WebhookError::InvalidResponse(format!(
            "expected webhook response of {}, got {}",
            name(request_review),
            name(response_review)
        )));
    }
    if !response.is_object() {
        return Err(WebhookError::InvalidResponse("webhook response was absent".to_owned()));
    }
    let (uid, response_uid) = (str_at(request_review, "/request/uid"), str_at(response, "/uid"));
    if is_v1 && uid != response_uid {
        return Err(WebhookError::InvalidResponse(format!(
            "expected response.uid={uid:?}, got {response_uid:?}"
        )));
    }
    if response["allowed"] != true {
        return Err(WebhookError::Denied(denied_status(webhook_name, &response["status"])));
    }
    let decoded_patch = decode_patch(response, mutating, is_v1)?;
    let warnings = array_at(response, "/warnings").iter().filter_map(Value::as_str).take(MAX_WARNINGS);
    Ok(WebhookResponse {
        patch: decoded_patch,
        warnings: warnings.map(|warning| warning.chars().take(MAX_WARNING_CHARS).collect()).collect(),
    })
}

fn decode_patch(response: &Value, mutating: bool, v1: bool) -> Result<Option<Value>, WebhookError> {
    let invalid = |message: String| Err(WebhookError::InvalidResponse(message));
    let (encoded_patch, patch_type) = (str_at(response, "/patch"), str_at(response, "/patchType"));
    match (mutating, encoded_patch, patch_type) {
        (_, "", "") => return Ok(None),
        (false, "", _) => return invalid("validating webhook may not return response.patchType".to_owned()),
        (false, ..) => return invalid("validating webhook may not return response.patch".to_owned()),
        (true, "", _) => {
            return invalid("webhook returned response.patchType but not response.patch".to_owned());
        }
        (true, _, "") if v1 => {
            return invalid("webhook returned response.patch but not response.patchType".to_owned());
        }
        (true, _, "JSONPatch" | "") => {}
        (true, _, other) => {
            return invalid(format!("webhook returned invalid response.patchType of {other:?}"));
        }
    }
    let decode_error =
        |error: &dyn std::fmt::Display| WebhookError::InvalidResponse(format!("response.patch: {error}"));
    let bytes = STANDARD.decode(encoded_patch).map_err(|error| decode_error(&error))?;
    serde_json::from_slice(&bytes).map(Some).map_err(|error| decode_error(&error))
}

/// Returns the error for a request that a webhook denied, in upstream's words.
fn denied_status(webhook_name: &str, status: &Value) -> Status {
    let denial = format!("admission webhook {webhook_name:?} denied the request");
    let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());
    let code = code.filter(|code| *code >= 400).and_then(|code| StatusCode::from_u16(code).ok());
    let (message, reason) = (str_at(status, "/message"), str_at(status, "/reason"));
    let message = match (message, reason) {
        ("", "") => format!("{denial} without explanation"),
        ("", reason) => format!("{denial}: {reason}"),
        (message, _) => format!("{denial}: {message}"),
    };
    let details = status.get("details").filter(|details| details.is_object()).cloned();
    Status::from_parts(code.unwrap_or(StatusCode::BAD_REQUEST), reason, message, details)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_response(response: Value, mutating: bool) -> Result<WebhookResponse, WebhookError> {
        let request_review =
            json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "request": {"uid": "u"}});
        let response_review =
            json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
        parse_webhook_response("a.example.com", &response_review, &request_review, mutating)
    }

    fn denied_message(response: Value) -> String {
        match parse_response(response, false) {
            Err(WebhookError::Denied(status)) => {
                format!("{} {} {}", status.code.as_u16(), status.reason, status.message)
            }
            other => panic!("{other:?}"),
        }
    }

    fn invalid_response_message(response: Value, mutating: bool) -> String {
        match parse_response(response, mutating) {
            Err(WebhookError::InvalidResponse(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn denials_are_worded_as_upstream() {
        let denial = "admission webhook \"a.example.com\" denied the request";
        assert_eq!(
            denied_message(json!({"uid": "u", "allowed": false})),
            format!("400  {denial} without explanation")
        );
        let status = json!({"code": 200, "reason": "NoSuchLuck"});
        assert_eq!(
            denied_message(json!({"uid": "u", "status": status})),
            format!("400 NoSuchLuck {denial}: NoSuchLuck")
        );
        let status = json!({"code": 403, "reason": "Forbidden", "message": "not today"});
        assert_eq!(
            denied_message(json!({"uid": "u", "status": status})),
            format!("403 Forbidden {denial}: not today")
        );
    }

    #[test]
    fn invalid_responses_fail() {
        assert_eq!(invalid_response_message(Value::Null, true), "webhook response was absent");
        assert_eq!(
            invalid_response_message(json!({"uid": "x"}), true),
            "expected response.uid=\"u\", got \"x\""
        );
        let response_with_patch = |patch: &str, patch_type: &str| json!({"uid": "u", "allowed": true, "patch": patch, "patchType": patch_type});
        assert_eq!(
            invalid_response_message(response_with_patch("W10=", "JSONPatch"), false),
            "validating webhook may not return response.patch"
        );
        assert_eq!(
            invalid_response_message(response_with_patch("W10=", ""), true),
            "webhook returned response.patch but not response.patchType"
        );
        assert_eq!(
            invalid_response_message(response_with_patch("W10=", "Merge"), true),
            "webhook returned invalid response.patchType of \"Merge\""
        );
        assert!(
            invalid_response_message(response_with_patch("W10", "JSONPatch"), true)
                .starts_with("response.patch: ")
        );
        let request_review = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1"});
        let error =
            parse_webhook_response("a", &json!({"kind": "Pod", "apiVersion": "v1"}), &request_review, true)
                .unwrap_err();
        let message =
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /v1, Kind=Pod";
        assert_eq!(error.to_string(), format!("received invalid webhook response: {message}"));
    }

    #[test]
    fn patch_is_decoded_and_long_warning_is_cut() {
        let long_warning = "w".repeat(300);
        let response = json!({"uid": "u", "allowed": true, "patch": "W10=", "patchType": "JSONPatch", "warnings": [long_warning]});
        let webhook_response = parse_response(response, true).unwrap();
        assert_eq!(webhook_response.patch, Some(json!([])));
        assert_eq!(webhook_response.warnings, ["w".repeat(256)]);
    }
}
