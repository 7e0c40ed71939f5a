//! Reads the settings for all sites from the annotations of this controller's IngressClasses.

use std::sync::Arc;

use api_client::object_reference;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::IngressClass;
use kube_core::ResourceExt;
use resources::rules::ingress_classes::{
    AdoptedClass, CLASSLESS_INGRESSES_ANNOTATION, CROSS_NAMESPACE_ANNOTATION, DEFAULT_CERTIFICATE_ANNOTATION,
    DEFAULT_MIDDLEWARES_ANNOTATION, IngressOwner, REDIRECT_ANNOTATION, TRUSTED_PROXIES_ANNOTATION,
    is_class_of_nodes,
};

use super::REFUSAL;
use super::middlewares::translate_middlewares;
use crate::translate::annotations::{parse_list, parse_network};
use crate::translate::routing_builder::RoutingBuilder;

/// The leader lists here the classes whose controllers have access rules for all sites in their settings.
pub(crate) const GLOBAL_RULES_ANNOTATION: &str = "bramble.io/global-access-rules";

/// Call this before the Ingresses are added. If several classes have a setting, all of their values apply.
pub(crate) fn add_site_settings(builder: &mut RoutingBuilder<'_>, classes: &[Arc<IngressClass>]) {
    refuse_sites_with_global_rules(builder, classes);
    let mut classes: Vec<_> = classes.iter().filter(|class| is_class_of_nodes(class)).collect();
    classes.sort_by_key(|class| &class.metadata.name);
    for class in classes {
        let object = object_reference(&**class);
        for (key, value) in class.metadata.annotations.iter().flatten() {
            if let Err(problem) = read_setting(builder, &object, key, value.trim()) {
                builder.report_problem(
                    &object,
                    "InvalidAnnotation",
                    format!("the annotation {key} {problem}"),
                );
            }
        }
    }
}

/// The sites would be public without the rules of their former controller. Default middlewares replace these rules.
fn refuse_sites_with_global_rules(builder: &mut RoutingBuilder<'_>, classes: &[Arc<IngressClass>]) {
    for class in classes.iter().filter(|class| is_class_of_nodes(class)) {
        let list = |key: &str| class.annotations().get(key).map_or("", |value| value.trim());
        let has_rules = |adopted: AdoptedClass| {
            list(DEFAULT_MIDDLEWARES_ANNOTATION).is_empty()
                && list(GLOBAL_RULES_ANNOTATION).split(',').any(|name| name == adopted.name())
                && IngressOwner::of_class(adopted.name(), classes).is_served_by_nodes()
        };
        builder.site_settings.refuses_nginx_class |= has_rules(AdoptedClass::Nginx);
        // On k3s, Traefik also serves the Ingresses without a class, which get the class of the nodes here.
        if has_rules(AdoptedClass::Traefik) {
            let message = "the values of the HelmChartConfig traefik may restrict access, and Traefik has no IngressClass, so \
                           all sites answer with an error. Follow the advice of `kubectl -n kube-system get helmchartconfig \
                           traefik -o yaml | kube-config check --manifests -`, then delete the HelmChartConfig";
            builder.report_refusal(&object_reference(&**class), "UnsupportedParameters", message.to_owned());
            builder.site_settings.refusal = Some(REFUSAL);
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum ClassSettingError {
    #[error("is {value:?}, but has to be \"true\" or \"false\": requests are redirected")]
    NoBooleanForRedirect { value: String },
    #[error("is {value:?}, but has to be \"true\" or \"false\"")]
    NoBoolean { value: String },
    #[error(
        "has {invalid:?}, which is not trusted: list addresses or networks such as 10.1.0.0/16, separated by commas"
    )]
    InvalidProxy { invalid: String },
    #[error("is {value:?}, but has to be \"traefik\"")]
    UnknownClass { value: String },
    #[error(
        "is unknown and has no effect: the settings are {REDIRECT_ANNOTATION}, {DEFAULT_MIDDLEWARES_ANNOTATION}, \
         {TRUSTED_PROXIES_ANNOTATION}, {CLASSLESS_INGRESSES_ANNOTATION}, {CROSS_NAMESPACE_ANNOTATION} and \
         {DEFAULT_CERTIFICATE_ANNOTATION}"
    )]
    Unknown,
}

fn read_setting(
    builder: &mut RoutingBuilder<'_>,
    class: &ObjectReference,
    key: &str,
    value: &str,
) -> Result<(), ClassSettingError> {
    let settings = &mut builder.site_settings;
    match (key, value) {
        (DEFAULT_CERTIFICATE_ANNOTATION | GLOBAL_RULES_ANNOTATION, _)
        | (_, "")
        | (REDIRECT_ANNOTATION, "false") => {}
        (CROSS_NAMESPACE_ANNOTATION, "true" | "false") => {}
        (CROSS_NAMESPACE_ANNOTATION, _) => {
            return Err(ClassSettingError::NoBoolean { value: value.to_string() });
        }
        (REDIRECT_ANNOTATION, _) => {
            settings.redirects_to_https = true;
            if value != "true" {
                return Err(ClassSettingError::NoBooleanForRedirect { value: value.to_string() });
            }
        }
        (DEFAULT_MIDDLEWARES_ANNOTATION, _) => add_default_middlewares(builder, class, value),
        (TRUSTED_PROXIES_ANNOTATION, _) => {
            settings.trusted_proxies.extend(parse_list(value).filter_map(parse_network));
            if let Some(invalid) = parse_list(value).find(|text| parse_network(text).is_none()) {
                return Err(ClassSettingError::InvalidProxy { invalid: invalid.to_string() });
            }
        }
        (CLASSLESS_INGRESSES_ANNOTATION, "traefik") => settings.default_class = Some(AdoptedClass::Traefik),
        (CLASSLESS_INGRESSES_ANNOTATION, _) => {
            return Err(ClassSettingError::UnknownClass { value: value.to_string() });
        }
        _ if key.starts_with("bramble.io/") => {
            return Err(ClassSettingError::Unknown);
        }
        _ => {}
    }
    Ok(())
}

fn add_default_middlewares(builder: &mut RoutingBuilder<'_>, class: &ObjectReference, references: &str) {
    let mut policy = std::mem::take(&mut builder.site_settings.default_policy);
    for error in translate_middlewares(builder, class, references, &mut policy).errors {
        let message = format!(
            "{error}. It may restrict access, so all sites answer with an error until you correct it, or remove it from the \
             annotation {DEFAULT_MIDDLEWARES_ANNOTATION}"
        );
        builder.report_refusal(class, "InvalidMiddleware", message);
        builder.site_settings.refusal = Some(REFUSAL);
    }
    builder.site_settings.default_policy = policy;
}
