//! Reports Services whose ready pods on this node refuse the target port. The ports are checked without waiting for a
//! client, because most connections do not pass the forwarder.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures::{StreamExt, stream};
use problem_kinds::{
    FaultRegistry, ObjectFault, ProblemKind, ProblemSeverity, Remedy, RemedyCommand, scale_problem_delay,
};
use socket2::{SockFilter, SockRef};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::frontends::local_targets::{LocalTarget, TargetPort};

/// A pod without a readiness probe is ready before its program listens.
const WRONG_PORT_DELAY: Duration = Duration::from_secs(45);
/// If the pod declares the port, the Service is probably right, and a large application needs minutes to start on a Pi.
const CLOSED_PORT_DELAY: Duration = Duration::from_secs(600);
/// The check of an open port takes this long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_CHECKS: usize = 32;
/// The pause between checks while a Service has a fault.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between checks of open ports. A server can end while its container keeps running.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A classic BPF program that drops the segments with the flag SYN.
const DROP_SYN_FILTER: [SockFilter; 4] = [
    SockFilter::new(0x30, 0, 0, 13),       // ldb [13]: the flags in the TCP header
    SockFilter::new(0x45, 0, 1, 0x02),     // jset SYN
    SockFilter::new(0x06, 0, 0, 0),        // ret 0: drop
    SockFilter::new(0x06, 0, 0, u32::MAX), // ret -1: pass
];

/// Includes the pod's name, because a new pod can have the address of an earlier pod.
type PodPort = (Box<str>, SocketAddr);

/// Runs until the sender of `targets` is dropped.
pub(crate) async fn report_target_ports(
    mut targets: watch::Receiver<Vec<LocalTarget>>,
    registry: FaultRegistry,
) {
    let wrong_ports = registry.add_reporter(WRONG_PORT_DELAY).judging(&[ProblemKind::WrongTargetPort]);
    let unopened_ports = registry.add_reporter(CLOSED_PORT_DELAY).judging(&[ProblemKind::TargetPortClosed]);
    let closed_ports = registry.add_reporter(WRONG_PORT_DELAY);
    let (mut open_ports, mut once_open_ports) = (HashSet::new(), HashSet::new());
    let mut next_full_check = Instant::now();
    loop {
        let current_targets = targets.borrow_and_update().clone();
        if next_full_check <= Instant::now() {
            open_ports.clear();
            next_full_check = Instant::now() + scale_problem_delay(FULL_CHECK_INTERVAL);
        }
        let ports = list_pod_ports(&current_targets);
        once_open_ports.retain(|port| ports.contains(port));
        update_open_ports(&mut open_ports, ports).await;
        once_open_ports.extend(open_ports.iter().cloned());
        let (mut wrong, mut unopened, mut closed) = (Vec::new(), Vec::new(), Vec::new());
        for target in &current_targets {
            let is_in = |ports: &HashSet<PodPort>, port| {
                to_pod_port(target, port).is_some_and(|port| ports.contains(&port))
            };
            let refused_ports: Vec<&TargetPort> =
                target.ports.iter().filter(|port| !is_in(&open_ports, *port)).collect();
            if let Some(port) = refused_ports.iter().find(|port| is_in(&once_open_ports, **port)) {
                closed.push(describe_closed_port(target, port));
            } else if let Some(fault) = find_fault(target, &refused_ports) {
                if fault.is(ProblemKind::WrongTargetPort) { wrong.push(fault) } else { unopened.push(fault) }
            }
        }
        let has_faults = !(wrong.is_empty() && unopened.is_empty() && closed.is_empty());
        wrong_ports.set(wrong);
        unopened_ports.set(unopened);
        closed_ports.set(closed);
        tokio::select! {
            result = targets.changed() => if result.is_err() { return },
            () = sleep(scale_problem_delay(RETRY_INTERVAL)), if has_faults => {}
            () = sleep_until(next_full_check), if !current_targets.is_empty() => {}
        }
    }
}

fn list_pod_ports(targets: &[LocalTarget]) -> HashSet<PodPort> {
    targets
        .iter()
        .flat_map(|target| target.ports.iter().filter_map(|port| to_pod_port(target, port)))
        .collect()
}

fn to_pod_port(target: &LocalTarget, port: &TargetPort) -> Option<PodPort> {
    Some((target.pod.clone(), SocketAddr::new(target.ip, port.number?)))
}

/// Forgets the ports that are no longer targets, and checks the ports that are not known to be open.
async fn update_open_ports(open_ports: &mut HashSet<PodPort>, mut ports: HashSet<PodPort>) {
    open_ports.retain(|port| ports.remove(port));
    let mut checks = stream::iter(ports).map(check_port).buffer_unordered(MAX_CONCURRENT_CHECKS);
    while let Some(open_port) = checks.next().await {
        open_ports.extend(open_port);
    }
}

/// Returns the port unless it refuses connections.
async fn check_port(port: PodPort) -> Option<PodPort> {
    let result = timeout(CHECK_TIMEOUT, wait_for_refusal(port.1)).await;
    let is_refused = matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused);
    (!is_refused).then_some(port)
}

/// Sends a SYN, and receives only a reset. The handshake with an open port never completes, so the pod's program gets no
/// connection. A connection would end a program that accepts only one, and MySQL blocks a host after 100 aborted ones.
async fn wait_for_refusal(endpoint: SocketAddr) -> io::Result<()> {
    let socket = if endpoint.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    SockRef::from(&socket).attach_filter(&DROP_SYN_FILTER)?;
    socket.connect(endpoint).await.map(drop)
}

/// Charts often list ports of features that are turned off. So if another port works, a refused port counts only if the
/// pod declares other ports but not this one, and only as advice. Other rules report the clients that fail at the port.
fn find_fault(target: &LocalTarget, refused_ports: &[&TargetPort]) -> Option<ObjectFault> {
    let is_unreachable = refused_ports.len() == target.ports.len() && !target.has_udp_ports;
    let is_declared =
        |port: &TargetPort| port.number.is_some_and(|number| target.declared_ports.contains(&number));
    let is_wrong = |port: &TargetPort| {
        !is_declared(port) && (is_unreachable || (port.number.is_some() && !target.declared_ports.is_empty()))
    };
    let wrong_port = refused_ports.iter().find(|port| is_wrong(port));
    let port = wrong_port.or(refused_ports.first().filter(|_| is_unreachable))?;
    let (namespace, name, service_port) =
        (&target.service.namespace, &target.service.name, port.service_port);
    let reason =
        if wrong_port.is_some() { ProblemKind::WrongTargetPort } else { ProblemKind::TargetPortClosed };
    let fault = ObjectFault::new(reason, "Service", namespace, name);
    let fault = if refused_ports.len() < target.ports.len() {
        fault.with_severity(ProblemSeverity::Advice)
    } else {
        fault
    };
    let explanation = match port.number {
        Some(number) => format!(
            "The Service {name} sends its port {service_port} to port {number} of its pods, but a ready pod refuses \
             connections there."
        ),
        None => format!(
            "The targetPort of port {service_port} of the Service {name} is a name that its pods do not declare."
        ),
    };
    let correction = format!(
        "If the pod {} should not get this traffic, narrow the selector of the Service {name}. Otherwise set its targetPort to the port on which the application listens",
        target.pod
    );
    let remedy = Remedy::new()
        .inspect("See whether the application has started, and where it listens", logs_command(target))
        .correct_object(correction, "Service", namespace, name)
        .advise("If the port is right and no proxy in the pod protects the application, let the application listen on all addresses instead of 127.0.0.1");
    let ports = Vec::from_iter(target.declared_ports.iter().map(u16::to_string)).join(", ");
    let detail = format!(
        "the pod {} declares these TCP ports: {}",
        target.pod,
        if ports.is_empty() { "none" } else { &ports }
    );
    Some(fault.with_explanation(explanation).with_remedy(remedy).with_detail(detail))
}

/// The port was open before, so the Service is right.
fn describe_closed_port(target: &LocalTarget, port: &TargetPort) -> ObjectFault {
    let (namespace, name, pod) = (&target.service.namespace, &target.service.name, &target.pod);
    let correction = format!(
        "Restart the application of the Service {name}. A liveness probe would do that automatically"
    );
    let remedy = Remedy::new()
        .inspect("Read the application's log", logs_command(target))
        .correct_object(correction, "Service", namespace, name);
    ObjectFault::new(ProblemKind::TargetPortClosed, "Service", namespace, name)
        .with_explanation(format!(
            "The pod {pod} is ready, but no longer accepts the connections to port {} of the Service {name}.",
            port.service_port
        ))
        .with_remedy(remedy)
}

fn logs_command(target: &LocalTarget) -> RemedyCommand {
    RemedyCommand::kubectl(&target.service.namespace, "logs --tail=50").arg(&target.pod)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::ProxyConfig;
    use crate::frontends::service_table::{ObjectName, ServiceTable};

    /// A Service has one port for each of `target_ports`. `None` is a name that the pod does not declare.
    fn list_targets(
        target_ports: &[Option<u16>],
        declared_ports: &[u16],
        endpoint: &Value,
    ) -> Vec<LocalTarget> {
        let config = ProxyConfig::new("n1", vec!["10.0.0.0/24".parse().unwrap()], Vec::new());
        let mut table = ServiceTable::new(&config);
        let name = ObjectName { namespace: "d".into(), name: "web".into() };
        let metadata =
            json!({"namespace": "d", "name": "web", "labels": {"kubernetes.io/service-name": "web"}});
        let ports: Value =
            (1..=target_ports.len()).map(|port| json!({"name": port.to_string(), "port": port})).collect();
        let service = json!({"metadata": metadata, "spec": {"clusterIP": "10.0.0.5", "ports": ports}});
        table.set_service(name.clone(), serde_json::from_value(service).unwrap());
        let ports = target_ports.iter().zip(1..).filter(|(port, _)| port.is_some());
        let ports: Value =
            ports.map(|(port, index)| json!({"name": format!("{index}"), "port": port})).collect();
        let slice =
            json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": [endpoint]});
        table.set_slice(name.clone(), serde_json::from_value(slice).unwrap());
        let ports: Value = declared_ports.iter().map(|port| json!({"containerPort": port})).collect();
        let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "main", "ports": ports}]}});
        table.set_pod(name, serde_json::from_value(pod).unwrap());
        table.local_targets()
    }

    fn endpoint(node: &str, is_ready: bool) -> Value {
        json!({"addresses": ["127.0.0.1"], "nodeName": node, "targetRef": {"name": "web"}, "conditions": {"ready": is_ready}})
    }

    #[test]
    fn only_ready_pods_of_this_node_are_checked() {
        assert_eq!(list_targets(&[Some(80)], &[], &endpoint("n2", true)), []);
        assert_eq!(list_targets(&[Some(80)], &[], &endpoint("n1", false)), []);
    }

    /// The pod listens only at port 80.
    #[test]
    fn undeclared_open_ports_and_unused_optional_ports_are_no_faults() {
        let wrong = Some("WrongTargetPort");
        for (target_ports, declared_ports, expected) in [
            (&[Some(80)][..], &[8080][..], None),
            (&[Some(81)], &[], wrong),
            (&[None], &[80], wrong),
            (&[Some(81)], &[81], Some("TargetPortClosed")),
            (&[Some(80), Some(443)], &[80, 443], None),
            (&[Some(80), Some(443)], &[], None),
            (&[Some(80), None], &[80], None),
            (&[Some(80), Some(443)], &[80, 8443], wrong),
        ] {
            let target = list_targets(target_ports, declared_ports, &endpoint("n1", true)).remove(0);
            let refused: Vec<&TargetPort> =
                target.ports.iter().filter(|port| port.number != Some(80)).collect();
            let fault = find_fault(&target, &refused);
            assert!(fault.iter().all(
                |fault| (fault.severity() == ProblemSeverity::Advice) == target_ports.contains(&Some(80))
            ));
            let reason = fault.map(|fault| fault.reason);
            assert_eq!(reason.as_deref(), expected, "{target_ports:?} {declared_ports:?}");
        }
    }

    /// Recent kernels attach a filter to a TCP socket only for a privileged process.
    mod as_root {
        use super::*;

        #[tokio::test]
        async fn program_gets_no_connection_although_the_agent_stalls() {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let mut check = Box::pin(check_port(("web".into(), listener.local_addr().unwrap())));
            assert!(futures::poll!(&mut check).is_pending());
            // The kernel delays the last packet of a handshake by at most 200 ms.
            std::thread::sleep(Duration::from_millis(300));
            assert!(check.await.is_some());
            assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        }

        #[tokio::test(start_paused = true)]
        async fn fault_lasts_while_the_program_does_not_listen() {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let targets =
                list_targets(&[Some(socket.local_addr().unwrap().port())], &[], &endpoint("n1", true));
            let (registry, (_sender, receiver)) = (FaultRegistry::default(), watch::channel(targets));
            tokio::spawn(report_target_ports(receiver, registry.clone()));
            sleep(WRONG_PORT_DELAY + RETRY_INTERVAL).await;
            assert_eq!(registry.list().len(), 1);
            let listener = socket.listen(1).unwrap();
            sleep(2 * RETRY_INTERVAL).await;
            assert_eq!(registry.list(), []);
            drop(listener);
            sleep(FULL_CHECK_INTERVAL + WRONG_PORT_DELAY + RETRY_INTERVAL).await;
            assert!(registry.list()[0].is(ProblemKind::TargetPortClosed));
        }
    }
}
