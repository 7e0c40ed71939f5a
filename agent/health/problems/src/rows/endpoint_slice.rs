//! Whether Services have endpoints.

use api_client::endpoint_slice::service_name;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::{TableRow, valid_port};
use crate::text::{sanitize_names, sanitize_optional_name};

#[derive(Clone, Debug, PartialEq)]
pub struct EndpointSliceRow {
    pub namespace: String,
    pub service_name: String,
    pub has_ready_endpoints: bool,
    pub(crate) port_names: Vec<String>,
    /// The ports named `http` and `https`. The slice of the built-in ingress has its configured ports here.
    pub http_port: Option<u16>,
    pub https_port: Option<u16>,
}

impl TableRow for EndpointSliceRow {
    type Object = EndpointSlice;

    fn new(slice: &EndpointSlice) -> Self {
        let endpoints = slice.endpoints.as_deref().unwrap_or_default();
        // The API defines a missing condition as ready.
        let is_ready =
            |endpoint: &Endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready) != Some(false);
        let find_port = |name: &str| {
            let port = slice.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name))?;
            valid_port(port.port?)
        };
        Self {
            namespace: sanitize_optional_name(slice.metadata.namespace.as_deref()),
            service_name: sanitize_optional_name(service_name(slice)),
            has_ready_endpoints: endpoints.iter().any(is_ready),
            port_names: sanitize_names(
                slice.ports.iter().flatten().map(|port| port.name.as_deref().unwrap_or_default()),
            ),
            http_port: find_port("http"),
            https_port: find_port("https"),
        }
    }
}
