//! The variable `authorizer` in CEL expressions: checks what the user of a request is allowed to do.

use resources::cel::{AccessCheck, AccessDecision, Authorizer, CelValue};

use crate::admission::attributes::AdmissionAttributes;
use crate::authorization::{AuthorizationData, AuthorizationDecision, RequestAttributes, User, authorize};

/// Answers permission checks of CEL expressions for the user of a request.
pub(super) struct RequestAuthorizer<'a> {
    user: &'a User,
    facts: &'a dyn AuthorizationData,
    request_resource: AccessCheck,
}

impl<'a> RequestAuthorizer<'a> {
    pub fn new(request: &AdmissionAttributes<'a>, facts: &'a dyn AuthorizationData) -> Self {
        let request_resource = AccessCheck {
            group: request.kind.group.to_string(),
            resource: request.kind.plural.to_string(),
            subresource: request.subresource().to_owned(),
            namespace: request.namespace().unwrap_or_default().to_owned(),
            name: request.name().to_owned(),
            ..AccessCheck::default()
        };
        Self { user: &request.context.user, facts, request_resource }
    }

    /// Returns the variable's name and value.
    pub fn cel_variable(&self) -> (&'static str, CelValue<'_>) {
        ("authorizer", CelValue::new_authorizer(self, self.request_resource.clone()))
    }
}

impl Authorizer for RequestAuthorizer<'_> {
    fn check_access(&self, check: &AccessCheck) -> AccessDecision {
        let account = check.service_account.as_ref().map(|(namespace, name)| {
            let groups =
                vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
            let name = format!("system:serviceaccount:{namespace}:{name}");
            User { name, groups, ..User::default() }.with_authenticated_group()
        });
        let attributes = RequestAttributes {
            verb: &check.verb,
            group: &check.group,
            plural: &check.resource,
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            path: &check.path,
        };
        match authorize(account.as_ref().unwrap_or(self.user), &attributes, self.facts) {
            AuthorizationDecision::Allow(reason) => AccessDecision { allowed: true, reason },
            AuthorizationDecision::Deny(reason) => AccessDecision { allowed: false, reason },
        }
    }
}
