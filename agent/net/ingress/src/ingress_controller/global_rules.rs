//! Finds access rules for all sites in the settings of ingress-nginx and Traefik, and records them on the IngressClass.
//!
//! Bramble does not apply these rules, so the nodes refuse the sites. The nodes may not read the settings, which can contain
//! passwords.

use api_client::watch::ListWatch;
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::select_all;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::IngressClass;
use kube_core::params::Patch;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, ResourceExt};
use resources::encoding::yaml::read_document;
use resources::rules::ingress_classes::{AdoptedClass, is_class_of_nodes};
use resources::{array_at, str_at};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::RETRY_DELAY;
use crate::translate::ingress_routes::GLOBAL_RULES_ANNOTATION;
use crate::watches::watched_store::start_watch;

/// The keys of ingress-nginx's ConfigMap that can refuse clients, separated by spaces.
const NGINX_KEYS: &str = "allowlist-source-range whitelist-source-range denylist-source-range block-cidrs \
    block-referers block-user-agents global-auth-url location-snippet server-snippet";
/// Parts of the names of Traefik's values, flags and variables that can refuse clients, in lower case.
const TRAEFIK_NAMES: [&str; 4] = ["middlewares", "sourceranges", "source-ranges", "clientauth"];
/// These values protect only Traefik's own dashboard and metrics.
const TRAEFIK_OWN_PAGES: [&str; 2] = ["ingressRoute", "metrics"];

/// Keeps the annotation up to date, forever. Only the controllers' own namespaces count, because the editor of any other
/// namespace could stop all sites.
pub(super) async fn record_global_rules(client: ApiClient) {
    let api = ResourceApi::<IngressClass>::all(client.clone());
    let (classes, class_changes) =
        start_watch(ListWatch::new(ResourceApi::<IngressClass>::all(client.clone())));
    let nginx = ResourceApi::<ConfigMap>::namespaced(client.clone(), "ingress-nginx");
    let (nginx, nginx_changes) = start_watch(ListWatch::new(nginx));
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("helm.cattle.io", "v1", "HelmChartConfig"));
    let traefik = ResourceApi::<DynamicObject>::namespaced_with(client, "kube-system", &kind);
    let (traefik, traefik_changes) =
        start_watch(ListWatch::new(traefik).with_field_selector("metadata.name=traefik").optional());
    let mut changes = select_all([class_changes, nginx_changes, traefik_changes]);
    let mut has_failed = false;
    loop {
        tokio::select! {
            _ = changes.next() => {}
            () = sleep(RETRY_DELAY), if has_failed => {}
        }
        has_failed = false;
        if !nginx.is_ready() || !traefik.is_ready() {
            continue;
        }
        let mut names = Vec::new();
        if nginx.state().iter().any(|settings| has_nginx_rules(settings)) {
            names.push(AdoptedClass::Nginx.name());
        }
        if traefik.state().iter().any(|config| has_traefik_rules(&config.data)) {
            names.push(AdoptedClass::Traefik.name());
        }
        let value = (!names.is_empty()).then(|| names.join(","));
        let patch = Patch::Merge(json!({"metadata": {"annotations": {GLOBAL_RULES_ANNOTATION: value}}}));
        for class in classes.state() {
            if is_class_of_nodes(&class)
                && class.annotations().get(GLOBAL_RULES_ANNOTATION) != value.as_ref()
                && let Err(error) = api.patch(&class.name_any(), &patch).await
            {
                tracing::debug!(%error, "cannot record global access rules yet");
                has_failed = true;
            }
        }
    }
}

fn has_nginx_rules(settings: &ConfigMap) -> bool {
    let mut values = NGINX_KEYS.split(' ').filter_map(|key| settings.data.as_ref()?.get(key));
    values.any(|value| !value.trim().is_empty())
}

/// Values that are invalid or in Secrets count as access rules, because they are unknown.
fn has_traefik_rules(config: &Value) -> bool {
    let content = read_document(str_at(config, "/spec/valuesContent"));
    !array_at(config, "/spec/valuesSecrets").is_empty()
        || contains_rule(&config["spec"]["values"], false)
        || content.ok().is_none_or(|document| contains_rule(&document.value, false))
}

/// Empty settings do not count, because users copy the chart's whole file of values.
fn contains_rule(value: &Value, is_below_rule: bool) -> bool {
    let is_rule =
        |text: &str| is_below_rule || TRAEFIK_NAMES.iter().any(|name| text.to_lowercase().contains(name));
    match value {
        Value::Object(fields) => fields.iter().any(|(name, field)| {
            !TRAEFIK_OWN_PAGES.contains(&name.as_str()) && contains_rule(field, is_rule(name))
        }),
        Value::Array(items) => items.iter().any(|item| contains_rule(item, is_below_rule)),
        Value::String(text) => !text.is_empty() && is_rule(text),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_of_nginx_that_can_refuse_clients_count() {
        for (key, value, expected) in [
            ("whitelist-source-range", "192.168.1.0/24", true),
            ("block-referers", "example.com", true),
            ("global-auth-url", "https://sso.test/", true),
            ("global-auth-url", "", false),
            ("proxy-body-size", "8m", false),
        ] {
            let settings = serde_json::from_value(json!({"metadata": {}, "data": {key: value}})).unwrap();
            assert_eq!(has_nginx_rules(&settings), expected, "{key}={value}");
        }
    }

    #[test]
    fn only_values_of_traefik_that_can_refuse_clients_count() {
        for (values, expected) in [
            ("ports: {websecure: {middlewares: [a-lan@kubernetescrd]}}", true),
            ("additionalArguments: ['--entryPoints.web.http.middlewares=a-lan@kubernetescrd']", true),
            ("service: {spec: {loadBalancerSourceRanges: [192.168.1.0/24]}}", true),
            ("tlsOptions: {default: {clientAuth: {secretNames: [ca]}}}", true),
            ("ports: [", true),
            ("ports: {websecure: {middlewares: []}} # middlewares: [a]", false),
            ("ingressRoute: {dashboard: {middlewares: [{name: login}]}}", false),
            ("logs: {access: {enabled: true}}", false),
            ("", false),
        ] {
            assert_eq!(has_traefik_rules(&json!({"spec": {"valuesContent": values}})), expected, "{values}");
        }
        assert!(has_traefik_rules(&json!({"spec": {"valuesSecrets": [{"name": "values"}]}})));
        assert!(has_traefik_rules(
            &json!({"spec": {"values": {"service": {"loadBalancerSourceRanges": ["::/0"]}}}})
        ));
    }
}
