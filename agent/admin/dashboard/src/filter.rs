//! Selects rows by namespace and text.

use machine_monitor::WorkloadKey;
use problems::cluster_cache::ClusterCache;
use problems::rows::{EventRow, PodRow, ServiceRow};
use problems::text::{filtered_page_path, sanitize_name};
use problems::{ClusterProblem, ObjectKey};

use crate::web::list_permission::ListPermission;
use crate::web::text_access::TextAccess;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WorkloadOrder {
    #[default]
    Name,
    Memory,
}

/// The query of the status page. The default selects all rows, without the text that needs a sign-in.
#[derive(Clone, Debug, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct RowFilter {
    pub(crate) namespace: String,
    /// Each word has to occur in the text that the row shows, in upper or lower case.
    #[serde(rename = "q")]
    pub(crate) text: String,
    pub(crate) sort: WorkloadOrder,
    /// Selects the pods of one workload, for its page.
    #[serde(skip)]
    pub(crate) workload: Option<WorkloadKey>,
    /// Selects the pods of one node, for its page.
    #[serde(skip)]
    pub(crate) node_name: Option<String>,
    #[serde(skip)]
    pub(crate) text_access: TextAccess,
    /// The page gives a CronJob one row, whereas scripts find each of its Jobs in `/api/status`.
    #[serde(skip)]
    pub(crate) lists_each_job: bool,
}

impl RowFilter {
    pub(crate) fn sanitized(&self) -> Self {
        Self {
            namespace: sanitize_name(&self.namespace),
            text: sanitize_name(self.text.trim()),
            sort: self.sort,
            ..Self::default()
        }
    }

    pub(crate) fn sorts_by_memory(&self) -> bool {
        self.sort == WorkloadOrder::Memory
    }

    pub(crate) fn path_with_other_order(&self) -> String {
        let order = if self.sorts_by_memory() { "name" } else { "memory" };
        format!("{}&sort={order}", filtered_page_path(&self.namespace, &self.text))
    }

    pub(crate) fn description(&self) -> String {
        match (self.text.as_str(), self.namespace.as_str()) {
            (text, "") => format!("“{text}”"),
            ("", namespace) => format!("the namespace {namespace}"),
            (text, namespace) => format!("“{text}” in the namespace {namespace}"),
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.namespace.is_empty() || !self.text.is_empty()
    }

    pub(crate) fn matches_pod(&self, pod: &PodRow) -> bool {
        let fields = [&pod.name, &pod.ready, &pod.status, &pod.node_name].into_iter();
        let fields = fields
            .chain(self.if_visible(&pod.pod_ip, "Pod", &pod.namespace))
            .chain(pod.owner.as_ref().map(|owner| &owner.name));
        self.node_name.as_ref().is_none_or(|name| *name == pod.node_name)
            && self.matches(&pod.namespace, fields)
    }

    pub(crate) fn matches_event(&self, event: &EventRow) -> bool {
        self.matches(&event.namespace, [&event.object, &event.type_, &event.reason, &event.message])
    }

    pub(crate) fn matches_service(&self, service: &ServiceRow) -> bool {
        let fields = [&service.name, &service.type_].into_iter();
        let fields = fields.chain(self.if_visible(&service.cluster_ip, "Service", &service.namespace));
        self.matches(&service.namespace, fields.chain(&service.external_ips).chain(&service.ports))
    }

    /// A search must not reveal a field that the page hides.
    fn if_visible<'a>(&self, field: &'a String, kind: &str, namespace: &str) -> Option<&'a String> {
        (!self.text.is_empty() && self.text_access.allows(&ListPermission::new(kind, namespace)))
            .then_some(field)
    }

    pub(crate) fn matches_workload_of(&self, pod: &PodRow, cache: &ClusterCache) -> bool {
        let Some(WorkloadKey { namespace, kind, name }) = &self.workload else { return true };
        let is_owner = pod.owner.as_ref().is_some_and(|owner| (&owner.kind, &owner.name) == (kind, name));
        pod.namespace == *namespace
            && (is_owner || cache.workload_of(pod) == ObjectKey::new(kind, namespace, name))
    }

    /// A problem of the whole cluster always matches. A problem is also found by the status and the node of its pods.
    pub(crate) fn matches_problem(&self, problem: &ClusterProblem, cache: &ClusterCache) -> bool {
        let severity = problem.severity.to_string();
        problem.key.kind.is_empty()
            || problem.affected.iter().any(|object| {
                let pod = cache.pods.get(&object.namespace, &object.name).filter(|_| object.kind == "Pod");
                self.matches(
                    &object.namespace,
                    [&object.name, &problem.headline, &severity, &problem.diagnosis.explanation],
                ) || pod.is_some_and(|pod| self.matches_pod(pod))
            })
    }

    pub(crate) fn matches_namespace(&self, namespace: &str) -> bool {
        self.namespace.is_empty() || self.namespace == namespace
    }

    /// The first field is the name, so that `NAMESPACE/NAME` matches too.
    pub(crate) fn matches(&self, namespace: &str, fields: impl IntoIterator<Item = impl AsRef<str>>) -> bool {
        if self.text.is_empty() || !self.matches_namespace(namespace) {
            return self.matches_namespace(namespace);
        }
        let row = fields
            .into_iter()
            .fold(format!("{namespace}/"), |row, field| row + field.as_ref() + " ")
            .to_lowercase();
        self.text.to_lowercase().split_whitespace().all(|word| row.contains(word))
    }
}
