//! Rules about pods, quotas, volumes, addresses, Ingresses, charts, policies and webhooks that several components share.

pub(crate) mod disruption;
pub mod failure_texts;
pub mod floating_addresses;
pub mod home_names;
pub mod image;
pub mod ingress_classes;
pub mod ingress_service;
pub(crate) mod object_references;
pub mod pod_encryption;
pub mod pod_gateways;
pub(crate) mod pod_trimming;
pub mod policy_type_check;
pub mod quota;
pub mod static_charts;
pub mod storage;
pub mod traefik_middlewares;
pub(crate) mod webhook_client_config;

/// The reason of the event that outlasts a failed Job with a TTL, so that the list of problems can still name the Job.
pub const FAILED_JOB_EXPIRED_REASON: &str = "FailedJobExpired";
/// Begins the user name of each kubeconfig that `kube-config` prints. The kubeconfig's bindings have the same name.
pub const KUBECONFIG_USER_PREFIX: &str = "kubeconfig:";
