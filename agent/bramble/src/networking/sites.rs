//! Runs the process that serves Ingresses and Gateways, and connects it with the other parts of the node.

pub(crate) mod ingress_api;
pub(crate) mod ingress_process;
pub(crate) mod ingress_rules;
pub(crate) mod ingress_supervisor;
