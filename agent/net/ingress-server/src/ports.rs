//! The ports of Ingresses. Gateways name their own.

/// The ports on which Ingresses are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IngressPorts {
    pub http: u16,
    pub https: u16,
}
