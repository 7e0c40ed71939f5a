//! Checks the connection to a node whose cluster this machine should join.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use jiff::Timestamp;

use super::{CheckResult, network};
use crate::host::agent_settings::AgentSettings;
use crate::status_page::{StatusPage, fetch_status_page};

const NAME: &str = "other node";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A larger difference makes new certificates and tokens invalid on one of the nodes.
const MAX_CLOCK_DIFFERENCE: i64 = 60;

/// `own_name` is the name with which this machine would join, or `None` if it is in a cluster.
pub(super) async fn check_other_node(
    address: IpAddr,
    settings: &AgentSettings,
    own_name: Option<&str>,
) -> Vec<CheckResult> {
    if UdpSocket::bind((address, 0)).is_ok() {
        let remedy = "give the address of the node on which `kube-config enable-master` has run";
        return vec![CheckResult::problem(NAME, format!("{address} is this machine itself"), remedy)];
    }
    let mut checks = Vec::new();
    for port in [settings.api_port, settings.kubelet_port] {
        let address = SocketAddr::new(address, port);
        let result = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map(drop);
        checks.push(describe_connection(address, &result));
    }
    // The status page may have another port, or be closed to anonymous users. Joining does not need it.
    if let Ok(page) = fetch_status_page(SocketAddr::new(address, settings.status_port)).await {
        checks.push(describe_clock_difference(&page, Timestamp::now()));
        checks.extend(own_name.map(|own_name| describe_name_conflict(&page, own_name)));
    } else {
        checks.push(CheckResult::unknown(NAME, "its time and its nodes cannot be read from its status page"));
    }
    checks
}

fn describe_connection(address: SocketAddr, result: &io::Result<()>) -> CheckResult {
    match result {
        Ok(()) => CheckResult::ok(NAME, format!("{address} answers")),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => CheckResult::problem(
            NAME,
            format!("no agent listens on {address}"),
            "`kube-config info` on that node has to show a role other than none",
        ),
        Err(error) => {
            let network = network::local_network();
            let remedy = format!(
                "check that the node is on and in the same network, and that its firewall accepts this port, for \
                 example with `sudo ufw allow from {network}`"
            );
            CheckResult::problem(NAME, format!("{address} does not answer ({error})"), remedy)
        }
    }
}

fn describe_clock_difference(page: &StatusPage, now: Timestamp) -> CheckResult {
    let Some(date) = page.date else { return CheckResult::unknown(NAME, "it does not report its time") };
    let difference = now.as_second() - date.as_second();
    if difference.abs() <= MAX_CLOCK_DIFFERENCE {
        return CheckResult::ok(NAME, "it has the same time");
    }
    let direction = if difference > 0 { "ahead of" } else { "behind" };
    let found = format!("the clock here is {} seconds {direction} the other node's", difference.abs());
    CheckResult::warning(NAME, found, "connect both to a time server")
}

fn describe_name_conflict(page: &StatusPage, own_name: &str) -> CheckResult {
    let mut nodes = page.status["nodes"]["items"].as_array().into_iter().flatten();
    if nodes.any(|node| node["name"] == own_name && node["ready"] == true) {
        let found = format!("its cluster has a node with the name {own_name} already");
        return CheckResult::problem(NAME, found, network::NAME_REMEDY);
    }
    CheckResult::ok(NAME, format!("its cluster has no other {own_name}"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn open_and_closed_ports_are_told_apart() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let check = || describe_connection(address, &TcpStream::connect(address).map(drop));
        assert_eq!(check().status, CheckStatus::Ok);
        drop(listener);
        assert!(check().message.starts_with("no agent listens on 127.0.0.1:"));
        let silent = describe_connection(address, &Err(ErrorKind::TimedOut.into()));
        assert!(silent.remedy.as_ref().unwrap().contains("firewall"), "{silent}");
    }

    #[tokio::test]
    async fn own_address_is_refused() {
        let checks = check_other_node("127.0.0.1".parse().unwrap(), &AgentSettings::default(), None).await;
        assert!(checks.len() == 1 && checks[0].message.contains("this machine itself"), "{checks:?}");
    }

    #[test]
    fn clocks_and_names_are_compared() {
        let nodes = json!({"items": [{"name": "node1", "ready": true}, {"name": "node2", "ready": false}]});
        let now: Timestamp = "2026-12-24T18:00:00Z".parse().unwrap();
        let page = StatusPage { date: Some(now), status: json!({"nodes": nodes}) };
        assert_eq!(describe_name_conflict(&page, "node1").status, CheckStatus::Problem);
        assert_eq!(describe_name_conflict(&page, "node2").status, CheckStatus::Ok, "it may be replaced");
        assert_eq!(describe_name_conflict(&page, "node3").status, CheckStatus::Ok);
        assert_eq!(describe_clock_difference(&page, now).status, CheckStatus::Ok);
        let slow = describe_clock_difference(&page, "2026-12-24T17:00:00Z".parse().unwrap());
        assert!(slow.message.contains("3600 seconds behind"), "{slow}");
        let without_date = StatusPage { date: None, ..page };
        assert_eq!(describe_clock_difference(&without_date, now).status, CheckStatus::Unknown);
    }
}
