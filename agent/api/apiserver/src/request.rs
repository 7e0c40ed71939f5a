//! A client's request, as all layers see it.

mod authorization_queue;
mod changes;
mod fair_pool;
mod memory_budget;
mod query;
mod webhook_time;

pub(crate) use authorization_queue::NodeAuthorizationQueue;
pub(crate) use changes::{RequestChanges, record_change};
pub(crate) use fair_pool::PoolPermit;
pub(crate) use memory_budget::{DECODED_SIZE_FACTOR, MemoryBudget, RequestAccount};
pub(crate) use query::{QueryParams, ResourceVersionMatch};
pub(crate) use webhook_time::{WebhookCallTimer, WebhookTime};

use crate::authorization::User;
use crate::status::{Result, Status};
use parking_lot::Mutex;
use resources::KindDescriptor;
use serde_json::{Map, Value};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Each warning is a header, and the HTTP/1 clients of Python and hyper refuse a response with more than 100 headers.
const MAX_WARNINGS: usize = 64;
/// Warnings repeat values of the request, which can have megabytes.
const MAX_WARNING_BYTES: usize = 4096;

/// Maximum duration of all policies and webhooks of one request. It equals upstream's request timeout.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(34);
/// Maximum size of an audit annotation in bytes, the same as upstream's.
const MAX_ANNOTATION_BYTES: usize = 10 << 10;

/// The collection, object or subresource that a request is about.
#[derive(Clone)]
pub(crate) struct ResourceTarget {
    pub kind: Arc<KindDescriptor>,
    pub namespace: Option<String>,
    pub name: Option<String>,
    pub subresource: Option<String>,
}

impl ResourceTarget {
    /// Returns a collection: in one namespace, or all objects of a kind.
    pub fn collection(kind: &Arc<KindDescriptor>, namespace: Option<&str>) -> Self {
        let namespace = namespace.filter(|namespace| !namespace.is_empty()).map(str::to_owned);
        Self { kind: Arc::clone(kind), namespace, name: None, subresource: None }
    }

    /// Returns a collection of a built-in kind.
    pub fn builtin_collection(group: &str, plural: &str, namespace: Option<&str>) -> Result<Self> {
        let kind =
            resources::find_builtin_by_resource(group, "v1", plural).ok_or_else(Status::unknown_resource)?;
        Ok(Self::collection(kind, namespace))
    }

    /// Returns an object in this collection.
    pub fn with_name(self, name: &str) -> Self {
        Self { name: Some(name.to_owned()), ..self }
    }

    pub fn with_subresource(self, subresource: &str) -> Self {
        Self { subresource: Some(subresource.to_owned()), ..self }
    }

    /// Returns the object's name, or an empty string for a collection.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Returns the subresource, or an empty string for the object itself.
    pub fn subresource(&self) -> &str {
        self.subresource.as_deref().unwrap_or_default()
    }
}

/// The parameter `fieldValidation`: what happens to unknown and duplicate fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// How a write changes `metadata.managedFields`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FieldOwnership {
    /// The field manager owns the fields that it changes.
    #[default]
    Update,
    /// Server-side apply: the field manager owns the fields that it sends. With `force`, it takes over fields
    /// of other managers.
    Apply { force: bool },
}

/// One request with its options. The HTTP layer builds it, and the other layers add warnings and audit
/// annotations.
#[derive(Clone)]
pub(crate) struct RequestContext {
    /// The authenticated or impersonated user.
    pub user: User,
    /// The verb that roles must allow, such as `deletecollection`.
    pub verb: &'static str,
    pub target: ResourceTarget,
    pub query: QueryParams,
    /// The name under which `managedFields` records the changes. Empty if the request changes no fields.
    pub field_manager: String,
    pub field_ownership: FieldOwnership,
    pub field_validation: FieldValidation,
    pub dry_run: bool,
    /// When all policies and webhooks must have answered.
    pub admission_deadline: Instant,
    /// Whether the server itself writes. Policies and webhooks are then skipped, because a broken webhook
    /// could prevent the server's start.
    pub is_internal: bool,
    warnings: Arc<Mutex<Vec<String>>>,
    audit_annotations: AuditAnnotations,
}

impl RequestContext {
    pub fn new(
        user: User,
        verb: &'static str,
        target: ResourceTarget,
        query: QueryParams,
        audit_annotations: AuditAnnotations,
    ) -> Self {
        Self {
            user,
            verb,
            target,
            query,
            field_manager: String::new(),
            field_ownership: FieldOwnership::default(),
            field_validation: FieldValidation::default(),
            dry_run: false,
            admission_deadline: Instant::now() + ADMISSION_TIMEOUT,
            is_internal: false,
            warnings: Arc::default(),
            audit_annotations,
        }
    }

    /// Returns the context for a write by the server itself.
    pub fn internal(target: ResourceTarget) -> Self {
        Self {
            field_manager: "kube-apiserver".to_owned(),
            is_internal: true,
            ..Self::new(User::admin(), "", target, QueryParams::default(), AuditAnnotations::default())
        }
    }

    /// Returns the context for another object that the same request writes.
    pub fn for_target(&self, target: ResourceTarget) -> Self {
        Self { target, ..self.clone() }
    }

    /// Adds an annotation to the audit event. Long values are cut.
    pub fn add_audit_annotation(&self, key: &str, value: &str) {
        self.audit_annotations.add(key, value);
    }

    /// Adds warnings for the client.
    pub fn add_warnings(&self, warnings: impl IntoIterator<Item = String>) {
        let mut recorded_warnings = self.warnings.lock();
        // A retried write causes the same warnings again.
        for warning in warnings {
            let warning = resources::truncate_str(&warning, MAX_WARNING_BYTES);
            if recorded_warnings.len() < MAX_WARNINGS
                && !recorded_warnings.iter().any(|known| known == warning)
            {
                recorded_warnings.push(warning.to_owned());
            }
        }
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }
}

/// The annotations of a request's audit event. The default ignores them, for requests that are not logged.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditAnnotations(Option<Arc<Mutex<Map<String, Value>>>>);

impl AuditAnnotations {
    /// Returns annotations that are recorded.
    pub fn recorded() -> Self {
        Self(Some(Arc::default()))
    }

    pub fn add(&self, key: &str, value: &str) {
        let Some(annotations) = &self.0 else { return };
        let value = resources::truncate_str(value, MAX_ANNOTATION_BYTES);
        annotations.lock().insert(key.to_owned(), value.into());
    }

    /// Returns all annotations, or `None` if there are none.
    pub fn to_value(&self) -> Option<Value> {
        let annotations = self.0.as_ref()?.lock();
        (!annotations.is_empty()).then(|| Value::Object(annotations.clone()))
    }
}
