//! Identifies the objects that problems affect.

use std::fmt;

use agent_socket::{ProblemKey, ProblemObject};
use problem_kinds::{Remedy, RemedyCommand};

use crate::text::{encode_url_component, filtered_page_path, workload_page_path};

/// Identifies an object. The default stands for the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey {
    /// Spelt as in the API, such as `Ingress`.
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl ObjectKey {
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn node(name: &str) -> Self {
        Self::new("Node", "", name)
    }

    pub(crate) fn claim(namespace: &str, name: &str) -> Self {
        Self::new("PersistentVolumeClaim", namespace, name)
    }

    pub(crate) fn problem_key(&self, reason: impl AsRef<str>) -> ProblemKey {
        let Self { kind, namespace, name } = self.clone();
        ProblemKey { kind, namespace, name, reason: reason.as_ref().to_owned(), is_reported: false }
    }

    pub(crate) fn page_path(&self) -> String {
        let (namespace, name) = (encode_url_component(&self.namespace), encode_url_component(&self.name));
        match self.kind.as_str() {
            "Node" => format!("/nodes/{name}"),
            "Pod" => format!("/pods/{namespace}/{name}"),
            kind @ ("Deployment" | "StatefulSet" | "DaemonSet" | "Job" | "CronJob") => {
                workload_page_path(kind, &self.namespace, &self.name)
            }
            _ => filtered_page_path(&self.namespace, &self.name),
        }
    }

    pub(crate) fn kubectl_command(&self, verb: &'static str) -> RemedyCommand {
        let resource = if self.kind == "PersistentVolumeClaim" { "pvc" } else { &self.kind };
        RemedyCommand::kubectl(&self.namespace, verb).arg(resource.to_lowercase()).arg(&self.name)
    }

    /// The step that tells more about any object.
    pub(crate) fn describe_step(&self) -> Remedy {
        let text = format!("Read the state and the events of the {}", self.kind);
        Remedy::new().inspect(text, self.kubectl_command("describe"))
    }

    /// The step that changes the object's manifest. The object's name is appended to `instruction`, such as "Correct `image`".
    pub(crate) fn correction_step(&self, instruction: &str) -> Remedy {
        let text = format!("{instruction} in the {} {self}", self.kind);
        Remedy::new().correct_object(text, &self.kind, &self.namespace, &self.name)
    }
}

impl From<ObjectKey> for ProblemObject {
    fn from(ObjectKey { kind, namespace, name }: ObjectKey) -> Self {
        Self { kind, namespace, name }
    }
}

/// Writes `NAMESPACE/NAME`, or `NAME` for an object without a namespace.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}
