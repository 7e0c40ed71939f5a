//! Reports what the Traefik of k3s did for all sites, and no single route says.

use std::collections::BTreeMap;

use agent_socket::FindingStatus;
use resources::array_at;
use resources::rules::ingress_classes::{
    CLASSLESS_INGRESSES_ANNOTATION, DEFAULT_MIDDLEWARES_ANNOTATION, INGRESS_CONTROLLER_NAME,
};
use serde_json::{Value, json};

use super::replaced_programs::ingress_class;
use super::traefik_values::{TraefikSettings, annotate_command};
use crate::findings::{FindingList, InputObject};
use crate::input::releases::{K3S_HELM_GROUP, find_chart_releases, read_values};

pub(super) const CHART_NAME: &str = "traefik";
const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// Returns the IngressClass with the recommended settings, so that the ingress checks the routes with them.
pub(crate) fn report_traefik_values(
    objects: &[InputObject],
    findings: &mut FindingList,
) -> Option<InputObject> {
    let mut sources = Vec::new();
    for input in objects {
        let releases = find_chart_releases(input).into_iter().filter(|release| release.chart == CHART_NAME);
        sources.extend(releases.map(|release| (input, release.settings, release.namespace)));
    }
    let is_installed = !sources.is_empty();
    let configs = objects.iter().filter(|input| {
        input.is_kind(K3S_HELM_GROUP, "HelmChartConfig") && input.object.id.name == CHART_NAME
    });
    sources.extend(configs.map(|config| (config, &config.object.content["spec"], "kube-system")));
    let mut ingress_class = None;
    for (input, source, namespace) in sources {
        let mut annotations = report_values(input, source, namespace, is_installed, findings);
        if is_installed {
            // A Middleware that only Traefik can run would be a problem of all sites.
            annotations.remove(DEFAULT_MIDDLEWARES_ANNOTATION);
        }
        if !annotations.is_empty() {
            ingress_class = Some(class_with_annotations(&input.file, &annotations));
        }
    }
    ingress_class
}

/// Returns annotations of the IngressClass. With `is_installed`, the values stay in effect unless the user
/// removes the chart.
fn report_values(
    input: &InputObject,
    source: &Value,
    namespace: &str,
    is_installed: bool,
    findings: &mut FindingList,
) -> BTreeMap<&'static str, String> {
    let values = match read_values(source) {
        Ok(values) => values,
        Err(error) => {
            let message = format!("its values are not valid YAML: {error}");
            findings.add(FindingStatus::Problem, input, message, "correct them, and repeat the check");
            return BTreeMap::new();
        }
    };
    let settings = TraefikSettings::from_values(&values, namespace);
    for advice in settings.advice() {
        if is_installed {
            let message = format!("without Traefik: {}", advice.message);
            findings.add(advice.status.min(FindingStatus::Warning), input, message, &advice.remedy);
        } else {
            findings.add(advice.status, input, advice.message, &advice.remedy);
        }
    }
    if !is_installed {
        let message = "is not applied, because Bramble has no Traefik. Its access rules would make all sites answer 503".to_owned();
        findings.add(FindingStatus::Warning, input, message, "leave it out, and follow its other findings");
    }
    if !is_installed && !array_at(source, "/valuesSecrets").is_empty() {
        let message = "its values in Secrets are not checked, and may restrict access".to_owned();
        findings.add(FindingStatus::Unknown, input, message, "copy them to valuesContent for the check");
    }
    settings.class_annotations()
}

fn class_with_annotations(file: &str, annotations: &BTreeMap<&str, String>) -> InputObject {
    let class = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "metadata": {"name": "bramble", "annotations": annotations},
        "spec": {"controller": INGRESS_CONTROLLER_NAME},
    });
    InputObject::from_recommendation(file, class)
}

/// On k3s, an Ingress without a class belongs to Traefik, which redirects nothing on its own.
pub(crate) fn report_classless_ingresses(objects: &[InputObject], findings: &mut FindingList) {
    let decides_about_classless = |class: &InputObject| {
        let annotations = &class.object.content["metadata"]["annotations"];
        annotations[CLASSLESS_INGRESSES_ANNOTATION].is_string()
            || (annotations[DEFAULT_CLASS_ANNOTATION] == "true" && class.object.id.name != "bramble")
    };
    let of_kind = |kind| objects.iter().filter(move |input| input.is_kind("networking.k8s.io", kind));
    if of_kind("IngressClass").any(decides_about_classless) {
        return;
    }
    for ingress in of_kind("Ingress") {
        if ingress_class(ingress).is_none() && !array_at(&ingress.object.content, "/spec/tls").is_empty() {
            let message =
                "has tls and no class, so requests without TLS are redirected to HTTPS, unlike under Traefik";
            let command = annotate_command(CLASSLESS_INGRESSES_ANNOTATION, "traefik");
            let remedy = format!("to keep the behaviour of Traefik, {command}");
            findings.add(FindingStatus::Warning, ingress, message.to_owned(), &remedy);
        }
    }
}
