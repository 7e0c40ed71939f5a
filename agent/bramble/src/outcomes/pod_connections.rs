//! Reports the running workloads whose outgoing TCP connections all fail, whatever the reason.

use std::collections::BTreeMap;
use std::fs::{File, read_to_string};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kubelet::Kubelet;
use machine_monitor::{
    ObjectFault, ObjectFaultRegistry, PhysicalTask, ProblemKind, Remedy, RemedyCommand, UpdateImpact,
    scale_problem_delay,
};
use nix::sched::{CloneFlags, setns};
use problems::rows::PodOwner;

use super::tcp_activity::{ConnectionVerdict, OutgoingSockets, TcpCounters};

const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// The rollout of a server or the reboot of its node takes fewer rounds.
const MIN_FAILED_ROUNDS: u32 = 8;
/// An application that has not tried for this long no longer needs the connection.
const MAX_IDLE_ROUNDS: u32 = 20;

/// Runs until the future is dropped.
pub async fn report_pod_connections(kubelet: Arc<Kubelet>, registry: ObjectFaultRegistry) {
    let reporter = registry.add_reporter(Duration::ZERO).judging(&[ProblemKind::ConnectionsFail]);
    let (mut counters, mut histories) = (BTreeMap::new(), BTreeMap::<Workload, FailureHistory>::new());
    let mut has_verdict = false;
    for round in 0_u32.. {
        tokio::time::sleep(scale_problem_delay(ROUND_INTERVAL)).await;
        let pods = kubelet.list_network_namespaces();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let earlier_counters = std::mem::take(&mut counters);
        // If the thread does not start, the receiver fails.
        let _ = std::thread::Builder::new()
            .spawn(move || drop(sender.send(sample_pods(pods, &earlier_counters))));
        let Ok(sample) = receiver.await else { continue };
        counters = sample.counters;
        let (mut earlier_histories, mut faults) = (std::mem::take(&mut histories), Vec::new());
        for (workload, (verdict, pod)) in sample.verdicts {
            let history = earlier_histories.remove(&workload).unwrap_or_default().after_round(verdict);
            faults.extend(history.is_fault().then(|| workload.describe_fault(&pod)));
            histories.insert(workload, history);
        }
        has_verdict |= round >= MAX_IDLE_ROUNDS || !faults.is_empty();
        if has_verdict {
            reporter.set(faults);
        }
    }
}

#[derive(Default)]
struct NodeSample {
    /// By network namespace.
    counters: BTreeMap<PathBuf, TcpCounters>,
    /// Each verdict comes with the name of a pod that has it.
    verdicts: BTreeMap<Workload, (ConnectionVerdict, String)>,
}

/// Needs a temporary thread, which it leaves in the network namespace of a pod.
fn sample_pods(pods: Vec<(Arc<Pod>, PathBuf)>, earlier: &BTreeMap<PathBuf, TcpCounters>) -> NodeSample {
    let mut sample = NodeSample::default();
    for (pod, namespace) in pods {
        let Some(workload) = Workload::of_pod(&pod) else { continue };
        let counters = enter_and_read_counters(&namespace);
        let verdict = counters.zip(earlier.get(&namespace)).map(|(counters, earlier)| {
            counters.judge_since(*earlier, || OutgoingSockets::parse(&read_network_files(["tcp", "tcp6"])))
        });
        sample.counters.extend(counters.map(|counters| (namespace, counters)));
        let greatest = sample.verdicts.entry(workload).or_default();
        *greatest = std::mem::take(greatest)
            .max((verdict.unwrap_or_default(), pod.metadata.name.clone().unwrap_or_default()));
    }
    sample
}

fn enter_and_read_counters(namespace: &Path) -> Option<TcpCounters> {
    setns(File::open(namespace).ok()?, CloneFlags::CLONE_NEWNET).ok()?;
    TcpCounters::parse(&read_network_files(["snmp", "netstat"]))
}

/// A kernel without IPv6 lacks some files.
fn read_network_files(names: [&str; 2]) -> String {
    names.map(|name| read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default()).concat()
}

#[derive(Clone, Copy, Default)]
struct FailureHistory {
    failed_rounds: u32,
    idle_rounds: u32,
}

impl FailureHistory {
    fn after_round(self, verdict: ConnectionVerdict) -> Self {
        let Self { failed_rounds, idle_rounds } = self;
        match verdict {
            ConnectionVerdict::AllFail => Self { failed_rounds: failed_rounds + 1, idle_rounds: 0 },
            ConnectionVerdict::Unknown if idle_rounds < MAX_IDLE_ROUNDS => {
                Self { failed_rounds, idle_rounds: idle_rounds + 1 }
            }
            _ => Self::default(),
        }
    }

    fn is_fault(self) -> bool {
        self.failed_rounds >= MIN_FAILED_ROUNDS
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Workload {
    kind: String,
    namespace: String,
    name: String,
}

impl Workload {
    /// Returns `None` for the pod of a Job, which is judged by its result.
    fn of_pod(pod: &Pod) -> Option<Self> {
        let (kind, name) = match PodOwner::new(pod) {
            None => ("Pod".to_owned(), pod.metadata.name.clone()?),
            Some(owner) if owner.kind == "Job" => return None,
            Some(PodOwner { deployment_name: Some(name), .. }) => ("Deployment".to_owned(), name),
            Some(owner) => (owner.kind, owner.name),
        };
        Some(Self { kind, namespace: pod.metadata.namespace.clone()?, name })
    }

    fn describe_fault(&self, pod: &str) -> ObjectFault {
        let Self { kind, namespace, name } = self;
        let log = RemedyCommand::kubectl(namespace, "logs --all-containers --tail 20").arg(pod);
        let remedy = Remedy::new()
            .inspect("Look for the destination in the log", log)
            .inspect(
                "Look for a Service without endpoints, and for a NetworkPolicy that blocks the connection",
                RemedyCommand::kubectl(namespace, "get endpointslices,networkpolicies"),
            )
            .physical(
                "Make sure that the server or device runs, and admits the application",
                PhysicalTask::CheckServer,
            )
            .correct_object(
                "If the application uses a wrong address or port, correct it",
                kind,
                namespace,
                name,
            )
            .advise("If the application does not need these connections, mute this problem");
        ObjectFault::new(ProblemKind::ConnectionsFail, kind, namespace, name)
            .with_explanation(format!(
                "The outgoing connections of the {kind} {name} keep failing. They are refused, reset or not answered."
            ))
            .with_remedy(remedy)
            .with_update_impact(UpdateImpact::Harmless)
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionVerdict::{AllFail, SomeWork, Unknown};
    use super::*;

    fn is_fault_after(rounds: &[(ConnectionVerdict, usize)]) -> bool {
        let verdicts = rounds.iter().flat_map(|(verdict, count)| std::iter::repeat_n(*verdict, *count));
        verdicts.fold(FailureHistory::default(), FailureHistory::after_round).is_fault()
    }

    #[test]
    fn fault_needs_lasting_failures_and_survives_pauses_between_retries() {
        assert!(is_fault_after(&[(AllFail, 4), (Unknown, 10), (AllFail, 4), (Unknown, 15)]));
        assert!(!is_fault_after(&[(AllFail, 7), (SomeWork, 1), (AllFail, 7)]));
        assert!(!is_fault_after(&[(AllFail, 9), (SomeWork, 1)]));
        assert!(!is_fault_after(&[(AllFail, 9), (Unknown, 21)]));
    }
}
