//! Services and Ingresses with real clients.

mod endpoint_selection;
mod ingress;
