//! Proves that no field in the schema of Service is ignored, and that restrictions never become weaker.

use std::collections::BTreeSet;

use compatibility::schema_fields::leaf_fields;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use crate::frontends::service_table::{ObjectName, ServiceTable};
use crate::{ForwardingTable, Frontend, Protocol, ProxyConfig};

const RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Fields that other components turn into fields which the proxy reads, or that have no frontends.
const FIELDS_OF_OTHER_COMPONENTS: [&str; 11] = [
    // The API server allocates cluster IPs and node ports.
    "/spec/allocateLoadBalancerNodePorts",
    "/spec/ipFamilies/0",
    "/spec/ipFamilyPolicy",
    // The EndpointSlice controller reads these fields.
    "/spec/selector",
    "/spec/ports/0/appProtocol",
    "/spec/ports/0/targetPort",
    "/spec/trafficDistribution",
    // The load balancer controller writes the status.
    "/spec/loadBalancerClass",
    "/spec/loadBalancerIP",
    // DNS and clients read these fields.
    "/spec/externalName",
    "/status/loadBalancer/ingress/0/hostname",
];

/// The other fields, each with a value that differs from the one in `complete_service`.
fn fields_of_the_proxy() -> Vec<(&'static str, Value)> {
    vec![
        ("/spec/clusterIP", json!("10.0.0.6")),
        ("/spec/clusterIPs/0", json!("10.0.0.6")),
        ("/spec/externalIPs/0", json!("192.168.1.98")),
        ("/spec/externalTrafficPolicy", json!("Local")),
        ("/spec/healthCheckNodePort", json!(30002)),
        ("/spec/internalTrafficPolicy", json!("Local")),
        ("/spec/loadBalancerSourceRanges/0", json!("fd00::/8")),
        ("/spec/ports/0/name", json!("other")),
        ("/spec/ports/0/nodePort", json!(30081)),
        ("/spec/ports/0/port", json!(82)),
        ("/spec/ports/0/protocol", json!("UDP")),
        ("/spec/publishNotReadyAddresses", json!(true)),
        ("/spec/sessionAffinity", json!("None")),
        ("/spec/sessionAffinityConfig/clientIP/timeoutSeconds", json!(20)),
        ("/spec/type", json!("NodePort")),
        ("/status/loadBalancer/ingress/0/ip", json!("192.168.1.8")),
        ("/status/loadBalancer/ingress/0/ipMode", json!("VIP")),
        ("/status/loadBalancer/ingress/0/ports/0/error", Value::Null),
        ("/status/loadBalancer/ingress/0/ports/0/port", json!(80)),
        ("/status/loadBalancer/ingress/0/ports/0/protocol", json!("UDP")),
    ]
}

fn complete_service() -> Value {
    let failed_port = json!({"port": 81, "protocol": "TCP", "error": "PortUnavailable"});
    json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {
            "type": "LoadBalancer", "clusterIP": "10.0.0.5", "clusterIPs": ["10.0.0.5"],
            "externalIPs": ["192.168.1.99"], "loadBalancerSourceRanges": ["10.9.0.0/16"],
            "externalTrafficPolicy": "Cluster", "internalTrafficPolicy": "Cluster", "healthCheckNodePort": 30001,
            "ports": [{"name": "http", "protocol": "TCP", "port": 80, "nodePort": 30080}, {"port": 81}],
            "publishNotReadyAddresses": false,
            "sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 10}},
        },
        "status": {"loadBalancer": {"ingress": [
            {"ip": "192.168.1.7", "ipMode": "Proxy", "ports": [failed_port]},
            {"ip": "192.168.1.240"},
        ]}},
    })
}

/// What a node does with a Service.
struct ServedService {
    table: ForwardingTable,
    warning_reasons: Vec<&'static str>,
}

impl ServedService {
    fn new(service: Value) -> Self {
        let (service_cidr, node_ip) = ("10.0.0.0/24".parse().unwrap(), "192.168.1.7".parse().unwrap());
        let config = ProxyConfig {
            protected_ports: [6443].into(),
            ..ProxyConfig::new("n1", vec![service_cidr], vec![node_ip])
        };
        let mut table = ServiceTable::new(&config);
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {"addresses": ["10.1.1.2"], "nodeName": "n2"},
                {"addresses": ["10.1.1.3"], "nodeName": "n2", "conditions": {"ready": false}},
            ],
        });
        let service: Service = serde_json::from_value(service).unwrap();
        let name = ObjectName::of(&service);
        table.set_slice(name.clone(), Some(serde_json::from_value(slice).unwrap()));
        table.set_service(name.clone(), Some(service.clone()));
        while table.update_next_owner() {}
        let warning_reasons = table.take_new_warnings().iter().map(|(_, warning)| warning.reason).collect();
        let served = Self { table: table.table().clone(), warning_reasons };
        table.set_service(name, Some(Service { status: None, ..service }));
        assert!(table.take_new_warnings().is_empty(), "each warning is reported once");
        served
    }

    fn with_field(field: &str, value: Value) -> Self {
        let mut service = complete_service();
        *service.pointer_mut(field).unwrap() = value;
        Self::new(service)
    }

    /// Returns `None` if the address is not served.
    fn source_ranges(&self, address: &str) -> Option<String> {
        let backends =
            self.table.get(&Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() })?;
        Some(backends.source_ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }
}

#[test]
fn each_field_changes_the_frontends_or_belongs_to_another_component() {
    let kinds = resources::builtin_kinds().iter().filter(|kind| kind.kind == "Service");
    let schemas = resources::schema::openapi::openapi_schemas(kinds.map(|kind| &**kind));
    let mut fields = leaf_fields(&schemas, "io.k8s.api.core.v1.ServiceSpec", "/spec");
    fields.extend(leaf_fields(&schemas, "io.k8s.api.core.v1.LoadBalancerStatus", "/status/loadBalancer"));
    let known_fields =
        fields_of_the_proxy().into_iter().map(|(field, _)| field).chain(FIELDS_OF_OTHER_COMPONENTS);
    assert_eq!(fields, known_fields.map(str::to_owned).collect::<BTreeSet<_>>());
    let original = ServedService::new(complete_service());
    assert!(original.warning_reasons.is_empty());
    for (field, value) in fields_of_the_proxy() {
        assert_ne!(ServedService::with_field(field, value).table, original.table, "{field} is ignored");
    }
}

#[test]
fn source_ranges_come_from_the_field_or_the_annotation() {
    for (field, annotation, expected_ranges, is_reported) in [
        (json!([" 10.9.0.0/16 "]), "10.8.0.0/16", "10.9.0.0/16", false),
        (json!([]), " 10.8.0.0/16 ,\tfd00::/8\n", "10.8.0.0/16 fd00::/8", false),
        (json!(null), " ", "", false),
        (json!(null), "10.8.0.1", "0.0.0.0/32", true),
        (json!(null), "10.8.0.0/16 10.9.0.0/16", "0.0.0.0/32", true),
        (json!(null), "10.8.0.0/16,", "10.8.0.0/16 0.0.0.0/32", true),
        (json!([""]), "", "0.0.0.0/32", true),
    ] {
        let mut service = complete_service();
        service["spec"]["loadBalancerSourceRanges"] = field;
        service["metadata"]["annotations"] = json!({RANGES_ANNOTATION: annotation});
        let served = ServedService::new(service);
        for address in ["0.0.0.0:80", "192.168.1.240:80", "0.0.0.0:30080", "192.168.1.99:80"] {
            assert_eq!(served.source_ranges(address).unwrap(), expected_ranges, "{annotation:?}");
        }
        assert_eq!(served.warning_reasons == ["InvalidSourceRange"], is_reported, "{annotation:?}");
    }
}

#[test]
fn external_ip_does_not_open_an_address_of_the_load_balancer() {
    for ip in ["192.168.1.7", "192.168.1.240"] {
        let served = ServedService::with_field("/spec/externalIPs/0", json!(ip));
        assert_eq!(served.source_ranges(&format!("{ip}:80")).unwrap(), "10.9.0.0/16");
    }
}

#[test]
fn annotation_restricts_a_service_that_is_no_load_balancer() {
    let mut service = complete_service();
    service["spec"]["type"] = json!("NodePort");
    service["spec"]["loadBalancerSourceRanges"] = Value::Null;
    service["metadata"]["annotations"] = json!({RANGES_ANNOTATION: "10.8.0.0/16"});
    let served = ServedService::new(service);
    assert_eq!(served.source_ranges("0.0.0.0:30080").unwrap(), "10.8.0.0/16");
    assert_eq!(served.source_ranges("192.168.1.99:80").unwrap(), "10.8.0.0/16");
    assert_eq!(served.source_ranges("10.0.0.5:80").unwrap(), "");
    assert_eq!(served.source_ranges("192.168.1.240:80"), None, "the status is outdated");
}

#[test]
fn ports_that_are_not_served_are_reported() {
    let served = ServedService::with_field("/spec/ports/0/protocol", json!("SCTP"));
    assert_eq!(served.warning_reasons, ["ProtocolUnsupported"]);
    assert!(served.table.keys().all(|frontend| ![80, 30080].contains(&frontend.address.port())));
    let served = ServedService::with_field("/spec/ports/0/port", json!(6443));
    assert_eq!(served.warning_reasons, ["PortUnavailable"]);
    assert_eq!(served.source_ranges("192.168.1.99:6443"), None);
}

#[test]
fn service_of_another_proxy_is_not_served() {
    let mut service = complete_service();
    service["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": "other"});
    assert!(ServedService::new(service).table.is_empty());
}
