//! Answers access reviews, token reviews and self subject reviews. They are not stored.

use resources::validation::normalization::normalize_object;
use serde_json::{Value, json};

use crate::authorization::{AuthorizationDecision, RequestAttributes, User, authorize, rbac};
use crate::http::RequestHandler;
use crate::http::audit::AuditTrail;
use crate::object::{array_at, object_name, str_at};
use crate::request::{QueryParams, RequestContext, ResourceTarget};
use crate::status::{Result, Status, created_status, describe_error};
use crate::storage::{BINDINGS_RESOURCE, REVIEWS};

impl RequestHandler {
    /// Returns a review with its `status`.
    pub(in crate::http) fn answer_review(
        &self,
        user: &User,
        plural: &str,
        namespace: &str,
        mut review_object: Value,
        trail: &AuditTrail,
    ) -> Result<Value> {
        let review_kind = REVIEWS.iter().find(|r| r.plural == plural).ok_or_else(Status::unknown_resource)?;
        if !review_object.is_object() {
            return Err(Status::bad_request("the body is not an object"));
        }
        let attributes = RequestAttributes {
            verb: "create",
            group: review_kind.group,
            plural,
            namespace,
            ..RequestAttributes::default()
        };
        self.authorize(user, &attributes, trail)?;
        review_object["kind"] = review_kind.kind.into();
        review_object["apiVersion"] = format!("{}/{}", review_kind.group, review_kind.version).into();
        let violations = normalize_object(&mut review_object).unwrap_or_default();
        if let Some(message) = violations.type_errors.into_iter().next() {
            return Err(Status::bad_request(message));
        }
        validate_review(review_kind.kind, &review_object)?;
        if review_kind.namespaced && str_at(&review_object, "/spec/resourceAttributes/namespace") != namespace
        {
            let message = format!("spec.resourceAttributes.namespace must match namespace: {namespace}");
            return Err(Status::unprocessable(message));
        }
        review_object["status"] = match plural {
            "selfsubjectreviews" => {
                json!({"userInfo": user.to_user_info()})
            }
            "tokenreviews" => self.token_review_status(&review_object),
            "selfsubjectrulesreviews" => {
                self.rules_review_status(user, str_at(&review_object, "/spec/namespace"))
            }
            "subjectaccessreviews" | "localsubjectaccessreviews" => {
                self.access_review_status(&reviewed_user(&review_object), &review_object)
            }
            _ => self.access_review_status(user, &review_object),
        };
        Ok(review_object)
    }

    /// Returns the `status` of an authentication.k8s.io/v1 TokenReview.
    fn token_review_status(&self, review_object: &Value) -> Value {
        let audiences: Vec<String> = array_at(review_object, "/spec/audiences")
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();
        match self.authenticator.authenticate_token(str_at(review_object, "/spec/token"), &audiences) {
            Ok(authenticated_token) => {
                json!({"authenticated": true, "user": authenticated_token.user.to_user_info(), "audiences": authenticated_token.audiences})
            }
            Err(error) => json!({"user": {}, "error": describe_error(&error)}),
        }
    }

    /// Assigns a pod to a node through the deprecated resource `bindings`. The Binding has the pod's name.
    pub(in crate::http) async fn create_binding(
        &self,
        user: User,
        namespace: &str,
        binding: Value,
        query: QueryParams,
        trail: &AuditTrail,
    ) -> Result<Value> {
        let attributes = RequestAttributes {
            verb: "create",
            plural: BINDINGS_RESOURCE,
            namespace,
            ..RequestAttributes::default()
        };
        self.authorize(&user, &attributes, trail)?;
        let target = ResourceTarget::builtin_collection("", "pods", Some(namespace))?
            .with_name(object_name(&binding))
            .with_subresource("binding");
        let mut context = RequestContext::new(user, "create", target, query, trail.annotations());
        context.dry_run = context.query.is_dry_run()?;
        self.verbs.bind_pod(&context, binding).await?;
        Ok(created_status())
    }

    fn access_review_status(&self, user: &User, review_object: &Value) -> Value {
        match authorize(user, &reviewed_attributes(review_object), &*self.storage) {
            AuthorizationDecision::Allow(reason) if reason.is_empty() => json!({"allowed": true}),
            AuthorizationDecision::Allow(reason) => json!({"allowed": true, "reason": reason}),
            // As upstream, a denial has no reason: kubectl would print it after its "no".
            AuthorizationDecision::Deny(_) => json!({"allowed": false}),
        }
    }

    /// Returns the rules that `kubectl auth can-i --list` shows.
    fn rules_review_status(&self, user: &User, namespace: &str) -> Value {
        let rules = rbac::rules_for_user(user, namespace, &*self.storage);
        let (paths, resources): (Vec<Value>, Vec<Value>) =
            rules.into_iter().partition(|rule| !array_at(rule, "/nonResourceURLs").is_empty());
        // Rules cannot express all permissions of a node.
        let is_incomplete = user.node_name().is_some();
        json!({"resourceRules": resources, "nonResourceRules": paths, "incomplete": is_incomplete})
    }
}

/// Refuses a review that asks no question, or two.
fn validate_review(kind: &str, review: &Value) -> Result<()> {
    let has = |field: &str| !review["spec"][field].is_null();
    let has_metadata = |field: &&str| !review["metadata"][*field].is_null();
    let message = match kind {
        "SelfSubjectRulesReview" if !has("namespace") => {
            return Err(Status::bad_request("spec.namespace: Required value"));
        }
        _ if !kind.ends_with("AccessReview") => return Ok(()),
        _ if has("resourceAttributes") == has("nonResourceAttributes") => {
            "spec: exactly one of nonResourceAttributes or resourceAttributes must be specified"
        }
        _ if kind != "SelfSubjectAccessReview" && !has("user") && !has("groups") => {
            "spec.user: at least one of user or group must be specified"
        }
        _ if ["name", "generateName", "labels", "annotations", "finalizers", "ownerReferences"]
            .iter()
            .any(has_metadata) =>
        {
            "metadata: must be empty except for namespace"
        }
        _ => return Ok(()),
    };
    Err(Status::unprocessable(format!("{kind} is invalid: {message}")))
}

fn reviewed_user(review_object: &Value) -> User {
    let groups = array_at(review_object, "/spec/groups").iter().filter_map(Value::as_str).map(str::to_owned);
    let uid = Some(str_at(review_object, "/spec/uid")).filter(|uid| !uid.is_empty()).map(str::to_owned);
    User {
        name: str_at(review_object, "/spec/user").to_owned(),
        groups: groups.collect(),
        uid,
        ..User::default()
    }
}

fn reviewed_attributes(review_object: &Value) -> RequestAttributes<'_> {
    let field = |pointer: &str| str_at(review_object, pointer);
    if review_object["spec"]["nonResourceAttributes"].is_object() {
        return RequestAttributes {
            verb: field("/spec/nonResourceAttributes/verb"),
            path: field("/spec/nonResourceAttributes/path"),
            ..RequestAttributes::default()
        };
    }
    RequestAttributes {
        verb: field("/spec/resourceAttributes/verb"),
        group: field("/spec/resourceAttributes/group"),
        plural: field("/spec/resourceAttributes/resource"),
        subresource: field("/spec/resourceAttributes/subresource"),
        namespace: field("/spec/resourceAttributes/namespace"),
        name: field("/spec/resourceAttributes/name"),
        path: "",
    }
}
