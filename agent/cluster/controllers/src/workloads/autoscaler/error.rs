//! Why a workload cannot be scaled. The messages are upstream's, because events and conditions show them.

use std::sync::Arc;

use api_client::ApiError;

#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum AutoscalerError {
    /// The context of another error.
    #[error("{action}: {source}")]
    Failed { action: String, source: Box<AutoscalerError> },
    #[error("{}", .0.user_message())]
    Api(#[source] Arc<ApiError>),
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { group: String, kind: String },
    #[error("no {name} metrics API ({group}) registered")]
    MetricsApiNotRegistered { name: &'static str, group: &'static str },
    #[error("no metrics returned from {0} metrics API")]
    NoMetrics(&'static str),
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoMeasuredPods,
    #[error("no metrics returned matched known pods")]
    NoRequests,
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest { resource: String, container: String, pod: String },
    #[error("container {container} not found in Pod {pod}")]
    ContainerNotFound { container: String, pod: String },
    #[error("invalid {0} metric source: neither a value target nor an average value target was set")]
    NoMetricTarget(&'static str),
    #[error("unknown metric source type {0:?}")]
    UnknownMetricType(String),
}

impl AutoscalerError {
    /// Adds what failed because of this error.
    pub(super) fn during(self, action: impl Into<String>) -> Self {
        Self::Failed { action: action.into(), source: Box::new(self) }
    }
}

impl From<ApiError> for AutoscalerError {
    fn from(error: ApiError) -> Self {
        Self::Api(Arc::new(error))
    }
}
