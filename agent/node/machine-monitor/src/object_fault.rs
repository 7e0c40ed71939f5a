//! Faults of Kubernetes objects that only a part of the agent can see, such as a site whose certificate has expired. Events
//! expire, so the part reports such a fault here for as long as it lasts. The node itself stays healthy.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Nodes with other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectFault {
    /// The kind of the object, such as `Ingress`. It is empty for a fault of the whole cluster.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// Identifies the fault together with the object, such as `CertificateExpired`.
    pub reason: String,
    /// What has failed, in whole sentences. Users see it without signing in, so it has only names and the agent's own words.
    pub explanation: String,
    /// What the user can do, in whole sentences with commands in backticks. Users see it without signing in.
    pub next_step: String,
    /// Text from objects, containers or other programs. It can contain secrets, so users have to sign in to see it.
    pub detail: String,
}

/// The object faults that the parts of this node currently see. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ObjectFaultRegistry(Arc<Mutex<BTreeMap<&'static str, Vec<ObjectFault>>>>);

impl ObjectFaultRegistry {
    /// Replaces all faults that this part has reported.
    pub fn replace(&self, part: &'static str, faults: Vec<ObjectFault>) {
        self.0.lock().insert(part, faults);
    }

    pub fn list(&self) -> Vec<ObjectFault> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_replaces_only_its_own_faults() {
        let registry = ObjectFaultRegistry::default();
        let fault = |name: &str| ObjectFault { name: name.to_owned(), ..ObjectFault::default() };
        registry.replace("ingress", vec![fault("shop")]);
        registry.replace("volumes", vec![fault("data")]);
        registry.replace("ingress", Vec::new());
        assert_eq!(registry.list(), [fault("data")]);
    }
}
