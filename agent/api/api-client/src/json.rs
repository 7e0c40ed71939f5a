//! Converts JSON values to Kubernetes types.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Converts JSON to a Kubernetes type, like `serde_json::from_value`, but through its text.
///
/// The serde code of a Kubernetes type is large and generic over its input. Responses of the API are text, so with this
/// function, the program contains that code only once.
pub fn convert_json<T: DeserializeOwned>(json: &impl Serialize) -> Result<T, serde_json::Error> {
    serde_json::from_slice(&serde_json::to_vec(json)?)
}
