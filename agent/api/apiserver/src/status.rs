//! Errors of the API as `metav1.Status`, with upstream's reasons, details and wording.

use http::StatusCode;
use resources::apply::ApplyConflict;
use resources::{KindDescriptor, StatusCause};
use serde_json::{Value, json};
use std::borrow::Cow;

/// A faulty template can have a mistake in each item of a list, and a complete answer would need hundreds of megabytes.
const MAX_CAUSES: usize = 100;
/// Causes repeat the invalid values and the keys of maps, which can be as long as the request.
const MAX_CAUSE_BYTES: usize = 4096;

/// Keeps the end of a long text too, because a message names the broken rule after the value.
fn shorten_cause(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_CAUSE_BYTES {
        return text.into();
    }
    let end = &text[resources::truncate_str(text, text.len() - MAX_CAUSE_BYTES / 2).len()..];
    format!("{}...{end}", resources::truncate_str(text, MAX_CAUSE_BYTES / 2)).into()
}

/// A request's error, in the form in which clients receive it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Status {
    pub code: StatusCode,
    pub reason: Cow<'static, str>,
    pub message: String,
    pub details: Option<Value>,
    pub retry_after: Option<u32>,
    /// `metadata.continue`: the token that continues an expired list.
    pub continue_token: Option<String>,
}

pub(crate) type Result<T> = std::result::Result<T, Status>;

impl Status {
    fn new(code: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason: reason.into(),
            message: message.into(),
            details: None,
            retry_after: None,
            continue_token: None,
        }
    }

    fn with_details(mut self, group: &str, kind: &str, name: &str) -> Self {
        let mut details = json!({});
        for (key, value) in [("name", name), ("group", group), ("kind", kind)] {
            if !value.is_empty() {
                details[key] = value.into();
            }
        }
        self.details = Some(details);
        self
    }

    pub(crate) fn with_causes(mut self, causes: Value) -> Self {
        self.details.get_or_insert_with(|| json!({}))["causes"] = causes;
        self
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    pub fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized")
    }

    pub fn forbidden(group: &str, plural: &str, name: &str, cause: &str) -> Self {
        let resource = qualified_resource(group, plural);
        let message = if resource.is_empty() {
            format!("forbidden: {cause}")
        } else if name.is_empty() {
            format!("{resource} is forbidden: {cause}")
        } else {
            format!("{resource} {name:?} is forbidden: {cause}")
        };
        Self::new(StatusCode::FORBIDDEN, "Forbidden", message).with_details(group, plural, name)
    }

    /// An admission policy denied the request. `reason` is the one that the policy configures.
    pub fn denied_by_policy(group: &str, plural: &str, name: &str, cause: &str, reason: &str) -> Self {
        let mut status = Self::forbidden(group, plural, name, cause).with_causes(json!([{"message": cause}]));
        let (code, reason) = match reason {
            "Forbidden" => (StatusCode::FORBIDDEN, "Forbidden"),
            "Unauthorized" => (StatusCode::UNAUTHORIZED, "Unauthorized"),
            "RequestEntityTooLarge" => (StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
            _ => (StatusCode::UNPROCESSABLE_ENTITY, "Invalid"),
        };
        (status.code, status.reason) = (code, reason.into());
        status
    }

    /// An error that another server returned, such as a kubelet or webhook.
    pub fn from_parts(code: StatusCode, reason: &str, message: String, details: Option<Value>) -> Self {
        Self {
            code,
            reason: reason.to_owned().into(),
            message,
            details,
            retry_after: None,
            continue_token: None,
        }
    }

    /// The request took too long. It may have taken effect.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message)
    }

    /// Adds the cause by which clients recognize a terminating namespace.
    pub fn with_namespace_terminating(self, namespace: &str) -> Self {
        self.with_causes(json!([{
            "reason": "NamespaceTerminating",
            "message": format!("namespace {namespace} is being terminated"),
            "field": "metadata.namespace",
        }]))
    }

    pub fn not_found(kind: &KindDescriptor, name: &str) -> Self {
        let message = format!("{} {name:?} not found", qualified_resource(&kind.group, &kind.plural));
        Self::new(StatusCode::NOT_FOUND, "NotFound", message).with_details(&kind.group, &kind.plural, name)
    }

    /// Nothing is served at this path.
    pub fn unknown_resource() -> Self {
        let message = "the server could not find the requested resource";
        Self::new(StatusCode::NOT_FOUND, "NotFound", message).with_details("", "", "")
    }

    pub fn method_not_allowed() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message).with_details("", "", "")
    }

    pub fn method_not_allowed_because(message: &str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message).with_details("", "", "")
    }

    pub fn already_exists(kind: &KindDescriptor, name: &str) -> Self {
        let message = format!("{} {name:?} already exists", qualified_resource(&kind.group, &kind.plural));
        Self::new(StatusCode::CONFLICT, "AlreadyExists", message).with_details(
            &kind.group,
            &kind.plural,
            name,
        )
    }

    pub fn conflict(kind: &KindDescriptor, name: &str, cause: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {name:?}: {cause}",
            qualified_resource(&kind.group, &kind.plural)
        );
        Self::new(StatusCode::CONFLICT, "Conflict", message).with_details(&kind.group, &kind.plural, name)
    }

    /// The object has changed since the client read it.
    pub fn object_modified(kind: &KindDescriptor, name: &str) -> Self {
        let cause =
            "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(kind, name, cause)
    }

    /// An apply would change fields that other managers own.
    pub fn apply_conflict(conflicts: &[ApplyConflict]) -> Self {
        let mut message = format!("Apply failed with {} conflict", conflicts.len());
        match conflicts {
            [conflict] => message += &format!(": conflict with {}: {}", conflict.manager, conflict.field),
            many => {
                let mut managers: Vec<&str> = many.iter().map(|c| c.manager.as_str()).collect();
                managers.sort_unstable();
                managers.dedup();
                let descriptions = managers.into_iter().map(|manager| {
                    let fields =
                        many.iter().filter(|c| c.manager == manager).map(|c| format!("\n- {}", c.field));
                    format!("conflicts with {manager}:{}", fields.collect::<String>())
                });
                message += &format!("s: {}", descriptions.collect::<Vec<_>>().join("\n"));
            }
        }
        let cause = |c: &ApplyConflict| {
            let message = format!("conflict with {}", c.manager);
            json!({"reason": "FieldManagerConflict", "message": message, "field": c.field})
        };
        Self::new(StatusCode::CONFLICT, "Conflict", message)
            .with_causes(conflicts.iter().map(cause).collect())
    }

    /// An internal error without a reason, where upstream sends none.
    pub fn without_reason(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "", message)
    }

    pub fn invalid(kind: &KindDescriptor, name: &str, causes: &[StatusCause]) -> Self {
        Self::invalid_for_kind(&kind.group, &kind.kind, name, causes)
    }

    /// Same as `invalid` for objects that have no descriptor, such as reviews.
    pub fn invalid_for_kind(group: &str, kind: &str, name: &str, causes: &[StatusCause]) -> Self {
        let (causes, other_causes) = causes.split_at(causes.len().min(MAX_CAUSES));
        let describe =
            |c: &StatusCause| format!("{}: {}", shorten_cause(&c.field), shorten_cause(&c.message));
        let mut lines: Vec<String> = causes.iter().map(describe).collect();
        lines.extend((!other_causes.is_empty()).then(|| format!("and {} more", other_causes.len())));
        let descriptions = if lines.len() == 1 { lines.concat() } else { format!("[{}]", lines.join(", ")) };
        let message = format!("{} {name:?} is invalid: {descriptions}", qualified_resource(group, kind));
        let list: Vec<Value> = causes
            .iter()
            .map(|c| json!({"reason": c.reason, "message": shorten_cause(&c.message), "field": shorten_cause(&c.field)}))
            .collect();
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
            .with_details(group, kind, name)
            .with_causes(list.into())
    }

    /// A patch or list option can be parsed, but not used.
    pub fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message).with_details("", "", "")
    }

    pub fn request_too_large(limit: usize) -> Self {
        let message = format!("Request entity too large: limit is {limit}");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", message)
    }

    pub fn unsupported_media_type(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UnsupportedMediaType", message)
    }

    pub fn not_acceptable(media_types: &str) -> Self {
        let message = format!("only the following media types are accepted: {media_types}");
        Self::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
    }

    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GONE, "Expired", message)
    }

    /// The client requests a revision that does not exist yet.
    pub fn resource_version_too_large(requested_revision: u64, current_revision: u64) -> Self {
        let message =
            format!("Too large resource version: {requested_revision}, current: {current_revision}");
        let mut status = Self::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message);
        status.details = Some(json!({"retryAfterSeconds": 1}));
        status.retry_after = Some(1);
        status.with_causes(
            json!([{"reason": "ResourceVersionTooLarge", "message": "Too large resource version"}]),
        )
    }

    /// A PodDisruptionBudget does not allow an eviction now.
    pub fn disruption_budget_exceeded(message: &str, cause: &str, retry_after: Option<u32>) -> Self {
        let mut status = Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message);
        status.retry_after = retry_after;
        if let Some(seconds) = retry_after {
            status.details = Some(json!({"retryAfterSeconds": seconds}));
        }
        status.with_causes(json!([{"reason": "DisruptionBudget", "message": cause}]))
    }

    /// The request had no effect, and clients repeat it.
    pub fn too_many_requests(cause: &str) -> Self {
        let message = format!("Too many requests, please try again later: {cause}");
        let mut status = Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message);
        status.details = Some(json!({"retryAfterSeconds": 1}));
        status.retry_after = Some(1);
        status
    }

    pub fn service_unavailable(message: impl Into<String>) -> Self {
        let mut status = Self::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message);
        status.details = Some(json!({"retryAfterSeconds": 1}));
        status.retry_after = Some(1);
        status
    }

    pub fn internal_error(message: impl std::fmt::Display) -> Self {
        let message = format!("Internal error occurred: {message}");
        let causes = json!([{"message": message}]);
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message).with_causes(causes)
    }

    pub fn to_value(&self) -> Value {
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "code": self.code.as_u16(),
        });
        if !self.reason.is_empty() {
            status["reason"] = self.reason.as_ref().into();
        }
        if let Some(details) = &self.details {
            status["details"] = details.clone();
        }
        if let Some(token) = &self.continue_token {
            status["metadata"]["continue"] = token.as_str().into();
        }
        status
    }
}

/// Formats an error with all its causes, outermost first. Clients see this text in a Status.
pub(crate) fn describe_error(error: &dyn std::error::Error) -> String {
    sys::join_error_messages(sys::error_chain(error), |_, _| false)
}

/// Returns the Status for a success that leaves no object to return.
pub(crate) fn success_status(kind: &KindDescriptor, name: &str, uid: &str) -> Value {
    let mut details = json!({"name": name, "kind": kind.plural, "uid": uid});
    if !kind.group.is_empty() {
        details["group"] = kind.group.as_ref().into();
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

/// Returns the Status for a Binding or an Eviction, which are created but not stored.
pub(crate) fn created_status() -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201})
}

/// Returns the resource with its group: `deployments.apps`, `pods`.
fn qualified_resource(group: &str, name: &str) -> String {
    if group.is_empty() || name.is_empty() { name.to_owned() } else { format!("{name}.{group}") }
}

impl From<store::CommitError> for Status {
    fn from(error: store::CommitError) -> Self {
        use store::CommitError::*;
        match error {
            // Callers handle conflicts on the object's own key, and return a better message.
            Conflict { key, .. } => {
                Self::new(StatusCode::CONFLICT, "Conflict", format!("{key} was changed by another request"))
            }
            NotLeader | Stalled | Closed => Self::service_unavailable(error.to_string()),
            // It is unknown whether the write happened, which is what a timeout means to clients. Without
            // `Retry-After`, kubectl does not repeat the request; otherwise a create or patch could happen
            // twice.
            OutcomeUnknown | StalledDuringWrite => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", error.to_string())
            }
            TooLarge { limit, .. } => Self::request_too_large(limit),
            Disk(_) | NoSpace(_) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "InternalError", error.to_string())
            }
            Encryption(_) => Self::internal_error(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store::CommitError;

    #[test]
    fn refusal_stays_small_and_keeps_the_broken_rule() {
        let message = format!("Invalid value: {}: must be an address", "ä".repeat(10_000));
        let causes =
            vec![StatusCause { reason: "FieldValueInvalid", message, field: "spec".to_owned() }; 300];
        let status = Status::invalid_for_kind("", "Service", "a", &causes);
        assert!(status.message.ends_with("ä: must be an address, and 200 more]"));
        assert!(status.message.len() + status.details.unwrap().to_string().len() < 1 << 20);
    }

    #[test]
    fn only_failed_writes_have_retry_after() {
        assert_eq!(Status::from(CommitError::NotLeader).retry_after, Some(1));
        assert_eq!(Status::from(CommitError::OutcomeUnknown).retry_after, None);
        let (refused, pending) =
            (Status::from(CommitError::Stalled), Status::from(CommitError::StalledDuringWrite));
        assert_eq!((refused.code, refused.retry_after), (StatusCode::SERVICE_UNAVAILABLE, Some(1)));
        assert_eq!((pending.code, pending.retry_after), (StatusCode::GATEWAY_TIMEOUT, None));
    }

    #[test]
    fn encryption_errors_do_not_blame_the_disk() {
        let status =
            Status::from(CommitError::Encryption("this node does not have the storage key ab12".into()));
        assert_eq!(status.code, StatusCode::INTERNAL_SERVER_ERROR);
        assert!(
            status
                .message
                .ends_with("cannot encrypt the value: this node does not have the storage key ab12")
        );
    }
}
