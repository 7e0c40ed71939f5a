//! Removes the text that comes from containers and objects, unless the API would show it to the viewer. Such text can
//! contain secrets: the output of a probe, or the path of a webhook. Images, versions and internal addresses are removed
//! too, because they tell an intruder what to attack.

use std::collections::BTreeSet;

use agent_socket::HistoryEntryKind;
use problems::machines::MachineCache;
use problems::rows::{EventRow, NodeRow, PodRow};
use problems::{ClusterProblem, Diagnosis};
use update_bundle::UPDATE_CHECK_FAILED;

use super::DashboardStatus;
use crate::web::list_permission::ListPermission;
use crate::web::text_access::TextAccess;

/// Replaces the version of an available update.
pub(crate) const HIDDEN_VERSION: &str = "newer";

/// A problem does not say which object its detail comes from, so a viewer has to be allowed to list all these kinds.
const KINDS_WITH_PROBLEMS: [&str; 10] = [
    "Event",
    "Pod",
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
    "PersistentVolumeClaim",
    "Service",
    "Ingress",
];

/// Removes text, and records which permissions would show it.
pub(crate) struct TextRedactor<'a> {
    access: &'a TextAccess,
    pub(crate) missing_permissions: BTreeSet<ListPermission>,
}

impl<'a> TextRedactor<'a> {
    pub(crate) fn new(access: &'a TextAccess) -> Self {
        Self { access, missing_permissions: BTreeSet::new() }
    }

    /// Returns whether the text was removed.
    fn redact(&mut self, text: &mut String, sources: impl IntoIterator<Item = ListPermission>) -> bool {
        if text.is_empty() {
            return false;
        }
        let missing: Vec<_> = sources.into_iter().filter(|source| !self.access.allows(source)).collect();
        if missing.is_empty() {
            return false;
        }
        self.missing_permissions.extend(missing);
        text.clear();
        true
    }

    fn redact_diagnosis(&mut self, diagnosis: Option<&mut Diagnosis>, kinds: &[&str], namespace: &str) {
        let Some(diagnosis) = diagnosis else { return };
        self.redact(&mut diagnosis.detail, kinds.iter().map(|kind| ListPermission::new(kind, namespace)));
    }

    pub(crate) fn redact_event(&mut self, event: &mut EventRow) {
        self.redact(&mut event.message, [ListPermission::new("Event", &event.namespace)]);
    }

    pub(crate) fn redact_pod(&mut self, pod: &mut PodRow) {
        self.redact_diagnosis(pod.problem.as_mut(), &["Pod", "Event"], &pod.namespace);
        for text in pod.containers.iter_mut().map(|container| &mut container.image).chain([&mut pod.pod_ip]) {
            self.redact(text, [ListPermission::new("Pod", &pod.namespace)]);
        }
    }

    /// The role `view` does not include nodes, so the permission to list all pods shows their versions and addresses.
    pub(super) fn redact_node(&mut self, node: &mut NodeRow) {
        self.redact_diagnosis(node.problem.as_mut(), &["Node"], "");
        let permission = ListPermission::new("Pod", "");
        if !self.access.allows(&permission) {
            self.missing_permissions.insert(permission);
            (node.kubelet_version, node.kernel_version, node.os_image, node.addresses) = Default::default();
            if let Some(version) = node.update_available.as_mut().filter(|text| *text != UPDATE_CHECK_FAILED)
            {
                HIDDEN_VERSION.clone_into(version);
            }
        }
    }

    /// Covers all tables except the nodes and the events, which lose their text before other parts of the status use it.
    pub(super) fn redact_status(&mut self, status: &mut DashboardStatus, machines: &MachineCache) {
        for problem in status.problems.rows.iter_mut().map(|row| &mut row.problem) {
            let sources = problem_sources(problem, machines);
            status.has_hidden_details |= self.redact(&mut problem.diagnosis.detail, sources);
        }
        // The hashes of pages would confirm a guessed path.
        status.machines.iter_mut().for_each(|machine| machine.report.served_pages.clear());
        for fault in status.machines.iter_mut().flat_map(|machine| &mut machine.report.object_faults) {
            fault.failed_pages.clear();
            self.redact(&mut fault.detail, [ListPermission::new(&fault.kind, &fault.namespace)]);
        }
        for update in status.history.rows.iter_mut().filter(|row| row.kind == HistoryEntryKind::Update) {
            if self.redact(&mut update.summary, [ListPermission::new("Pod", "")]) {
                update.summary.push_str("Changed the version");
            }
        }
        for service in &mut status.services.rows {
            self.redact(&mut service.cluster_ip, [ListPermission::new("Service", &service.namespace)]);
        }
        for pod in &mut status.pods.rows {
            self.redact_pod(pod);
        }
        for claim in &mut status.claims.rows {
            let Some(problem) = claim.copy.as_mut().and_then(|copy| copy.problem.as_mut()) else { continue };
            // The error can name files of the volume.
            let sources = ["PersistentVolumeClaim", "Event"]
                .map(|kind| ListPermission::new(kind, &claim.row.namespace));
            if self.redact(problem, sources) {
                problem.push_str("the copy has a problem");
            }
        }
    }
}

/// The first object is the cause. A problem of the whole cluster needs the permission to list everything.
fn problem_sources(problem: &ClusterProblem, machines: &MachineCache) -> Vec<ListPermission> {
    let Some(cause) = problem.objects.first() else { return vec![ListPermission::new("", "")] };
    let mut sources = Vec::new();
    if cause.namespace.is_empty() {
        sources.push(ListPermission::new(&cause.kind, ""));
    } else {
        sources.extend(KINDS_WITH_PROBLEMS.map(|kind| ListPermission::new(kind, &cause.namespace)));
    }
    let faults = machines.object_faults().filter(|(_, fault)| {
        !fault.detail.is_empty() && problem.affects(&fault.kind, &fault.namespace, &fault.name)
    });
    let faults = faults.filter(|(_, fault)| fault.kind == cause.kind);
    sources.extend(faults.map(|(_, fault)| ListPermission::new(&fault.kind, &fault.namespace)));
    sources
}
