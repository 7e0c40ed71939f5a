//! The types of the Gateway API, as far as this controller implements them.
//!
//! They are a small part of the types in the crate `gateway-api`, so it is not used.

use std::collections::BTreeMap;

use api_client::ApiClient;
use api_client::ResourceApi;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube_core::{ApiResource, GroupVersionKind, Object, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

pub(crate) type GatewayClass = Object<GatewayClassSpec, Value>;
pub(crate) type Gateway = Object<GatewaySpec, Value>;
/// An HTTPRoute or a GRPCRoute. The fields of the latter are a subset, except for `method`.
pub(crate) type GatewayRoute = Object<GatewayRouteSpec, Value>;
pub(crate) type ReferenceGrant = Object<ReferenceGrantSpec, Value>;

/// The kinds of routes that this controller serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteKind {
    Http,
    Grpc,
}

impl RouteKind {
    pub const ALL: [Self; 2] = [Self::Http, Self::Grpc];

    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTPRoute",
            Self::Grpc => "GRPCRoute",
        }
    }
}

/// Returns the kind that API requests need. All clusters with the Gateway API serve these versions.
pub(crate) fn gateway_api_resource(kind: &str) -> ApiResource {
    let (version, plural) = match kind {
        "GatewayClass" => ("v1", "gatewayclasses"),
        "Gateway" => ("v1", "gateways"),
        "HTTPRoute" => ("v1", "httproutes"),
        "GRPCRoute" => ("v1", "grpcroutes"),
        _ => ("v1beta1", "referencegrants"),
    };
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GATEWAY_GROUP, version, kind), plural)
}

pub(crate) fn gateway_api<P: Clone>(client: &ApiClient, kind: &str) -> ResourceApi<Object<P, Value>> {
    ResourceApi::all_with(client.clone(), &gateway_api_resource(kind))
}

/// The fields of an object that are not implemented, including those of newer or experimental definitions. Any of them
/// could restrict access, so what has one is not served.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(transparent)]
pub(crate) struct UnsupportedFields(BTreeMap<String, Value>);

impl UnsupportedFields {
    /// Returns the name of the first field that asks for something.
    pub fn first(&self) -> Option<&str> {
        let is_default = |name: &str, value: &Value| match (name, value) {
            ("allowedListeners", _) => value["namespaces"]["from"].as_str().is_none_or(|from| from == "None"),
            ("defaultScope" | "useDefaultGateways", _) => value == "None",
            ("addresses", Value::Array(items)) => items.is_empty(),
            ("infrastructure" | "options" | "tls", Value::Object(fields)) => fields.is_empty(),
            _ => value.is_null(),
        };
        self.0.iter().find(|(name, value)| !is_default(name, value)).map(|(name, _)| name.as_str())
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewayClassSpec {
    pub controller_name: String,
    pub description: Option<String>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewaySpec {
    pub gateway_class_name: String,
    pub listeners: Vec<GatewayListener>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewayListener {
    pub name: String,
    pub hostname: Option<String>,
    pub port: i32,
    pub protocol: String,
    pub tls: Option<ListenerTls>,
    pub allowed_routes: Option<AllowedRoutes>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ListenerTls {
    pub mode: Option<String>,
    pub certificate_refs: Vec<ObjectRef>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AllowedRoutes {
    pub namespaces: Option<RouteNamespaces>,
    pub kinds: Vec<RouteGroupKind>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RouteNamespaces {
    pub from: Option<String>,
    pub selector: Option<LabelSelector>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RouteGroupKind {
    pub group: Option<String>,
    pub kind: String,
}

/// A reference to a Secret or a Service.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ObjectRef {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub name: String,
    pub namespace: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ReferenceGrantSpec {
    pub from: Vec<GrantFrom>,
    pub to: Vec<GrantTo>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct GrantFrom {
    pub group: String,
    pub kind: String,
    pub namespace: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct GrantTo {
    pub group: String,
    pub kind: String,
    pub name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewayRouteSpec {
    pub parent_refs: Vec<ParentRef>,
    pub hostnames: Vec<String>,
    pub rules: Vec<GatewayRouteRule>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ParentRef {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewayRouteRule {
    pub name: Option<String>,
    pub matches: Vec<GatewayRouteMatch>,
    pub filters: Vec<GatewayRouteFilter>,
    pub backend_refs: Vec<BackendRef>,
    pub timeouts: Option<HttpRouteTimeouts>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HttpRouteTimeouts {
    pub request: Option<String>,
    pub backend_request: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewayRouteMatch {
    pub path: Option<HttpPathMatch>,
    pub headers: Vec<NamedValueMatch>,
    pub query_params: Vec<NamedValueMatch>,
    pub method: Option<MethodMatch>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub(crate) enum MethodMatch {
    Http(String),
    Grpc(GrpcMethodMatch),
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct GrpcMethodMatch {
    #[serde(rename = "type")]
    pub match_type: Option<String>,
    pub service: String,
    pub method: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HttpPathMatch {
    #[serde(rename = "type")]
    pub match_type: Option<String>,
    pub value: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct NamedValueMatch {
    #[serde(rename = "type")]
    pub match_type: Option<String>,
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewayRouteFilter {
    #[serde(rename = "type")]
    pub filter_type: String,
    pub request_header_modifier: Option<HeaderModifier>,
    pub response_header_modifier: Option<HeaderModifier>,
    pub request_redirect: Option<RequestRedirect>,
    pub url_rewrite: Option<UrlRewrite>,
    #[serde(flatten)]
    pub unsupported: UnsupportedFields,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HeaderModifier {
    pub set: Vec<HeaderField>,
    pub add: Vec<HeaderField>,
    pub remove: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HeaderField {
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RequestRedirect {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub path: Option<PathModifier>,
    pub port: Option<u16>,
    pub status_code: Option<u16>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct UrlRewrite {
    pub hostname: Option<String>,
    pub path: Option<PathModifier>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PathModifier {
    #[serde(rename = "type")]
    pub modifier_type: String,
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BackendRef {
    #[serde(flatten)]
    pub object: ObjectRef,
    pub port: Option<i32>,
    pub weight: Option<u32>,
    pub filters: Vec<GatewayRouteFilter>,
}

pub(crate) fn gateway_reference(kind: &str, metadata: &ObjectMeta) -> ObjectReference {
    let (name, namespace) = (metadata.name.clone(), metadata.namespace.clone());
    ObjectReference { kind: Some(kind.to_owned()), name, namespace, ..ObjectReference::default() }
}
