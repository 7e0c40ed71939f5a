//! The permission checks that CEL expressions build:
//! `authorizer.group('apps').resource('deployments').namespace('home').check('create')`.

use std::fmt;
use std::rc::Rc;

/// Answers permission checks of CEL expressions.
pub trait Authorizer {
    /// Checks whether the user of the request, or the given service account, has this permission.
    fn check_access(&self, access_check: &AccessCheck) -> AccessDecision;
}

/// The attributes of a permission check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessCheck {
    /// Namespace and name of the service account to check; `None` for the user of the request.
    pub service_account: Option<(String, String)>,
    /// Such as `get` or `create`.
    pub verb: String,
    /// The URL path of a non-resource request, else empty.
    pub path: String,
    /// The API group; empty for the core group.
    pub group: String,
    /// The plural name, such as `deployments`.
    pub resource: String,
    /// Such as `status`; empty for the resource itself.
    pub subresource: String,
    /// Empty for all namespaces, and for cluster-scoped resources.
    pub namespace: String,
    /// The name of the object; empty for all objects.
    pub name: String,
}

/// The result of a permission check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessDecision {
    pub allowed: bool,
    /// Why the access is allowed or denied.
    pub reason: String,
}

/// Which part of a permission check was specified last. It decides which methods are available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessCheckStage {
    Authorizer,
    Group,
    Resource,
    Path,
}

/// A permission check that an expression builds with method calls.
#[derive(Clone)]
pub struct AccessCheckBuilder<'v> {
    authorizer: &'v dyn Authorizer,
    /// The resource of the request itself, for `authorizer.requestResource`.
    request_resource: Rc<AccessCheck>,
    access_check: AccessCheck,
    stage: AccessCheckStage,
}

impl fmt::Debug for AccessCheckBuilder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.stage, self.access_check)
    }
}

impl<'v> AccessCheckBuilder<'v> {
    pub fn new(authorizer: &'v dyn Authorizer, request_resource: AccessCheck) -> Self {
        Self {
            authorizer,
            request_resource: Rc::new(request_resource),
            access_check: AccessCheck::default(),
            stage: AccessCheckStage::Authorizer,
        }
    }

    pub fn type_name(&self) -> &'static str {
        match self.stage {
            AccessCheckStage::Authorizer => "kubernetes.authorization.Authorizer",
            AccessCheckStage::Group => "kubernetes.authorization.GroupCheck",
            AccessCheckStage::Resource => "kubernetes.authorization.ResourceCheck",
            AccessCheckStage::Path => "kubernetes.authorization.PathCheck",
        }
    }

    pub fn select_field(&self, name: &str) -> Option<Self> {
        let is_request_resource = name == "requestResource" && self.stage == AccessCheckStage::Authorizer;
        is_request_resource.then(|| Self {
            access_check: (*self.request_resource).clone(),
            stage: AccessCheckStage::Resource,
            ..self.clone()
        })
    }

    /// Whether the check names a resource or a path. Only then can the authorizer answer it.
    pub fn is_complete(&self) -> bool {
        matches!(self.stage, AccessCheckStage::Resource | AccessCheckStage::Path)
    }

    /// Asks the authorizer whether the access is allowed with a verb such as `get`.
    pub fn check_access(&self, verb: &str) -> AccessDecision {
        let access_check = AccessCheck { verb: verb.to_owned(), ..self.access_check.clone() };
        self.authorizer.check_access(&access_check)
    }

    /// Adds one attribute to the check; `None` if the method does not exist at this stage.
    pub fn call_builder_method(&self, name: &str, args: &[&str]) -> Option<Self> {
        let mut builder = self.clone();
        let access_check = &mut builder.access_check;
        match (self.stage, name, args) {
            (AccessCheckStage::Authorizer, "serviceAccount", [namespace, name]) => {
                access_check.service_account = Some(((*namespace).to_owned(), (*name).to_owned()));
            }
            (AccessCheckStage::Authorizer, "group", [group]) => {
                (access_check.group, builder.stage) = ((*group).to_owned(), AccessCheckStage::Group);
            }
            (AccessCheckStage::Authorizer, "path", [path]) => {
                (access_check.path, builder.stage) = ((*path).to_owned(), AccessCheckStage::Path);
            }
            (AccessCheckStage::Group, "resource", [resource]) => {
                (access_check.resource, builder.stage) = ((*resource).to_owned(), AccessCheckStage::Resource);
            }
            (AccessCheckStage::Resource, "subresource", [subresource]) => {
                access_check.subresource = (*subresource).to_owned();
            }
            (AccessCheckStage::Resource, "namespace", [namespace]) => {
                access_check.namespace = (*namespace).to_owned();
            }
            (AccessCheckStage::Resource, "name", [name]) => access_check.name = (*name).to_owned(),
            // Permissions do not depend on selectors: access to some objects requires access to all.
            (AccessCheckStage::Resource, "fieldSelector" | "labelSelector", [_]) => {}
            _ => return None,
        }
        Some(builder)
    }
}
