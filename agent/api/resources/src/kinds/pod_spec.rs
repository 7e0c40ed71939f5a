//! Defaults and validation of pod specs, both in pods and in pod templates.

mod container_resources;
mod containers;
pub mod defaults;
mod env_vars;
pub mod ephemeral;
mod path_warnings;
mod placement;
mod pod_resources;
mod pod_spec_warnings;
mod prepare_new_pod;
pub mod qos;
pub mod resize;
mod restart_policy;
mod security_context;
pub mod strict_rules;
#[cfg(test)]
mod tests;
mod validation;
mod volumes;

pub use container_resources::validate_resource_list;
pub use containers::validate_port_number_or_name;
pub use defaults::{set_pod_only_defaults, set_pod_spec_defaults, set_volume_source_defaults};
pub use placement::validate_node_selector;
pub use pod_spec_warnings::{find_pod_spec, pod_warnings};
pub(crate) use pod_spec_warnings::{warn_deprecated_volume_source, warn_unsupported_volume_source};
pub use prepare_new_pod::prepare_new_pod;
pub use validation::{validate_pod_spec, validate_toleration};
pub use volumes::{TOKEN_EXPIRATION_RULES, VOLUME_SOURCES, validate_volume_source};

/// The kind of object that a pod spec belongs to. Some rules depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodSpecOwner {
    Pod,
    /// A PodTemplate object.
    Template,
    /// The pod template of a workload whose pods run until they are deleted. The value is the kind for error
    /// messages.
    Workload(&'static str),
    /// The pod template of a Job, whose pods run to completion.
    Job,
}
