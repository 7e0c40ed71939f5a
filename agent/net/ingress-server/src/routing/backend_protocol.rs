//! The protocol between this proxy and an application.

/// With TLS, the certificate of the application is not verified: its pods have no names that one could contain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum BackendProtocol {
    #[default]
    Http1,
    Http1OverTls,
    /// HTTP/2 without TLS (h2c), which gRPC servers use.
    Http2,
    Http2OverTls,
}

impl BackendProtocol {
    /// Parses the annotation `backend-protocol`.
    pub fn from_annotation(value: &str) -> Option<Self> {
        match value.to_uppercase().as_str() {
            "HTTP" | "AUTO_HTTP" => Some(Self::Http1),
            "HTTPS" => Some(Self::Http1OverTls),
            "GRPC" => Some(Self::Http2),
            "GRPCS" => Some(Self::Http2OverTls),
            _ => None,
        }
    }

    /// Parses the `appProtocol` of a Service's port.
    pub fn from_app_protocol(value: &str) -> Option<Self> {
        match value.to_lowercase().as_str() {
            "kubernetes.io/h2c" | "h2c" | "grpc" => Some(Self::Http2),
            "https" => Some(Self::Http1OverTls),
            _ => None,
        }
    }

    pub fn to_http2(self) -> Self {
        if self.uses_tls() { Self::Http2OverTls } else { Self::Http2 }
    }

    pub fn is_http2(self) -> bool {
        matches!(self, Self::Http2 | Self::Http2OverTls)
    }

    pub fn uses_tls(self) -> bool {
        matches!(self, Self::Http1OverTls | Self::Http2OverTls)
    }
}
