//! Gives Ingresses that were created without a class to a Traefik that has taken the ports of the nodes.
//!
//! The API has written the default class `bramble` into them, which Traefik does not serve. Without a class, they belong
//! to Traefik, and to the nodes again after it was removed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use api_client::{ApiClient, ApiError, ResourceApi, object_reference};
use ingress_server::routing::host_map::is_below;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use resources::rules::ingress_classes::{
    CROSS_NAMESPACE_ANNOTATION, DEFAULT_MIDDLEWARES_ANNOTATION, IngressOwner, REDIRECT_ANNOTATION,
    is_class_of_nodes,
};
use serde_json::json;

use crate::translate::annotations::{IngressAnnotations, TRAEFIK_PREFIX};
use crate::translate::ingress_routes::{ingress_owner, is_default_class};
use crate::translate::routing_builder::RoutingBuilder;
use crate::watches::object_watch::RouteObjects;
use crate::watches::port_claims::find_port_claims;

const TRAEFIK_CONTROLLER: &str = "traefik.io/ingress-controller";
/// Traefik does not know these settings of the IngressClass. Without the second, it drops routes that may protect a path.
/// Without the third, requests on port 80 avoid the access rules of routes that only have the entry point `websecure`.
const ACCESS_ANNOTATIONS: [&str; 3] =
    [DEFAULT_MIDDLEWARES_ANNOTATION, CROSS_NAMESPACE_ANNOTATION, REDIRECT_ANNOTATION];

/// Returns true if Traefik has the default class and the port for HTTP. It also tells the Ingresses that the nodes still
/// serve. A Traefik with an address of its own runs beside the nodes, which keep their Ingresses.
pub(super) fn check_ports_of_traefik(
    builder: &mut RoutingBuilder<'_>,
    routes: &RouteObjects,
    node_addresses: &[IpAddr],
) -> bool {
    let defaults = routes.classes.iter().filter(|class| is_default_class(class));
    let default = defaults.max_by_key(|class| &class.metadata.creation_timestamp);
    if default.and_then(|class| class.spec.as_ref()?.controller.as_deref()) != Some(TRAEFIK_CONTROLLER) {
        return false;
    }
    let services: Vec<_> = builder.services.traefik_services().cloned().map(Arc::new).collect();
    if !find_port_claims(&services, &[], &|address| node_addresses.contains(&address))
        .contains_key(&builder.ports.http)
    {
        return false;
    }
    for ingress in &routes.ingresses {
        let message = "Traefik has the ports of the nodes, and does not serve the class of this Ingress. Check that Traefik \
                       knows all access rules of its hosts, then give the Ingress the class of Traefik";
        builder.report_refusal(&object_reference(&**ingress), "NotServedByTraefik", message.to_owned());
    }
    true
}

#[derive(Default)]
pub(super) struct TraefikHandover {
    /// The versions of the Ingresses that stayed after the last attempt.
    checked_versions: BTreeSet<Option<String>>,
}

impl TraefikHandover {
    pub async fn remove_default_classes(
        &mut self,
        client: &ApiClient,
        routes: &RouteObjects,
    ) -> Result<(), ApiError> {
        let versions: BTreeSet<_> =
            routes.ingresses.iter().map(|ingress| ingress.resource_version()).collect();
        // Traefik 3 would serve the Ingresses without these access rules.
        if routes.classes.iter().any(|class| has_access_settings(class))
            || routes.traefik.uses_former_group()
            || versions == self.checked_versions
        {
            return Ok(());
        }
        // Watches drop the managed fields.
        let all = ResourceApi::<Ingress>::all(client.clone()).list(&ListParams::default()).await?.items;
        for ingress in select_ingresses(&all, &routes.classes) {
            let (namespace, name) = (ingress.namespace().unwrap_or_default(), ingress.name_any());
            let patch = json!({"metadata": {"resourceVersion": ingress.metadata.resource_version},
                "spec": {"ingressClassName": null}});
            ResourceApi::<Ingress>::namespaced(client.clone(), &namespace)
                .patch(&name, &Patch::Merge(patch))
                .await?;
            tracing::info!(namespace, name, "removed default class from ingress for Traefik");
        }
        self.checked_versions = versions;
        Ok(())
    }
}

fn has_access_settings(class: &IngressClass) -> bool {
    let mut values = ACCESS_ANNOTATIONS.iter().filter_map(|key| class.annotations().get(*key));
    is_class_of_nodes(class) && values.any(|value| !["", "false"].contains(&value.trim()))
}

/// Returns the Ingresses that Traefik can take, first those with access rules. If an Ingress with access rules stays, all
/// Ingresses of its hosts stay, because Traefik would give them the protected paths.
fn select_ingresses<'a>(all: &'a [Ingress], classes: &[Arc<IngressClass>]) -> Vec<&'a Ingress> {
    let served = all.iter().filter(|ingress| ingress_owner(ingress, classes).is_served_by_nodes());
    let (mut selected, mut staying): (Vec<_>, Vec<_>) = served.partition(|ingress| {
        ingress_owner(ingress, classes) == IngressOwner::Nodes
            && has_class_from_api(ingress)
            && !has_access_rules(&without_annotations_of_traefik(ingress))
    });
    while let Some(ingress) = staying.pop() {
        if has_access_rules(ingress) {
            staying.extend(selected.extract_if(.., |other| have_common_host(ingress, other)));
        }
    }
    selected.sort_by_cached_key(|ingress| !has_access_rules(ingress));
    selected
}

/// Whether admission has set the class of an Ingress. No field manager owns `ingressClassName` in that case.
fn has_class_from_api(ingress: &Ingress) -> bool {
    let mut fields =
        ingress.managed_fields().iter().filter_map(|entry| entry.fields_v1.as_ref()?.0.get("f:spec"));
    ingress.spec.as_ref().is_some_and(|spec| spec.ingress_class_name.is_some())
        && fields.clone().next().is_some()
        && fields.all(|spec| spec.get("f:ingressClassName").is_none())
}

fn without_annotations_of_traefik(ingress: &Ingress) -> Ingress {
    let mut ingress = ingress.clone();
    ingress.annotations_mut().retain(|key, _| !key.starts_with(TRAEFIK_PREFIX));
    ingress
}

/// Redirects, rewrites and canaries count too, because without them clients would reach other pages.
fn has_access_rules(ingress: &Ingress) -> bool {
    let annotations = IngressAnnotations::parse(ingress, None);
    annotations.restricts_access()
        || annotations.basic_auth.is_some()
        || annotations.forward_auth.is_some()
        || annotations.client_certificate.is_some()
        || annotations.middlewares.is_some()
        || annotations.tls_option.is_some()
        || !annotations.locations.is_empty()
        || annotations.redirect.is_some()
        || annotations.rewrite_target.is_some_and(|target| target != "/")
        || annotations.canary.is_some()
}

fn have_common_host(a: &Ingress, b: &Ingress) -> bool {
    let hosts = |ingress: &Ingress| {
        let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
        let hosts: Vec<String> = rules.map(|rule| rule.host.clone().unwrap_or_default()).collect();
        if hosts.is_empty() { vec![String::new()] } else { hosts }
    };
    let includes = |outer: &str, inner: &str| outer.is_empty() || outer == inner || is_below(inner, outer);
    hosts(a).iter().any(|a| hosts(b).iter().any(|b| includes(a, b) || includes(b, a)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_for_all_sites_keeps_the_ingresses_unless_it_is_off() {
        for (value, expected) in [("true", true), ("false", false)] {
            let class = json!({"metadata": {"annotations": {REDIRECT_ANNOTATION: value}},
                "spec": {"controller": "bramble.io/ingress"}});
            assert_eq!(has_access_settings(&serde_json::from_value(class).unwrap()), expected);
        }
    }

    #[test]
    fn only_ingresses_whose_hosts_stay_protected_are_selected() {
        let class = json!({"metadata": {"name": "bramble"}, "spec": {"controller": "bramble.io/ingress"}});
        let password = ("nginx.ingress.kubernetes.io/auth-type", "basic");
        let middleware = ("traefik.ingress.kubernetes.io/router.middlewares", "a-b@kubernetescrd");
        let tuning = ("nginx.ingress.kubernetes.io/proxy-body-size", "8m");
        let all = [
            ("plain", "f:rules", tuning, &["a"][..]),
            ("middleware", "f:rules", middleware, &["a"]),
            ("explicit", "f:ingressClassName", tuning, &["a"]),
            ("password", "f:rules", password, &["*.b"]),
            ("beside-password", "f:rules", middleware, &["x.b", "c"]),
            ("beside-staying-middleware", "f:rules", tuning, &["c"]),
        ];
        let all = all.map(|(name, field, (key, value), hosts)| -> Ingress {
            let rules: Vec<_> = hosts.iter().map(|host| json!({"host": host})).collect();
            let managed = json!([{"fieldsV1": {"f:spec": {field: {}}}}]);
            let metadata = json!({"name": name, "annotations": {key: value}, "managedFields": managed});
            let spec = json!({"ingressClassName": "bramble", "rules": rules});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        });
        let selected = select_ingresses(&all, &[Arc::new(serde_json::from_value(class).unwrap())]);
        assert_eq!(
            selected.iter().map(|ingress| ingress.name_any()).collect::<Vec<_>>(),
            ["middleware", "plain"]
        );
    }
}
