//! The listeners of Gateways and the host names of their HTTPRoutes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::{KindAvailability, SiteHost, SiteScheme, TableRow, valid_port};
use crate::text::{MAX_LIST_ITEMS, sanitize_name, sanitize_names, sanitize_optional_name};

/// Users can install any version of the definitions, so the content of the objects has no fixed type.
macro_rules! gateway_api_kind {
    ($name:ident, $kind:literal, $plural:literal) => {
        #[derive(Clone, Debug, Default, serde::Deserialize)]
        #[serde(default)]
        pub struct $name {
            metadata: ObjectMeta,
            spec: Value,
            status: Value,
        }

        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = "gateway.networking.k8s.io/v1";
            const GROUP: &'static str = "gateway.networking.k8s.io";
            const KIND: &'static str = $kind;
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::NamespaceResourceScope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

gateway_api_kind!(GatewayObject, "Gateway", "gateways");
gateway_api_kind!(HttpRouteObject, "HTTPRoute", "httproutes");

#[derive(Clone, Debug, PartialEq)]
pub struct GatewayRow {
    pub address: Option<SiteHost>,
    pub listeners: Vec<HttpListener>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct HttpListener {
    pub name: String,
    /// Can have a wildcard.
    pub hostname: Option<String>,
    pub scheme: SiteScheme,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq)]
pub struct HttpRouteRow {
    pub namespace: String,
    pub name: String,
    /// Can have wildcards.
    pub hostnames: Vec<String>,
    pub parents: Vec<AcceptingGateway>,
    /// Namespaces and names.
    pub backend_services: Vec<(String, String)>,
}

/// A Gateway that has accepted a route. The optional fields select its listeners.
#[derive(Clone, Debug, PartialEq)]
pub struct AcceptingGateway {
    pub namespace: String,
    pub name: String,
    pub section_name: Option<String>,
    pub port: Option<u16>,
}

impl TableRow for GatewayRow {
    type Object = GatewayObject;
    const AVAILABILITY: KindAvailability = KindAvailability::MayBeMissing;

    fn new(gateway: &GatewayObject) -> Self {
        let addresses = array_items(&gateway.status["addresses"]).filter_map(|entry| entry["value"].as_str());
        let listeners = array_items(&gateway.spec["listeners"]).filter_map(|listener| {
            Some(HttpListener {
                name: sanitize_optional_name(listener["name"].as_str()),
                hostname: listener["hostname"].as_str().map(sanitize_name),
                scheme: match listener["protocol"].as_str()? {
                    "HTTP" => SiteScheme::Http,
                    "HTTPS" => SiteScheme::Https,
                    _ => return None,
                },
                port: valid_port(listener["port"].as_u64()?)?,
            })
        });
        Self { address: SiteHost::choose(addresses), listeners: listeners.take(MAX_LIST_ITEMS).collect() }
    }
}

impl TableRow for HttpRouteRow {
    type Object = HttpRouteObject;
    const AVAILABILITY: KindAvailability = KindAvailability::MayBeMissing;

    fn new(route: &HttpRouteObject) -> Self {
        let namespace = route.metadata.namespace.as_deref();
        let parents = array_items(&route.status["parents"]).filter_map(|parent| {
            let reference = &parent["parentRef"];
            let is_gateway = reference["kind"].as_str().is_none_or(|kind| kind == "Gateway");
            let is_accepted = array_items(&parent["conditions"])
                .any(|condition| condition["type"] == "Accepted" && condition["status"] == "True");
            (is_gateway && is_accepted).then(|| AcceptingGateway {
                namespace: sanitize_optional_name(reference["namespace"].as_str().or(namespace)),
                name: sanitize_optional_name(reference["name"].as_str()),
                section_name: reference["sectionName"].as_str().map(sanitize_name),
                port: reference["port"].as_u64().and_then(valid_port),
            })
        });
        let backends = array_items(&route.spec["rules"]).flat_map(|rule| array_items(&rule["backendRefs"]));
        let services =
            backends.filter(|backend| backend["kind"].as_str().is_none_or(|kind| kind == "Service"));
        let services = services.map(|service| {
            let namespace = service["namespace"].as_str().or(namespace);
            (sanitize_optional_name(namespace), sanitize_optional_name(service["name"].as_str()))
        });
        Self {
            backend_services: services.take(MAX_LIST_ITEMS).collect(),
            namespace: sanitize_optional_name(namespace),
            name: sanitize_optional_name(route.metadata.name.as_deref()),
            hostnames: sanitize_names(array_items(&route.spec["hostnames"]).filter_map(Value::as_str)),
            parents: parents.take(MAX_LIST_ITEMS).collect(),
        }
    }
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
