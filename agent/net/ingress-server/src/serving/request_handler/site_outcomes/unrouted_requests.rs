//! Finds the addresses that clients in the local network keep requesting, and that no rule serves.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use kube_core::ResourceExt;
use machine_monitor::{ObjectFault, ProblemKind, Remedy};

use super::fault_texts::new_route_fault;
use super::page_history::FailureSeries;
use super::request_history::SUSPECT_ROUNDS;
use crate::routing::table::RoutingTable;

const MAX_HOSTS: usize = 8;
const MAX_ADDRESS_BYTES: usize = 512;
/// Browsers request these paths without a link.
const AUTOMATIC_PATHS: [&str; 4] = ["/favicon", "/apple-touch-icon", "/robots.txt", "/.well-known/"];

struct UnroutedAddress {
    port: u16,
    host: String,
    path: String,
    series: FailureSeries,
}

impl UnroutedAddress {
    fn is_served(&self, table: &RoutingTable) -> bool {
        table
            .ports
            .get(&self.port)
            .is_some_and(|routes| routes.find_page_route(&self.host, &self.path).is_some())
    }
}

#[derive(Default)]
pub(super) struct UnroutedRequests(Vec<UnroutedAddress>);

impl UnroutedRequests {
    pub fn record_request(&mut self, port: u16, host: &str, path: &str) {
        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host.len() + path.len() > MAX_ADDRESS_BYTES
            || AUTOMATIC_PATHS.iter().any(|prefix| path.starts_with(prefix))
        {
            return;
        }
        if let Some(known) = self.0.iter_mut().find(|known| known.host == host) {
            (known.port, known.path, known.series.quiet_rounds) = (port, path.to_owned(), 0);
        } else if self.0.len() < MAX_HOSTS {
            let (host, path) = (host.to_owned(), path.to_owned());
            self.0.push(UnroutedAddress { port, host, path, series: FailureSeries::default() });
        }
    }

    pub fn finish_round(&mut self, table: &RoutingTable) {
        self.0.retain_mut(|address| {
            address.series.finish_round();
            address.series.quiet_rounds <= SUSPECT_ROUNDS && !address.is_served(table)
        });
    }

    pub fn list_faults(&self, table: &RoutingTable, services: &[Arc<Service>]) -> Vec<ObjectFault> {
        let lasting = self.0.iter().filter(|address| address.series.is_lasting && !address.is_served(table));
        lasting.map(|address| describe_host(&address.host, table, services)).collect()
    }
}

/// A client chooses the host, so the public text has only the parts of it that an object has too.
fn describe_host(host: &str, table: &RoutingTable, services: &[Arc<Service>]) -> ObjectFault {
    const KIND: ProblemKind = ProblemKind::NoMatchingRule;
    const FACT: &str = "Visitors keep getting 404 for a host that no rule serves.";
    let label = host.split('.').next().unwrap_or_default();
    let route = table.ports.values().find_map(|routes| routes.first_route_of_exact_host(host));
    let namespace = services
        .iter()
        .find(|service| service.name_any() == label || service.namespace().as_deref() == Some(label))
        .and_then(|service| service.namespace());
    let (fault, explanation) = match (route.and_then(|route| new_route_fault(KIND, route)), namespace) {
        (Some(fault), _) => {
            (fault, format!("Visitors keep getting 404 for a path or port of {host} that no rule serves."))
        }
        (None, Some(namespace)) => (
            ObjectFault::new(KIND, "Namespace", "", &namespace),
            format!("{FACT} The name of that host begins with {label}."),
        ),
        (None, None) => (ObjectFault::of_cluster(KIND), FACT.to_owned()),
    };
    let remedy = Remedy::new()
        .inspect("Compare the visitors' address with the rules", "kubectl get ingresses -A")
        .advise("If that address should work, create its Ingress, or correct `host`, `path` and `pathType`");
    let fault = fault.with_explanation(explanation).with_remedy(remedy);
    fault.with_detail(format!("the requested host is {host}")).expiring_if(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_of_a_client_is_only_in_the_detail() {
        let (mut requests, table) = (UnroutedRequests::default(), RoutingTable::default());
        requests.record_request(80, "once.test", "/");
        for _ in 0..20 {
            for (host, path) in [("shop.test", "/"), ("192.0.2.1", "/"), ("blog.test", "/favicon.ico")] {
                requests.record_request(80, host, path);
            }
            requests.finish_round(&table);
        }
        let [fault] = &requests.list_faults(&table, &[])[..] else { panic!("expected one fault") };
        assert!(fault.detail.contains("shop.test") && !fault.explanation.contains("shop"));
    }
}
