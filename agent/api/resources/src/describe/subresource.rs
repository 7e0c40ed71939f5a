//! The subresources that a kind can have.

use std::borrow::Cow;

/// A string that is a constant for built-in kinds and owned for custom kinds.
pub type CowStr = Cow<'static, str>;

/// A subresource, which is served below the path of an object, as in `/api/v1/namespaces/x/pods/y/log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    Status,
    /// Reads and sets the replicas of a workload, as an `autoscaling/v1` `Scale`.
    Scale,
    Binding,
    Eviction,
    EphemeralContainers,
    Resize,
    /// Streams a container's log from the kubelet.
    Log,
    /// Upgrades the connection and forwards it to the kubelet.
    Exec,
    /// Upgrades the connection and forwards it to the kubelet.
    Attach,
    /// Upgrades the connection and forwards it to the kubelet.
    PortForward,
    /// Forwards HTTP requests to a pod, service or node, with any path below `proxy`.
    Proxy,
    /// Only namespaces have this subresource.
    Finalize,
    /// Only service accounts have this subresource.
    Token,
    /// Only certificate signing requests have this subresource.
    Approval,
}

impl Subresource {
    /// Returns the path segment, such as `log`.
    pub fn path_segment(self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Scale => "scale",
            Self::Binding => "binding",
            Self::Eviction => "eviction",
            Self::EphemeralContainers => "ephemeralcontainers",
            Self::Resize => "resize",
            Self::Log => "log",
            Self::Exec => "exec",
            Self::Attach => "attach",
            Self::PortForward => "portforward",
            Self::Proxy => "proxy",
            Self::Finalize => "finalize",
            Self::Token => "token",
            Self::Approval => "approval",
        }
    }
}

/// JSON pointers to the fields that the `scale` subresource reads and sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    pub spec_replicas: CowStr,
    pub status_replicas: CowStr,
    /// Points to a label selector in text form. `None` if the kind has no such field.
    pub label_selector: Option<CowStr>,
}
