//! Static pods: runs the pods that files on this node define, also while the API is unavailable.
//!
//! `directory` watches the files, and `pod_file` turns each into a pod with a UID that depends on its content. So a
//! changed file stops one pod and starts another. Their workers are those of all pods, except that
//! [`crate::static_pods::mirror_pods`] reports their status to the API.

mod directory;
mod file_copies;
pub(crate) mod mirror_pod_cache;
pub(crate) mod mirror_pods;
mod pod_file;

use std::sync::Arc;
use std::time::Duration;

use directory::StaticPodDirectory;
use file_copies::PodFileCopies;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, ProblemKind};
use tokio::sync::{Notify, mpsc, watch};

use crate::node::local_node::LocalNode;
use crate::pod::recovery;
use crate::pod::source::is_static_pod;
use crate::state_machine::pod_settings::namespaced_name;

/// A user who edits a file has this time to correct a mistake.
const FAULT_DELAY: Duration = Duration::from_secs(30);

/// The static pods that should run. Their namespaces and names are unique.
type StaticPods = Vec<Arc<Pod>>;

/// What the files in the directory define.
#[derive(Clone, Default)]
struct DefinedPods {
    pods: StaticPods,
    /// A file is invalid, and has no valid copy. An earlier agent may have started a pod from that file.
    has_unknown_pods: bool,
    /// The UIDs of the pods that had a valid copy when the agent started.
    copied_uids: Vec<String>,
    /// The files that cannot be used.
    faults: Vec<ObjectFault>,
}

/// Runs the static pods until the future is dropped. `start_pod` starts the worker of a pod.
pub async fn run_static_pods(node: &Arc<LocalNode>, start_pod: impl Fn(Arc<Pod>)) {
    let (pod_sender, pods) = watch::channel(None);
    let (problem_sender, problems) = mpsc::unbounded_channel();
    let node_name = node.config.node_name.clone();
    let read_pods = async {
        match node.config.static_pod_path.clone() {
            Some(path) => {
                let copies = PodFileCopies(node.config.state_dir.join("static-pod-copies"));
                StaticPodDirectory::new(path, copies, node_name, problem_sender).watch_pods(pod_sender).await
            }
            None => {
                pod_sender.send_replace(Some(DefinedPods::default()));
                pod_sender.closed().await;
            }
        }
    };
    tokio::join!(read_pods, record_problems(node, problems), sync_static_pods(node, pods, start_pod));
}

/// Records an event for each file that cannot be used, once the API is available.
async fn record_problems(node: &LocalNode, mut problems: mpsc::UnboundedReceiver<String>) {
    node.mirror_pods.wait_until_listed().await;
    while let Some(message) = problems.recv().await {
        node.record_node_event(true, "FailedValidation".into(), message);
    }
}

async fn sync_static_pods(
    node: &Arc<LocalNode>,
    mut pods: watch::Receiver<Option<DefinedPods>>,
    start_pod: impl Fn(Arc<Pod>),
) {
    if pods.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let has_started_pods = Notify::new();
    let delete_mirror_pods = async {
        has_started_pods.notified().await;
        mirror_pods::delete_orphaned_mirror_pods(node).await;
    };
    tokio::join!(start_and_stop_pods(node, pods, start_pod, &has_started_pods), delete_mirror_pods);
}

/// Stops static pods whose file was changed or removed, and starts those that do not run.
async fn start_and_stop_pods(
    node: &LocalNode,
    mut pods: watch::Receiver<Option<DefinedPods>>,
    start_pod: impl Fn(Arc<Pod>),
    has_started_pods: &Notify,
) {
    let mut removed_pods = node.resources_released.subscribe();
    let mut may_have_orphans = true;
    let reporter =
        node.config.object_faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::InvalidManifest]);
    pods.mark_changed();
    loop {
        removed_pods.borrow_and_update();
        let (have_files_changed, defined) = {
            let current = pods.borrow_and_update();
            (current.has_changed(), current.clone().unwrap_or_default())
        };
        reporter.set(defined.faults);
        if may_have_orphans && have_files_changed {
            // Files can have changed while the agent was stopped. The old pod ends before the new one starts.
            let may_have_invalid_file = |uid: &str| {
                defined.has_unknown_pods && defined.copied_uids.iter().all(|copied| copied != uid)
            };
            recovery::remove_orphaned_static_pods(node, &defined.pods, may_have_invalid_file).await;
            may_have_orphans = defined.has_unknown_pods;
        }
        let mut current_pods = node.pods();
        current_pods.retain(|pod| is_static_pod(pod));
        let (to_stop, to_start) = compare_pods(&current_pods, &defined.pods);
        to_stop.iter().for_each(|uid| node.stop_static_pod(uid));
        if !node.is_shutting_down() {
            to_start.into_iter().for_each(&start_pod);
        }
        has_started_pods.notify_one();
        tokio::select! {
            result = pods.changed() => match result {
                Ok(()) => pods.mark_changed(),
                Err(_) => return,
            },
            // A pod can start when the previous one of the same name has ended. The node keeps the sender.
            _ = removed_pods.changed() => {}
        }
    }
}

/// Returns the UIDs of the pods to stop, and the pods to start. `current_pods` includes those that are stopping.
fn compare_pods(current_pods: &[Arc<Pod>], defined_pods: &[Arc<Pod>]) -> (Vec<String>, StaticPods) {
    let is_defined = |pod: &Arc<Pod>| defined_pods.iter().any(|other| other.metadata.uid == pod.metadata.uid);
    let to_stop = current_pods.iter().filter(|pod| !is_defined(pod)).filter_map(|pod| pod.uid());
    let has_current_pod =
        |pod: &Arc<Pod>| current_pods.iter().any(|other| namespaced_name(other) == namespaced_name(pod));
    let to_start = defined_pods.iter().filter(|pod| !has_current_pod(pod)).cloned();
    (to_stop.collect(), to_start.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changed_pod_starts_after_the_old_one_has_ended() {
        let pods = |list: &[(&str, &str)]| -> StaticPods {
            let pod = |(name, uid): &(&str, &str)| json!({"metadata": {"name": name, "uid": uid}});
            list.iter().map(|entry| Arc::new(serde_json::from_value(pod(entry)).unwrap())).collect()
        };
        let compare = |current: &[(&str, &str)], defined: &[(&str, &str)]| {
            let (to_stop, to_start) = compare_pods(&pods(current), &pods(defined));
            (to_stop.join(" "), to_start.iter().map(|pod| pod.name_any()).collect::<Vec<_>>().join(" "))
        };
        let result = |to_stop: &str, to_start: &str| (to_stop.to_owned(), to_start.to_owned());
        assert_eq!(compare(&[], &[("a", "a1"), ("b", "b1")]), result("", "a b"));
        assert_eq!(compare(&[("a", "a1")], &[("a", "a1")]), result("", ""));
        assert_eq!(compare(&[("a", "a1")], &[("a", "a2")]), result("a1", ""));
        assert_eq!(compare(&[("b", "b1")], &[("a", "a2")]), result("b1", "a"));
    }
}
