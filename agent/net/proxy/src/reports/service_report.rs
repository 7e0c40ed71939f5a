//! Describes what the forwarder does for each Service, for `kube-config services` and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use forwarder::{
    BindFailure, EndpointStatistics, ForwarderStatistics, FrontendStatistics, TrafficStatistics,
};

use crate::frontends::forwarding_table::{Frontend, FrontendOwner, Protocol};
use crate::frontends::service_table::ServiceTable;

/// The frontends of this node, and what the forwarder has done since it was first started.
#[derive(Clone, Debug, Default)]
pub struct ServiceReport {
    pub tcp: TrafficStatistics,
    pub udp: TrafficStatistics,
    /// Bytes that were forwarded over TCP in both directions.
    pub tcp_bytes: u64,
    pub frontends: Vec<FrontendReport>,
}

/// An address that an object claims on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrontendReport {
    pub owner: Arc<FrontendOwner>,
    pub frontend: Frontend,
    pub traffic: TrafficStatistics,
    pub endpoints: Vec<EndpointStatistics>,
    /// Why clients cannot connect, or not to all addresses of the node.
    pub problem: Option<String>,
}

/// Combines the objects with the statistics of the forwarder.
pub(crate) fn build_report(
    table: &ServiceTable,
    failures: &[BindFailure],
    statistics: ForwarderStatistics,
) -> ServiceReport {
    let ForwarderStatistics { tcp, udp, tcp_bytes, frontends, .. } = statistics;
    let mut statistics: BTreeMap<Frontend, FrontendStatistics> =
        frontends.into_iter().map(|statistics| (statistics.frontend, statistics)).collect();
    let served_frontends = table.table().iter().map(|(frontend, backends)| {
        let failure = failures.iter().find(|failure| failure.frontend == *frontend);
        let problem = match failure {
            Some(failure) => Some(format!("cannot listen on {}: {}", failure.address, failure.error)),
            None if backends.all_endpoints().next().is_none()
                && backends.health_check_endpoints.is_none() =>
            {
                Some("no endpoint is ready".to_owned())
            }
            None => None,
        };
        let (traffic, endpoints) = statistics
            .remove(frontend)
            .map_or_else(Default::default, |statistics| (statistics.traffic, statistics.endpoints));
        FrontendReport { owner: backends.owner.clone(), frontend: *frontend, traffic, endpoints, problem }
    });
    let mut frontends: Vec<FrontendReport> = served_frontends.collect();
    frontends.extend(table.conflicts().map(|conflict| {
        let FrontendOwner { kind, namespace, name, .. } = &*conflict.current_owner;
        FrontendReport {
            owner: conflict.rejected_owner.clone(),
            frontend: conflict.frontend,
            traffic: TrafficStatistics::default(),
            endpoints: Vec::new(),
            problem: Some(format!("used by {} {namespace}/{name}", kind.to_lowercase())),
        }
    }));
    frontends.sort_by(|a, b| (&a.owner, a.frontend).cmp(&(&b.owner, b.frontend)));
    ServiceReport { tcp, udp, tcp_bytes, frontends }
}

impl ServiceReport {
    /// The traffic of each Service, by namespace and name.
    pub(crate) fn traffic_by_service(&self) -> BTreeMap<(&str, &str), TrafficStatistics> {
        let mut services: BTreeMap<(&str, &str), TrafficStatistics> = BTreeMap::new();
        for FrontendReport { owner, traffic, .. } in &self.frontends {
            if owner.kind == "Service" {
                let total = services.entry((&owner.namespace, &owner.name)).or_default();
                total.connections += traffic.connections;
                total.open_connections += traffic.open_connections;
                total.rejected_clients += traffic.rejected_clients;
                total.clients_without_endpoint += traffic.clients_without_endpoint;
                total.endpoint_failures += traffic.endpoint_failures;
            }
        }
        services
    }
}

/// The name of a protocol as in a Service.
pub fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProxyConfig;
    use crate::frontends::service_table::ObjectName;
    use serde_json::json;

    #[test]
    fn report_explains_frontends_without_clients() {
        let config = ProxyConfig::new("n1", vec!["10.0.0.0/24".parse().unwrap()], Vec::new());
        let mut table = ServiceTable::new(&config);
        for (name, ip, external_ip) in [("a", 5, "192.168.1.9"), ("b", 6, "192.168.1.9")] {
            let service = serde_json::from_value(json!({
                "metadata": {"namespace": "default", "name": name},
                "spec": {"clusterIP": format!("10.0.0.{ip}"), "externalIPs": [external_ip], "ports": [{"port": 80}]},
            }));
            let service: k8s_openapi::api::core::v1::Service = service.unwrap();
            table.set_service(ObjectName::of(&service), Some(service));
        }
        while table.update_next_owner() {}
        let frontend =
            |address: &str| Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() };
        let external_frontend = frontend("192.168.1.9:80");
        let failure = BindFailure {
            frontend: external_frontend,
            address: external_frontend.address,
            error: "address in use".to_owned(),
            is_in_use: true,
        };
        let traffic = TrafficStatistics { connections: 7, ..TrafficStatistics::default() };
        let frontend_statistics = FrontendStatistics {
            frontend: external_frontend,
            traffic,
            listeners: Vec::new(),
            endpoints: Vec::new(),
        };
        let statistics =
            ForwarderStatistics { frontends: vec![frontend_statistics], ..ForwarderStatistics::default() };
        let report = build_report(&table, &[failure], statistics);
        let lines: Vec<String> = report
            .frontends
            .iter()
            .map(|f| format!("{} {} {}", f.owner.name, f.frontend.address, f.problem.as_deref().unwrap()))
            .collect();
        assert_eq!(
            lines,
            [
                "a 10.0.0.5:80 no endpoint is ready",
                "a 192.168.1.9:80 cannot listen on 192.168.1.9:80: address in use",
                "b 10.0.0.6:80 no endpoint is ready",
                "b 192.168.1.9:80 used by service default/a",
            ]
        );
        assert_eq!(report.traffic_by_service()[&("default", "a")].connections, 7);
    }
}
