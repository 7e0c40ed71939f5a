//! Checks that the pods of all nodes reach each other, also with large packets. The agents send the probes.

use std::collections::BTreeSet;
use std::path::Path;

use agent_socket::{PodPath, PodPathProbe, PodPathQuery, PodPathResult, PodTransport, call_agent};

use super::CheckResult;

const NAME: &str = "pod paths";

pub(super) async fn check_pod_paths(socket: &Path) -> Vec<CheckResult> {
    match call_agent(socket, &PodPathQuery, |_| {}).await {
        Ok(paths) => describe_paths(&paths),
        Err(error) => vec![CheckResult::unknown(NAME, format!("they cannot be tested: {error}"))],
    }
}

/// What is wrong with a path.
#[derive(Debug, PartialEq, Eq)]
struct PathDefect {
    /// The names of the nodes follow.
    description: String,
    remedy: String,
}

/// Returns one result for each node that was not tested and for each kind of defect, and none for a single node.
fn describe_paths(paths: &[PodPath]) -> Vec<CheckResult> {
    let (mut results, mut untested_nodes) = (Vec::new(), BTreeSet::new());
    let mut defects: Vec<(PathDefect, Vec<String>)> = Vec::new();
    for path in paths {
        if let PodPathResult::Untested { node, reason } = &path.result
            && untested_nodes.insert(node)
        {
            results.push(CheckResult::unknown(NAME, format!("those of {node} cannot be tested: {reason}")));
        }
        if let PodPathResult::Probed(PodPathProbe { slow_download_kbits: Some(speed), .. }) = &path.result {
            results.push(CheckResult::warning(
                NAME,
                format!("the link from {} to {} carries at most {speed} kbit/s", path.to, path.from),
                "unless a transfer is running, check the Wi-Fi signal, cables, switch ports and bandwidth limits",
            ));
        }
        let Some(defect) = find_defect(&path.result) else { continue };
        let nodes = format!("from {} to {}", path.from, path.to);
        match defects.iter_mut().find(|(known_defect, _)| *known_defect == defect) {
            Some((_, affected_paths)) => affected_paths.push(nodes),
            None => defects.push((defect, vec![nodes])),
        }
    }
    if defects.is_empty() {
        results.extend(describe_working_paths(paths));
    }
    results.extend(defects.into_iter().map(|(PathDefect { description, remedy }, affected_paths)| {
        CheckResult::problem(NAME, format!("{description} {}", affected_paths.join(", ")), remedy)
    }));
    results
}

fn describe_working_paths(paths: &[PodPath]) -> Option<CheckResult> {
    let probes = || {
        paths.iter().filter_map(|path| match &path.result {
            PodPathResult::Probed(probe) => Some((path.from.as_str(), probe)),
            _ => None,
        })
    };
    let mtu = probes().map(|(_, probe)| probe.pod_mtu).min()?;
    let nodes = Vec::from_iter(probes().map(|(node, _)| node).collect::<BTreeSet<_>>()).join(", ");
    let is_encrypted = probes().all(|(_, probe)| matches!(probe.transport, PodTransport::WireGuard { .. }));
    let packets = if is_encrypted { "encrypted packets" } else { "packets" };
    Some(CheckResult::ok(NAME, format!("the pods of {nodes} exchange {packets} of {mtu} bytes")))
}

fn find_defect(result: &PodPathResult) -> Option<PathDefect> {
    let (description, remedy) = match result {
        PodPathResult::Untested { .. } => return None,
        PodPathResult::Probed(probe) => return find_defect_of_probe(probe),
        PodPathResult::NoRoute => (
            "no route leads",
            "bring the link or the VPN up. If one node has its address on a VPN, all need theirs there, as \
             `address` in /etc/bramble/config.toml",
        ),
        PodPathResult::NoKey => (
            "no key encrypts the packets of pods",
            "`kube-config info` on the second node says why it has none",
        ),
    };
    Some(PathDefect { description: description.to_owned(), remedy: remedy.to_owned() })
}

fn find_defect_of_probe(probe: &PodPathProbe) -> Option<PathDefect> {
    let packets = if probe.is_ipv6 { "IPv6 packets" } else { "packets" };
    let Some(largest_packet) = probe.largest_packet else {
        let on_nodes = match probe.firewall_nodes.join(" and ") {
            nodes if nodes.is_empty() => {
                "look for routes, routing rules and packet rules of other programs on these nodes".to_owned()
            }
            nodes => format!(
                "let the firewall on {nodes} forward pods (`iifname \"bram*\" accept` and `oifname \"bram*\" accept` \
                 in an nftables forward chain)"
            ),
        };
        let remedy = match probe.transport {
            PodTransport::Route => format!(
                "{on_nodes}. If the network drops packets with the addresses of pods, as clouds do, set \
                 `encrypt_pod_traffic = true` in /etc/bramble/config.toml"
            ),
            PodTransport::Vxlan { port } | PodTransport::WireGuard { port } => {
                format!("allow UDP port {port} between the nodes, and {on_nodes}")
            }
        };
        return Some(PathDefect { description: format!("all {packets} of pods are lost"), remedy });
    };
    let excess = probe.pod_mtu.checked_sub(largest_packet).filter(|excess| *excess > 0)?;
    let (interface, mtu) = (&probe.interface, probe.interface_mtu.saturating_sub(excess));
    Some(PathDefect {
        description: format!(
            "{packets} of pods with more than {largest_packet} of {} bytes are lost",
            probe.pod_mtu
        ),
        remedy: format!(
            "unless the second node has a lower MTU by mistake, lower the MTU on these nodes with `ip link set {interface} mtu {mtu}`, and in their network configuration"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(from: &str, to: &str, transport: PodTransport, largest_packet: Option<u32>) -> PodPath {
        let (interface, interface_mtu, pod_mtu) = ("wg0".to_owned(), 1420, 1370);
        let probe = PodPathProbe {
            transport,
            interface,
            interface_mtu,
            pod_mtu,
            is_ipv6: false,
            largest_packet,
            firewall_nodes: Vec::new(),
            slow_download_kbits: None,
        };
        PodPath { from: from.into(), to: to.into(), result: PodPathResult::Probed(probe) }
    }

    fn describe(paths: &[PodPath]) -> Vec<String> {
        describe_paths(paths).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn paths_with_the_same_defect_share_a_line_and_a_remedy() {
        let vxlan = PodTransport::Vxlan { port: 8472 };
        let lines = describe(&[
            probed("a", "b", vxlan, None),
            probed("a", "c", vxlan, Some(1300)),
            probed("b", "a", vxlan, None),
            probed("c", "a", vxlan, Some(1370)),
        ]);
        assert_eq!(lines.len(), 2);
        assert!(!lines[0].contains("firewall"), "{lines:?}");
        assert!(lines[0].contains("are lost from a to b, from b to a: allow UDP port 8472"), "{lines:?}");
        assert!(lines[1].contains("more than 1300 of 1370 bytes are lost from a to c: "), "{lines:?}");
        assert!(lines[1].contains("`ip link set wg0 mtu 1350`"), "{lines:?}");
    }

    #[test]
    fn node_that_does_not_answer_is_unknown() {
        assert!(describe(&[]).is_empty());
        let untested = |from: &str| {
            let result = PodPathResult::Untested { node: "c".into(), reason: "timed out".into() };
            PodPath { from: from.into(), to: "c".into(), result }
        };
        let working = |from, to| probed(from, to, PodTransport::WireGuard { port: 8474 }, Some(1370));
        assert_eq!(
            describe(&[working("a", "b"), untested("a"), working("b", "a"), untested("b")]),
            [
                "unknown  pod paths     those of c cannot be tested: timed out",
                "ok       pod paths     the pods of a, b exchange encrypted packets of 1370 bytes"
            ]
        );
    }
}
