//! Lists the faults of objects that the nodes have reported.

use machine_monitor::ObjectFault;

use super::ProblemSources;
use super::collector::{ObjectKey, ProblemCause, ProblemCollector};
use crate::data::cluster_cache::ClusterCache;
use crate::diagnosis::Diagnosis;

/// A fault that several nodes report is listed once.
pub(super) fn add_reported_problems(problems: &mut ProblemCollector<'_>, sources: &ProblemSources<'_>) {
    for (node_name, fault) in sources.machines.object_faults() {
        let key = ObjectKey::new(&fault.kind, &fault.namespace, &fault.name);
        if let Some(cause) = find_node_cause(problems, sources.cache, fault) {
            problems.add_named_object(cause, key);
            continue;
        }
        // With the prefix, a node cannot use the id of a problem that follows from the API.
        let id = format!("reported/{}", key.problem_id(&fault.reason));
        let diagnosis = Diagnosis::new(&fault.explanation, &fault.next_step).with_detail(&fault.detail);
        let cause = problems.add_problem(id, key, diagnosis);
        problems.add_reporting_node(cause, node_name);
    }
}

/// A copy fails while the node of the volume or of the copy is down. The problem of that node is the cause.
fn find_node_cause(
    problems: &ProblemCollector<'_>,
    cache: &ClusterCache,
    fault: &ObjectFault,
) -> Option<ProblemCause> {
    if fault.kind != "PersistentVolumeClaim" {
        return None;
    }
    let volume = cache.volume_of_claim(&fault.namespace, &fault.name)?;
    let nodes = [&volume.node_name, &volume.copy_node_name].into_iter();
    nodes.filter(|name| cache.is_node_down(name)).find_map(|name| problems.cause_of(&ObjectKey::node(name)))
}
