//! Reports the servers that hang: the kernel has established connections, but the program accepts none.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use kubelet::Kubelet;
use problem_kinds::{
    FaultRegistry, ObjectFault, ProblemKind, ProblemSeverity, Remedy, RemedyCommand, scale_problem_delay,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A server can open its port some time before it has started.
const FAULT_DELAY: Duration = Duration::from_secs(165);
const LISTEN_STATE: &str = "0A";

/// The lengths of a pod's accept queues that are not empty, by port.
type AcceptQueues = BTreeMap<u16, u32>;

/// Runs until the future is dropped.
pub async fn report_stalled_listeners(kubelet: Arc<Kubelet>, registry: FaultRegistry) {
    let reporter = registry.add_reporter(FAULT_DELAY);
    let mut queues = BTreeMap::<String, AcceptQueues>::new();
    loop {
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
        let processes = kubelet.list_pod_processes().await.into_iter();
        let current = processes.map(|(uid, pid)| (uid, read_accept_queues(format!("/proc/{pid}").as_ref())));
        let earlier = std::mem::replace(&mut queues, sys::run_blocking(|| current.collect()).await);
        reporter.set(kubelet.active_pods().iter().filter_map(|pod| {
            // A pod in the network of the node sees the listeners of all programs there.
            let uid = pod.uid().filter(|_| pod.spec.iter().all(|spec| spec.host_network != Some(true)))?;
            Some(describe_fault(pod, find_stalled_port(earlier.get(&uid)?, queues.get(&uid)?)?))
        }));
    }
}

/// `process` is a directory such as `/proc/71`.
fn read_accept_queues(process: &Path) -> AcceptQueues {
    let tables = ["net/tcp", "net/tcp6"].into_iter().flat_map(|name| File::open(process.join(name)));
    // The kernel lists the listeners first, so the connections of a busy pod are not read.
    let listeners = tables.flat_map(|table| {
        BufReader::new(table).lines().skip(1).map_while(|line| parse_listener(&line.ok()?))
    });
    listeners.filter(|(_, length)| *length > 0).collect()
}

/// Returns the port and the length of the accept queue.
fn parse_listener(line: &str) -> Option<(u16, u32)> {
    let [_, address, _, LISTEN_STATE, queues, ..] = Vec::from_iter(line.split_whitespace())[..] else {
        return None;
    };
    let port = u16::from_str_radix(address.split_once(':')?.1, 16).ok()?;
    Some((port, u32::from_str_radix(queues.split_once(':')?.1, 16).ok()?))
}

fn find_stalled_port(earlier: &AcceptQueues, current: &AcceptQueues) -> Option<u16> {
    earlier.iter().find(|(port, length)| current.get(port) >= Some(length)).map(|(port, _)| *port)
}

fn describe_fault(pod: &Pod, port: u16) -> ObjectFault {
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let fault = ObjectFault::new(ProblemKind::TargetPortClosed, "Pod", &namespace, &name);
    let correction = "If the application is starting or busy, wait, and check its limits and volumes. If it hangs, restart it";
    let remedy = Remedy::new()
        .inspect(
            "Read the application's log",
            RemedyCommand::kubectl(&namespace, "logs --tail=50").arg(&name),
        )
        .correct_object(correction, "Pod", &namespace, &name);
    fault
        .with_explanation(format!(
            "Connections to port {port} of the pod {name} wait, but its program accepts none."
        ))
        .with_remedy(remedy)
        .with_severity(ProblemSeverity::AtRisk)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_counts_until_it_is_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let read = || {
            let mut queues = read_accept_queues("/proc/self".as_ref());
            queues.retain(|port, _| *port == address.port());
            queues
        };
        let (start, _client, waiting) = (read(), TcpStream::connect(address).unwrap(), read());
        assert_eq!(
            [&start, &waiting].map(|earlier| find_stalled_port(earlier, &read())),
            [None, Some(address.port())]
        );
        listener.accept().unwrap();
        assert_eq!(find_stalled_port(&waiting, &read()), None);
    }
}
