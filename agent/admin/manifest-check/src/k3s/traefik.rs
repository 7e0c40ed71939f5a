//! Reports what the Traefik of k3s did for all sites, and no single route says.

use agent_socket::FindingStatus;
use manifests::{ManifestObject, ObjectId};
use resources::array_at;
use resources::rules::ingress_classes::INGRESS_CONTROLLER_NAME;
use serde_json::{Value, json};

use super::replaced_programs::ingress_class;
use super::traefik_values::{DEFAULT_MIDDLEWARES_ANNOTATION, TraefikSettings, annotate_command};
use crate::findings::{FindingList, InputObject};
use crate::input::releases::{K3S_HELM_GROUP, find_chart_releases, read_values};

const CHART_NAME: &str = "traefik";
const CLASSLESS_INGRESSES_ANNOTATION: &str = "bramble.io/classless-ingresses";
const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// Returns the IngressClass with the recommended default Middlewares, so that the ingress can check them.
pub(crate) fn report_traefik_values(
    objects: &[InputObject],
    findings: &mut FindingList,
) -> Option<InputObject> {
    let mut has_own_chart = false;
    for input in objects {
        for release in find_chart_releases(input).iter().filter(|release| release.chart == CHART_NAME) {
            has_own_chart = true;
            report_values(input, release.settings, true, findings);
        }
    }
    let is_config = |input: &&InputObject| {
        input.is_kind(K3S_HELM_GROUP, "HelmChartConfig") && input.object.id.name == CHART_NAME
    };
    let mut ingress_class = None;
    for config in objects.iter().filter(is_config) {
        let middlewares = report_values(config, &config.object.content["spec"], has_own_chart, findings);
        if !has_own_chart && !middlewares.is_empty() {
            ingress_class = Some(class_with_middlewares(&config.file, &middlewares));
        }
    }
    ingress_class
}

/// Returns the default Middlewares. With `is_installed`, the values stay in effect unless the user removes the chart.
fn report_values(
    input: &InputObject,
    source: &Value,
    is_installed: bool,
    findings: &mut FindingList,
) -> String {
    let values = match read_values(source) {
        Ok(values) => values,
        Err(error) => {
            let message = format!("its values are not valid YAML: {error}");
            findings.add(FindingStatus::Problem, input, message, "correct them, and repeat the check");
            return String::new();
        }
    };
    let settings = TraefikSettings::from_values(&values);
    for advice in settings.advice() {
        if is_installed {
            let message = format!("without Traefik: {}", advice.message);
            findings.add(advice.status.min(FindingStatus::Warning), input, message, &advice.remedy);
        } else {
            findings.add(advice.status, input, advice.message, &advice.remedy);
        }
    }
    if !is_installed {
        let message = "has no effect, because Bramble serves the routes without Traefik".to_owned();
        findings.add(FindingStatus::Warning, input, message, "leave it out, and follow its other findings");
    }
    if !is_installed && !array_at(source, "/valuesSecrets").is_empty() {
        let message = "its values in Secrets are not checked, and may restrict access".to_owned();
        findings.add(FindingStatus::Unknown, input, message, "copy them to valuesContent for the check");
    }
    settings.default_middlewares()
}

fn class_with_middlewares(file: &str, middlewares: &str) -> InputObject {
    let [api_version, kind, name] = ["networking.k8s.io/v1", "IngressClass", "bramble"].map(str::to_owned);
    let content = json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name, "annotations": {DEFAULT_MIDDLEWARES_ANNOTATION: middlewares}},
        "spec": {"controller": INGRESS_CONTROLLER_NAME},
    });
    let id = ObjectId { api_version, kind, namespace: String::new(), name };
    InputObject {
        file: file.to_owned(),
        object: ManifestObject { id, document: 1, content, unquoted_strings: Vec::new() },
    }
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
            findings.add_once(FindingStatus::Warning, ingress, message.to_owned(), &remedy);
        }
    }
}
