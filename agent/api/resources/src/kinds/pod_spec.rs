//! Defaults and validation of pod specs, both in pods and in pod templates.

mod containers;
pub mod defaults;
mod env_vars;
pub mod ephemeral;
mod placement;
pub mod resources;
mod restart_policy;
mod security_context;
pub mod strict_rules;
#[cfg(test)]
mod tests;
mod validation;
mod volumes;
mod warnings;

pub use containers::validate_port_number_or_name;
pub use defaults::{set_pod_only_defaults, set_pod_spec_defaults, set_volume_source_defaults};
pub use placement::{PREFERRED_DURING_SCHEDULING, REQUIRED_DURING_SCHEDULING, validate_node_selector};
pub use resources::container_resources::validate_resource_list;
pub use validation::{validate_pod_spec, validate_toleration};
pub use volumes::{TOKEN_EXPIRATION_RULES, VOLUME_SOURCES, validate_volume_source};
pub use warnings::{find_pod_spec, pod_warnings};
pub(crate) use warnings::{warn_deprecated_volume_source, warn_unsupported_volume_source};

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
