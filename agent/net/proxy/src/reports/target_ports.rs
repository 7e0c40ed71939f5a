//! Reports Services whose ready pods on this node refuse the target port. Each port of a pod is checked until it has
//! accepted one connection, so a wrong port is known before the first client comes.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use machine_monitor::{ObjectFault, ObjectFaultRegistry};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::connect_redirect::endpoint_checks::check_endpoint;
use crate::frontends::local_targets::{LocalTarget, TargetPort};

/// A pod without a readiness probe is ready before its program listens.
const WRONG_PORT_DELAY: Duration = Duration::from_secs(45);
/// If the pod declares the port, the Service is probably right, and a large application needs minutes to start on a Pi.
const CLOSED_PORT_DELAY: Duration = Duration::from_secs(600);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between checks while a Service has a fault.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const WRONG_PORT_REASON: &str = "WrongTargetPort";

/// Runs until the sender of `targets` is dropped.
pub(crate) async fn report_target_ports(
    mut targets: watch::Receiver<Vec<LocalTarget>>,
    registry: ObjectFaultRegistry,
) {
    let (wrong_ports, closed_ports) =
        (registry.add_reporter(WRONG_PORT_DELAY), registry.add_reporter(CLOSED_PORT_DELAY));
    // A new pod can have the address of an earlier pod.
    let mut open_ports: HashSet<(Box<str>, SocketAddr)> = HashSet::new();
    loop {
        let current_targets = targets.borrow_and_update().clone();
        let (known_open_ports, mut faults) = (std::mem::take(&mut open_ports), Vec::new());
        for target in &current_targets {
            let mut refused_ports = Vec::new();
            for port in &target.ports {
                let key = port.number.map(|number| (target.pod.clone(), SocketAddr::new(target.ip, number)));
                match key {
                    Some(key) if known_open_ports.contains(&key) || !is_refused(key.1).await => {
                        open_ports.insert(key);
                    }
                    _ => refused_ports.push(port),
                }
            }
            faults.extend(find_fault(target, &refused_ports));
        }
        let has_faults = !faults.is_empty();
        let (wrong, closed): (Vec<_>, Vec<_>) =
            faults.into_iter().partition(|fault| fault.reason == WRONG_PORT_REASON);
        wrong_ports.set(wrong);
        closed_ports.set(closed);
        tokio::select! {
            result = targets.changed() => if result.is_err() { return },
            () = sleep(RETRY_INTERVAL), if has_faults => {}
        }
    }
}

/// Other errors and timeouts say nothing about the port.
async fn is_refused(endpoint: SocketAddr) -> bool {
    let result = timeout(CHECK_TIMEOUT, check_endpoint(endpoint)).await;
    matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Charts often list ports of features that are turned off. So if another port works, a refused port counts only if the
/// pod declares other ports but not this one.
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
    let reason = if wrong_port.is_some() { WRONG_PORT_REASON } else { "TargetPortClosed" };
    let fault = ObjectFault::new("Service", namespace, name, reason);
    let explanation = match port.number {
        Some(number) => format!(
            "The Service {name} sends its port {service_port} to port {number} of its pods, but a ready pod refuses \
             connections there."
        ),
        None => format!(
            "The targetPort of port {service_port} of the Service {name} is a name that its pods do not declare."
        ),
    };
    let next_step = format!(
        "Set targetPort to the port on which the application listens: `{}`. If the port is right, check that the \
         application has started, and listens on all addresses instead of 127.0.0.1.",
        fault.kubectl_command("edit", "service")
    );
    let detail = format!("the pod {} declares the TCP ports {:?}", target.pod, target.declared_ports);
    Some(ObjectFault { explanation, next_step, detail, ..fault })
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
        let wrong = Some(WRONG_PORT_REASON);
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
            let reason = find_fault(&target, &refused).map(|fault| fault.reason);
            assert_eq!(reason.as_deref(), expected, "{target_ports:?} {declared_ports:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fault_ends_when_the_program_listens() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let targets = list_targets(&[Some(socket.local_addr().unwrap().port())], &[], &endpoint("n1", true));
        let (registry, (_sender, receiver)) = (ObjectFaultRegistry::default(), watch::channel(targets));
        tokio::spawn(report_target_ports(receiver, registry.clone()));
        sleep(WRONG_PORT_DELAY + RETRY_INTERVAL).await;
        assert_eq!(registry.list().len(), 1);
        let _listener = socket.listen(1).unwrap();
        sleep(2 * RETRY_INTERVAL).await;
        assert_eq!(registry.list(), []);
    }
}
