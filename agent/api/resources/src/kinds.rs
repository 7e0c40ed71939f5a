//! Descriptors of the built-in API kinds: one file for each kind or group of related kinds.

mod admission_policy;
mod api_service;
mod autoscaler;
mod certificate_signing_request;
mod config_map_and_secret;
mod controller_revision;
pub mod cron;
mod cron_job;
mod csi;
mod custom_resource_definition;
mod daemon_set;
mod deployment;
mod device_validation;
mod disruption_budget;
mod dynamic_resource_allocation;
mod endpoint_slice;
mod endpoints;
mod event;
mod field_warnings;
mod flow_control;
mod ignored_fields;
mod ingress;
mod job;
mod lease;
mod metrics;
mod namespace;
mod network_policy;
mod node;
pub(crate) mod object_warnings;
mod persistent_volume;
mod persistent_volume_claim;
mod pod;
mod pod_spec;
mod priority_and_runtime_class;
mod rbac;
mod replica_set;
mod replication_controller;
mod resource_names;
mod resource_quota;
mod service;
mod service_account;
mod service_addresses;
mod service_cidr;
mod service_exposure;
mod service_validation;
mod stateful_set;
mod status_rules;
mod storage_class;
mod table_columns;
mod webhook_configuration;
mod workload;

pub use certificate_signing_request::CERTIFICATE_SIGNING_REQUEST;
pub use object_warnings::object_warnings;
pub use pod::{validate_ephemeral_containers_update, validate_pod_resize};
pub use pod_spec::find_pod_spec;
pub use pod_spec::resources::resize::apply_resize;
pub use resource_names::is_extended_resource;
pub use service_addresses::{ip_family, validate_service_addresses};
pub use service_exposure::{is_externally_accessible, needs_health_check};

use crate::KindDescriptor;
use crate::describe::builtin_kind::{BASE_KIND, BuiltinKind};
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

static BUILTIN_KINDS: &[BuiltinKind] = &[
    pod::POD,
    service::SERVICE,
    endpoints::ENDPOINTS,
    node::NODE,
    namespace::NAMESPACE,
    replication_controller::REPLICATION_CONTROLLER,
    config_map_and_secret::CONFIG_MAP,
    config_map_and_secret::SECRET,
    service_account::SERVICE_ACCOUNT,
    persistent_volume::PERSISTENT_VOLUME,
    persistent_volume_claim::PERSISTENT_VOLUME_CLAIM,
    resource_quota::RESOURCE_QUOTA,
    resource_quota::LIMIT_RANGE,
    controller_revision::POD_TEMPLATE,
    event::EVENT,
    event::EVENT_V1,
    deployment::DEPLOYMENT,
    replica_set::REPLICA_SET,
    daemon_set::DAEMON_SET,
    stateful_set::STATEFUL_SET,
    controller_revision::CONTROLLER_REVISION,
    job::JOB,
    cron_job::CRON_JOB,
    autoscaler::HORIZONTAL_POD_AUTOSCALER,
    autoscaler::HORIZONTAL_POD_AUTOSCALER_V1,
    certificate_signing_request::CERTIFICATE_SIGNING_REQUEST,
    disruption_budget::POD_DISRUPTION_BUDGET,
    network_policy::NETWORK_POLICY,
    ingress::INGRESS,
    ingress::INGRESS_CLASS,
    rbac::ROLE,
    rbac::CLUSTER_ROLE,
    rbac::ROLE_BINDING,
    rbac::CLUSTER_ROLE_BINDING,
    priority_and_runtime_class::PRIORITY_CLASS,
    priority_and_runtime_class::RUNTIME_CLASS,
    storage_class::STORAGE_CLASS,
    csi::CSI_DRIVER,
    csi::CSI_NODE,
    csi::CSI_STORAGE_CAPACITY,
    csi::VOLUME_ATTACHMENT,
    csi::VOLUME_ATTRIBUTES_CLASS,
    dynamic_resource_allocation::DEVICE_CLASS,
    dynamic_resource_allocation::RESOURCE_CLAIM,
    dynamic_resource_allocation::RESOURCE_CLAIM_TEMPLATE,
    dynamic_resource_allocation::RESOURCE_SLICE,
    flow_control::FLOW_SCHEMA,
    flow_control::PRIORITY_LEVEL_CONFIGURATION,
    service_cidr::IP_ADDRESS,
    service_cidr::SERVICE_CIDR,
    endpoint_slice::ENDPOINT_SLICE,
    lease::LEASE,
    custom_resource_definition::CUSTOM_RESOURCE_DEFINITION,
    api_service::API_SERVICE,
    admission_policy::VALIDATING_ADMISSION_POLICY,
    admission_policy::VALIDATING_ADMISSION_POLICY_BINDING,
    admission_policy::MUTATING_ADMISSION_POLICY,
    admission_policy::MUTATING_ADMISSION_POLICY_BINDING,
    webhook_configuration::MUTATING_WEBHOOK_CONFIGURATION,
    webhook_configuration::VALIDATING_WEBHOOK_CONFIGURATION,
];

/// The built-in kinds whose objects are stored.
pub fn builtin_kinds() -> &'static [Arc<KindDescriptor>] {
    static DESCRIPTORS: LazyLock<Vec<Arc<KindDescriptor>>> =
        LazyLock::new(|| BUILTIN_KINDS.iter().map(|kind| Arc::new(KindDescriptor::from(kind))).collect());
    &DESCRIPTORS
}

/// The kinds of [`builtin_kinds`] by their plural. Several API groups can have kinds with the same one.
pub(crate) fn builtin_kinds_by_plural() -> &'static HashMap<&'static str, Vec<&'static Arc<KindDescriptor>>> {
    static KINDS: LazyLock<HashMap<&'static str, Vec<&'static Arc<KindDescriptor>>>> = LazyLock::new(|| {
        let mut kinds: HashMap<_, Vec<_>> = HashMap::new();
        for kind in builtin_kinds() {
            kinds.entry(&*kind.plural).or_default().push(kind);
        }
        kinds
    });
    &KINDS
}

/// The built-in kinds whose objects are computed for each request and never stored.
pub fn computed_kinds() -> &'static [Arc<KindDescriptor>] {
    static DESCRIPTORS: LazyLock<[Arc<KindDescriptor>; 3]> = LazyLock::new(|| {
        [&metrics::COMPONENT_STATUS, &metrics::NODE_METRICS, &metrics::POD_METRICS]
            .map(|kind| Arc::new(kind.into()))
    });
    &*DESCRIPTORS
}

#[cfg(test)]
mod tests;
