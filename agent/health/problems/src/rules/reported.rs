//! Lists the faults of objects that the nodes have reported.

use agent_socket::ProblemKey;
use jiff::SignedDuration;
use problem_kinds::{ObjectFault, PageSighting, ProblemKind, ProblemSeverity, UpdateImpact};

use super::objects::diagnose_ingress;
use super::pods::find_failure;
use super::{ProblemSources, add_pod_with_workload};
use crate::cluster_cache::ClusterCache;
use crate::collector::{ProblemCause, ProblemCollector};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::pod::FailureStage;
use crate::machines::MachineCache;
use crate::object_key::ObjectKey;

/// The nodes read their clocks at different times, so a smaller difference does not tell which sighting is newer.
const SIGHTING_MARGIN_SECONDS: u32 = 30;
/// While a node is off on purpose, its volumes and copies may lag this long without a problem of their own.
const MAX_INTENDED_ABSENCE: SignedDuration = SignedDuration::from_hours(24);

/// Whether a fault keeps sites from reaching the pods of a Service. Sites do not need the address of a load balancer.
pub(super) fn is_backend_fault(fault: &ObjectFault) -> bool {
    fault.kind == "Service" && !fault.is(ProblemKind::NoAddress) && !fault.is(ProblemKind::KeepsWarning)
}

/// A fault that several nodes report is listed once, with the text of the worst report.
pub(super) fn add_reported_problems(
    problems: &mut ProblemCollector,
    sources: &ProblemSources<'_>,
    is_selected: fn(&ObjectFault) -> bool,
) {
    let mut faults = Vec::from_iter(sources.machines.object_faults().filter(|(_, fault)| is_selected(fault)));
    faults.sort_by_key(|(_, fault)| fault.severity());
    for (node_name, fault) in faults {
        if is_diagnosed(sources.cache, fault)
            || is_symptom_of_lost_keys(sources, node_name, fault)
            || is_served_elsewhere(sources.machines, node_name, fault)
        {
            continue;
        }
        let key = ObjectKey::new(&fault.kind, &fault.namespace, &fault.name);
        let pod_kinds = [ProblemKind::MountFails, ProblemKind::KeepsWarning, ProblemKind::TargetPortClosed];
        if fault.kind == "Pod" && pod_kinds.into_iter().any(|kind| fault.is(kind)) {
            add_fault_of_pod(problems, sources.cache, node_name, fault);
            continue;
        }
        // The failed requests of a site are a symptom if the site already belongs to the problem of its backend.
        let backend_cause = problems.cause_of(&key).filter(|cause| {
            fault.is(ProblemKind::RequestsFail)
                && problems.is_problem_of_kind(*cause, "Service")
                && !problems.is_advice(*cause)
        });
        if let Some(cause) = backend_cause.or_else(|| find_node_cause(problems, sources, fault)) {
            problems.add_named_object(cause, key);
            continue;
        }
        if is_of_extra_pod(sources.cache, fault) {
            add_reported_problem(problems, node_name, &fault.clone().with_severity(ProblemSeverity::Advice));
            continue;
        }
        let cause = add_reported_problem(problems, node_name, fault);
        // Each node knows only its own paths.
        if fault.is(ProblemKind::PodsUnreachable) || fault.is(ProblemKind::PacketLoss) {
            problems.merge_fault(cause, fault);
        }
    }
}

/// The pods that cannot look up their registry belong to the problem of the name servers. Advice takes no pods, because a
/// cluster that has always been offline needs other images.
pub(super) fn add_failed_name_servers(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let is_cause = |fault: &ObjectFault| {
        fault.is(ProblemKind::OutsideNamesFail) && fault.severity() != ProblemSeverity::Advice
    };
    for (node_name, fault) in sources.machines.object_faults().filter(|(_, fault)| is_cause(fault)) {
        let cause = add_reported_problem(problems, node_name, fault);
        for pod in sources.cache.pods.rows().filter(|pod| pod.node_name == node_name) {
            if find_failure(pod, &sources.events)
                .is_some_and(|failure| failure.stage == FailureStage::WaitsForNameServer)
            {
                add_pod_with_workload(problems, cause, sources, pod);
            }
        }
    }
}

/// Whether another node has served a page of the fault since that page has last failed.
fn is_served_elsewhere(machines: &MachineCache, node_name: &str, fault: &ObjectFault) -> bool {
    fault.failed_pages.iter().any(|failure| {
        let other_nodes = machines.machines().filter(|machine| machine.name != node_name);
        other_nodes.flat_map(|machine| &machine.report.served_pages).any(|success| {
            success.page == failure.page
                && success.age_seconds.saturating_add(SIGHTING_MARGIN_SECONDS) < failure.age_seconds
        })
    })
}

/// A refused connection is repeated with another pod, so a Service that also selects a worker can work. If it does not,
/// its clients show that.
fn is_of_extra_pod(cache: &ClusterCache, fault: &ObjectFault) -> bool {
    fault.is(ProblemKind::WrongTargetPort)
        && cache.services.get(&fault.namespace, &fault.name).is_some_and(|service| {
            cache.workloads_of_service(service).filter(|row| row.ready_replicas > 0).count() > 1
        })
}

/// The problem belongs to the pod's workload, so that its replicas share one entry.
fn add_fault_of_pod(
    problems: &mut ProblemCollector,
    cache: &ClusterCache,
    node_name: &str,
    fault: &ObjectFault,
) {
    let pod = cache.pods.get(&fault.namespace, &fault.name);
    let Some(pod) = pod.filter(|pod| pod.phase == "Running" && !pod.is_terminating()) else { return };
    let workload = cache.workload_of(pod);
    match problems.find_problem(ProblemKind::ReadOnlyDisk, &ObjectKey::node(node_name)) {
        Some(cause) if fault.is(ProblemKind::MountFails) => problems.add_named_object(cause, workload),
        _ if fault.is(ProblemKind::TargetPortClosed) && problems.cause_of(&pod.key()).is_some() => {}
        _ => {
            let mut fault = fault.clone();
            (fault.kind, fault.name) = (workload.kind, workload.name);
            add_reported_problem(problems, node_name, &fault);
        }
    }
}

pub(super) fn add_reported_problem(
    problems: &mut ProblemCollector,
    node_name: &str,
    fault: &ObjectFault,
) -> ProblemCause {
    let key = ObjectKey::new(&fault.kind, &fault.namespace, &fault.name);
    let id = ProblemKey { is_reported: true, ..key.problem_key(&fault.reason) };
    let diagnosis = Diagnosis::new(&fault.explanation, fault.remedy())
        .with_severity(fault.severity())
        .with_detail(&fault.detail);
    let last_failure = fault.failed_pages.iter().map(|failure| failure.age_seconds).min();
    let is_stale = last_failure > Some(PageSighting::RECENT_SECONDS);
    let cause = problems.add_problem_with_key(
        id,
        key,
        Diagnosis { is_expiring: fault.is_expiring, is_stale, ..diagnosis },
    );
    let impact = match fault.update_impact {
        UpdateImpact::Unknown => UpdateImpact::BlocksIfNew,
        impact => impact,
    };
    problems.set_update_impact(cause, impact);
    problems.add_reporting_node(cause, node_name);
    cause
}

/// A node without its storage keys cannot read the settings, which the owner must not be told to replace.
fn is_symptom_of_lost_keys(sources: &ProblemSources<'_>, node_name: &str, fault: &ObjectFault) -> bool {
    use ProblemKind::{BackupFailed, NotificationSettingsInvalid, SettingsNotApplied, StorageKeysLost};
    let machine = sources.machines.machine(node_name);
    [BackupFailed, NotificationSettingsInvalid, SettingsNotApplied].into_iter().any(|kind| fault.is(kind))
        && machine.is_some_and(|machine| machine.report.faults.iter().any(|fault| fault.is(StorageKeysLost)))
}

/// Whether the objects of the API show the same fault.
fn is_diagnosed(cache: &ClusterCache, fault: &ObjectFault) -> bool {
    let ingress = cache.ingresses.get(&fault.namespace, &fault.name).filter(|_| fault.kind == "Ingress");
    fault.is(ProblemKind::InvalidBackend)
        && ingress.is_some_and(|ingress| diagnose_ingress(cache, ingress).is_some())
}

/// Returns the problem of a node that includes the fault. For example, a copy fails while one of its two nodes is down.
fn find_node_cause(
    problems: &ProblemCollector,
    sources: &ProblemSources<'_>,
    fault: &ObjectFault,
) -> Option<ProblemCause> {
    let cache = sources.cache;
    let cause_of_node = |name: &String| {
        let node = cache.nodes.get("", name).filter(|node| node.is_off_on_purpose);
        let is_forgotten =
            node.is_some_and(|node| node.ready_transition_time.is_past_by(MAX_INTENDED_ABSENCE, sources.now));
        problems.cause_of(&ObjectKey::node(name)).filter(|_| !is_forgotten)
    };
    if fault.is(ProblemKind::DiskFillsUp) {
        return problems.find_problem(ProblemKind::DiskFull, &ObjectKey::node(&fault.name));
    }
    if fault.is(ProblemKind::CopyHasNoNode)
        && let Some(node) = cache.nodes.rows().find(|node| !node.ready)
    {
        return cause_of_node(&node.name);
    }
    if fault.kind != "PersistentVolumeClaim" || fault.is(ProblemKind::InvalidCopySettings) {
        return None;
    }
    let volume = cache.volume_of_claim(&fault.namespace, &fault.name)?;
    let nodes = [&volume.node_name, &volume.copy_node_name].into_iter();
    nodes.filter(|name| cache.is_node_down(name)).find_map(cause_of_node)
}
