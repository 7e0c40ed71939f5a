//! `kube-config services`: lists what this node serves for Services and host ports.

use std::path::Path;

use agent_socket::{ServiceListener, ServiceQuery};
use anyhow::Result;
use serde_json::json;

use crate::agent_request::post_to_agent;
use crate::output::json::print_json;
use crate::output::table::align_columns;

pub(crate) async fn list_services(socket: &Path, as_json: bool) -> Result<()> {
    let services = post_to_agent(socket, &ServiceQuery).await?;
    if as_json {
        print_json(&json!({ "services": services }))?;
    } else {
        format_table(&services).iter().for_each(|line| println!("{line}"));
    }
    Ok(())
}

fn format_table(listeners: &[ServiceListener]) -> Vec<String> {
    let header = ["NAME", "ADDRESS", "ENDPOINTS", "OPEN", "TOTAL", "REFUSED", "PROBLEM"].map(str::to_owned);
    let format_row = |listener: &ServiceListener| {
        let ServiceListener { kind, namespace, name, protocol, address, endpoints, .. } = listener;
        let prefix = if kind == "Pod" { "pod " } else { "" };
        let failed_endpoints = endpoints.iter().filter(|endpoint| endpoint.failed).count();
        let failures = match failed_endpoints {
            0 => String::new(),
            count => format!(" ({count} failed)"),
        };
        [
            format!("{prefix}{namespace}/{name}"),
            format!("{address}/{protocol}"),
            format!("{}{failures}", endpoints.len()),
            listener.open_connections.to_string(),
            listener.connections.to_string(),
            listener.refused_clients.to_string(),
            listener.problem.clone().unwrap_or_default(),
        ]
    };
    align_columns([header].into_iter().chain(listeners.iter().map(format_row)))
}

#[cfg(test)]
mod tests {
    use agent_socket::ServiceEndpoint;

    use super::*;

    #[test]
    fn table_shows_failed_endpoints_and_problems() {
        let endpoint = |address: &str, failed| ServiceEndpoint {
            address: address.parse().unwrap(),
            open_connections: 1,
            failed,
        };
        let listener = |kind: &str, address: &str, endpoints, problem: Option<&str>| ServiceListener {
            kind: kind.to_owned(),
            namespace: "default".to_owned(),
            name: "web".to_owned(),
            protocol: "TCP".to_owned(),
            address: address.parse().unwrap(),
            open_connections: 2,
            connections: 40,
            refused_clients: 0,
            endpoint_failures: 1,
            endpoints,
            problem: problem.map(str::to_owned),
        };
        let endpoints = vec![endpoint("10.1.0.2:80", false), endpoint("10.1.0.3:80", true)];
        let lines = format_table(&[
            listener("Service", "10.0.0.5:80", endpoints, None),
            listener("Pod", "0.0.0.0:80", Vec::new(), Some("used by nginx")),
        ]);
        assert_eq!(
            lines,
            [
                "NAME              ADDRESS           ENDPOINTS      OPEN   TOTAL   REFUSED   PROBLEM",
                "default/web       10.0.0.5:80/TCP   2 (1 failed)   2      40      0",
                "pod default/web   0.0.0.0:80/TCP    0              2      40      0         used by nginx",
            ]
        );
    }
}
