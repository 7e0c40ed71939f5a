//! Selects rows by namespace and text.

use problems::ClusterProblem;
use problems::cluster_cache::ClusterCache;
use problems::rows::{EventRow, PodRow, ServiceRow};
use problems::text::{filtered_page_path, sanitize_name};

use crate::web::list_permission::ListPermission;
use crate::web::text_access::TextAccess;

/// The query of the status page. The default selects all rows, without the text that needs a sign-in.
#[derive(Clone, Debug, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct RowFilter {
    pub(crate) namespace: String,
    /// Each word has to occur in the namespace or a field of the row, in upper or lower case.
    #[serde(rename = "q")]
    pub(crate) text: String,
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
            ..Self::default()
        }
    }

    /// The path of the status page with this filter.
    pub(crate) fn page_path(&self) -> String {
        if self.is_active() { filtered_page_path(&self.namespace, &self.text) } else { "/".to_owned() }
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.namespace.is_empty() || !self.text.is_empty()
    }

    pub(crate) fn matches_pod(&self, pod: &PodRow) -> bool {
        let fields = [&pod.name, &pod.status, &pod.node_name].into_iter();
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

    /// A problem of the whole cluster always matches. A problem is also found by the status and the node of its pods.
    pub(crate) fn matches_problem(&self, problem: &ClusterProblem, cache: &ClusterCache) -> bool {
        problem.key.kind.is_empty()
            || problem.affected.iter().any(|object| {
                let pod = cache.pods.get(&object.namespace, &object.name).filter(|_| object.kind == "Pod");
                self.matches(&object.namespace, [&object.name])
                    || pod.is_some_and(|pod| self.matches_pod(pod))
            })
    }

    pub(crate) fn matches<'a>(&self, namespace: &str, fields: impl IntoIterator<Item = &'a String>) -> bool {
        if !self.namespace.is_empty() && self.namespace != namespace {
            return false;
        }
        if self.text.is_empty() {
            return true;
        }
        let row =
            fields.into_iter().fold(namespace.to_owned(), |row, field| row + " " + field).to_lowercase();
        self.text.to_lowercase().split_whitespace().all(|word| row.contains(word))
    }
}
