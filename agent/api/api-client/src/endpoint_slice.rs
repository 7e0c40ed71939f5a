//! How EndpointSlices refer to their Service.

use k8s_openapi::api::discovery::v1::EndpointSlice;

/// The label of an EndpointSlice that names its Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Returns the name of the Service to which a slice belongs. The Service is in the namespace of the slice.
pub fn service_name(slice: &EndpointSlice) -> Option<&str> {
    slice.metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL).map(String::as_str)
}
