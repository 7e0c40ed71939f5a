//! Predicts what the controller would report about Ingresses, Traefik's objects and Gateways, for
//! `kube-config check --manifests`. It translates the objects of an API once, with the functions that the controller and
//! the proxies use.

use std::sync::Arc;

use api_client::{ApiClient, ApiError, ResourceApi, object_reference};
use ingress_server::IngressPorts;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::service_endpoints::ServiceIndex;
use ingress_server::routing::tls_certificates::CertificateCache;
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use k8s_openapi::api::networking::v1::Ingress;
use kube_core::Resource;
use kube_core::params::ListParams;
use resources::rules::ingress_classes::{AdoptedClass, IngressOwner, ingress_class_name};
use resources::rules::traefik_middlewares::MIDDLEWARE_GROUPS;
use serde::de::DeserializeOwned;

use crate::default_classes::create_gateway_class;
use crate::translate::annotations::IngressAnnotations;
use crate::translate::gateway::listeners::ConditionReason;
use crate::translate::gateway::objects::GatewayObjects;
use crate::translate::gateway::routes::{GatewayState, RouteState, add_gateways};
use crate::translate::gateway::types::{gateway_api, gateway_reference};
use crate::translate::ingress_routes::{ADOPTED_CLASS_REASON, OTHER_CONTROLLER_REASON, ingress_owner};
use crate::translate::routing_builder::{
    CERTIFICATE_COMMANDS, RoutingBuilder, RoutingProblem, SELF_SIGNED_REASON, SecretSource, SecretState,
};
use crate::translate::traefik::objects::{TraefikKind, TraefikObject, TraefikObjects};
use crate::watches::object_watch::RouteObjects;
use crate::watches::traefik_watch::traefik_api;

/// The messages about a missing Service, Secret or Middleware contain this.
const MISSING_OBJECT_TEXT: &str = " does not exist";

#[derive(Clone, Debug, PartialEq)]
pub struct RouteFinding {
    pub object: ObjectReference,
    pub kind: RouteFindingKind,
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteFindingKind {
    /// The object or a part of it is not served.
    NotServed,
    /// A setting has no effect.
    Difference,
    /// An IngressClass leaves the object to Traefik or ingress-nginx, which may not be installed.
    LeftToController,
    /// A host gets the self-signed certificate.
    SelfSigned,
    /// The object has this class, which Bramble does not serve.
    OtherClass(String),
    /// The route leads to no Gateway that Bramble serves.
    NoServedGateway,
    /// The object refers to one that the API does not have.
    MissingObject,
    /// The missing object is a Secret that Bramble can issue. The message has the command.
    MissingCertificate,
}

impl RouteFinding {
    fn new(object: ObjectReference, kind: RouteFindingKind, message: String) -> Self {
        let kind = match message.contains(MISSING_OBJECT_TEXT) {
            true if message.contains(CERTIFICATE_COMMANDS) => RouteFindingKind::MissingCertificate,
            true => RouteFindingKind::MissingObject,
            false => kind,
        };
        Self { object, kind, message }
    }

    fn from_problem(problem: RoutingProblem) -> Self {
        let kind = match problem.reason {
            _ if problem.is_failure() => RouteFindingKind::NotServed,
            OTHER_CONTROLLER_REASON => RouteFindingKind::LeftToController,
            SELF_SIGNED_REASON => RouteFindingKind::SelfSigned,
            _ => RouteFindingKind::Difference,
        };
        Self::new(problem.object, kind, problem.message)
    }

    fn from_condition(object: &ObjectReference, prefix: &str, condition: &ConditionReason) -> Self {
        let message = format!("{prefix}{} ({})", condition.message, condition.reason);
        Self::new(object.clone(), RouteFindingKind::NotServed, message)
    }
}

struct ListedSecrets(Vec<Arc<Secret>>);

impl SecretSource for ListedSecrets {
    fn get_secret(&self, name: &NamespacedName) -> SecretState {
        let secret = self.0.iter().find(|secret| NamespacedName::from_metadata(&secret.metadata) == *name);
        secret.cloned().map_or(SecretState::Missing, SecretState::Present)
    }
}

/// Returns the problems of all routes of an API in which no controller runs. It creates the GatewayClass `bramble`.
pub async fn find_route_problems(
    client: &ApiClient,
    ports: IngressPorts,
) -> Result<Vec<RouteFinding>, ApiError> {
    let ingresses: Vec<Arc<Ingress>> = list_objects(ResourceApi::all(client.clone())).await?;
    let classes = list_objects(ResourceApi::all(client.clone())).await?;
    let gateways = Arc::new(list_gateway_objects(client).await?);
    let routes = RouteObjects::new(ingresses.clone(), classes, gateways, list_traefik_objects(client).await?);
    let services = list_objects(ResourceApi::all(client.clone())).await?;
    let secrets = ListedSecrets(list_objects(ResourceApi::all(client.clone())).await?);

    let mut certificates = CertificateCache::default();
    let mut builder =
        RoutingBuilder::new(ports, ServiceIndex::new(&services, &[]), &secrets, &mut certificates);
    routes.add_ingresses_with_problems(&mut builder);
    let (gateways, gateway_routes) = add_gateways(&mut builder, &routes.gateways);
    let default_class = builder.site_settings.default_class;
    let problems =
        builder.finish().problems.into_iter().filter(|problem| problem.reason != ADOPTED_CLASS_REASON);

    let mut findings: Vec<RouteFinding> = problems.map(RouteFinding::from_problem).collect();
    for ingress in &ingresses {
        if ingress_owner(ingress, &routes.classes) != IngressOwner::Other {
            findings.extend(find_activated_annotations(ingress, default_class));
            continue;
        }
        let class = ingress_class_name(ingress).unwrap_or("that is the default");
        let message = format!(
            "Bramble does not serve the class {class}: install its controller, or use the class bramble"
        );
        findings.push(RouteFinding::new(
            object_reference(&**ingress),
            RouteFindingKind::OtherClass(class.to_string()),
            message,
        ));
    }
    add_gateway_findings(&routes.gateways, &gateways, &mut findings);
    gateway_routes.iter().for_each(|route| add_route_findings(route, &mut findings));
    Ok(findings)
}

/// Charts set annotations of ingress-nginx in every class, and their users have not seen the effect under Traefik.
fn find_activated_annotations(
    ingress: &Ingress,
    default_class: Option<AdoptedClass>,
) -> Option<RouteFinding> {
    let names = IngressAnnotations::parse(ingress, default_class).activated_nginx_names.join(", ");
    let message = format!(
        "Bramble applies these annotations of ingress-nginx, which Traefik ignores: {names}. Remove the annotations that \
         you do not want"
    );
    (!names.is_empty())
        .then(|| RouteFinding::new(object_reference(ingress), RouteFindingKind::Difference, message))
}

pub(crate) fn add_gateway_findings(
    objects: &GatewayObjects,
    states: &[GatewayState],
    findings: &mut Vec<RouteFinding>,
) {
    for gateway in &objects.gateways {
        let object = gateway_reference("Gateway", &gateway.metadata);
        match states.iter().find(|state| Arc::ptr_eq(&state.gateway, gateway)) {
            None => {
                let message = format!(
                    "Bramble does not serve the class {}: install its controller, or set gatewayClassName: bramble",
                    gateway.spec.gateway_class_name
                );
                let kind = RouteFindingKind::OtherClass(gateway.spec.gateway_class_name.clone());
                findings.push(RouteFinding::new(object, kind, message));
            }
            Some(GatewayState { rejection: Some(rejection), .. }) => {
                findings.push(RouteFinding::from_condition(&object, "", rejection));
            }
            Some(state) => {
                for listener in &state.listeners {
                    let prefix = format!("listener {}: ", listener.name);
                    let conditions = listener.rejection.iter().chain(listener.unresolved_reference());
                    findings.extend(
                        conditions.map(|condition| RouteFinding::from_condition(&object, &prefix, condition)),
                    );
                }
            }
        }
    }
}

pub(crate) fn add_route_findings(state: &RouteState, findings: &mut Vec<RouteFinding>) {
    let object = gateway_reference(state.kind.name(), &state.route.metadata);
    let conditions =
        state.parents.iter().flat_map(|parent| parent.rejection.iter().chain(&parent.unresolved_reference));
    findings.extend(conditions.map(|condition| RouteFinding::from_condition(&object, "", condition)));
    if state.parents.is_empty() {
        let message = "needs a Gateway that Bramble serves, and its parentRefs lead to none".to_owned();
        findings.push(RouteFinding::new(object, RouteFindingKind::NoServedGateway, message));
    }
}

async fn list_gateway_objects(client: &ApiClient) -> Result<GatewayObjects, ApiError> {
    match create_gateway_class(client).await {
        Err(error) if error.status_code() == Some(404) => return Ok(GatewayObjects::default()),
        result => result?,
    }
    Ok(GatewayObjects {
        is_installed: true,
        has_pending_lists: false,
        classes: list_objects(gateway_api(client, "GatewayClass")).await?,
        gateways: list_objects(gateway_api(client, "Gateway")).await?,
        http_routes: list_objects(gateway_api(client, "HTTPRoute")).await?,
        grpc_routes: list_objects(gateway_api(client, "GRPCRoute")).await?,
        grants: list_objects(gateway_api(client, "ReferenceGrant")).await?,
        namespaces: list_objects(ResourceApi::all(client.clone())).await?,
    })
}

async fn list_traefik_objects(client: &ApiClient) -> Result<TraefikObjects, ApiError> {
    let mut objects = Vec::new();
    for group in MIDDLEWARE_GROUPS {
        for kind in TraefikKind::ALL {
            let listed = list_objects(traefik_api(client, *kind, group)).await?.into_iter();
            objects
                .extend(listed.map(|object| TraefikObject::new(*kind, group, Arc::unwrap_or_clone(object))));
        }
    }
    Ok(objects.into_iter().collect())
}

/// Returns no objects if the kind is not installed.
async fn list_objects<K>(api: ResourceApi<K>) -> Result<Vec<Arc<K>>, ApiError>
where
    K: Resource + Clone + DeserializeOwned,
{
    match api.list(&ListParams::default()).await {
        Err(error) if error.status_code() == Some(404) => Ok(Vec::new()),
        result => Ok(result?.items.into_iter().map(Arc::new).collect()),
    }
}
