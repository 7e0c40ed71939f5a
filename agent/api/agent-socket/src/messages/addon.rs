//! The messages of `kube-config enable-addon`, `disable-addon` and `addons`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddonQuery {
    List,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddonRequest {
    Enable { names: Vec<String> },
    Disable { names: Vec<String> },
}

/// Asks what [`AddonRequest::Disable`] would delete.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AddonLossQuery {
    pub names: Vec<String>,
}

/// The claims and the user's objects that are deleted with add-ons.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddonLosses {
    /// Kinds and names, as in `Middleware default/login`. Claims come first.
    Objects(Vec<String>),
    Unknown {
        reason: String,
    },
}

/// An add-on and its state in the cluster. `kube-config addons --json` prints these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddonInfo {
    pub name: String,
    pub description: String,
    pub enabled: bool,
    pub workloads: Vec<AddonWorkload>,
}

/// A Deployment, StatefulSet or DaemonSet of an add-on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddonWorkload {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub ready_pods: u64,
    pub desired_pods: u64,
}
