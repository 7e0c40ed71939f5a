//! Objects that make a controller install further objects: those of Flux and Argo CD, and HelmCharts.

use agent_socket::FindingStatus;
use resources::encoding::yaml::{YamlError, read_document};
use resources::{array_at, str_at};
use serde_json::Value;

use crate::findings::{FindingList, InputObject};

const FLUX_HELM_GROUP: &str = "helm.toolkit.fluxcd.io";
const ARGO_GROUP: &str = "argoproj.io";
pub(crate) const K3S_HELM_GROUP: &str = "helm.cattle.io";

/// A chart that an object installs.
pub(crate) struct ChartRelease<'a> {
    pub(crate) chart: &'a str,
    /// The namespace of the chart's objects.
    pub(crate) namespace: &'a str,
    /// The part of the object that has the fields for [`read_values`].
    pub(crate) settings: &'a Value,
}

pub(crate) fn find_chart_releases(input: &InputObject) -> Vec<ChartRelease<'_>> {
    let spec = &input.object.content["spec"];
    let sources = if input.is_kind(FLUX_HELM_GROUP, "HelmRelease") {
        vec![(str_at(spec, "/chart/spec/chart"), spec), (str_at(spec, "/chartRef/name"), spec)]
    } else if input.is_kind(K3S_HELM_GROUP, "HelmChart") {
        vec![(str_at(spec, "/chart"), spec)]
    } else if input.is_kind(ARGO_GROUP, "Application") {
        let sources = array_at(spec, "/sources").iter().chain([&spec["source"]]);
        sources.map(|source| (str_at(source, "/chart"), &source["helm"])).collect()
    } else {
        Vec::new()
    };
    let namespace = spec["targetNamespace"].as_str().or(spec["destination"]["namespace"].as_str());
    let namespace = namespace.unwrap_or(input.object.id.namespace_or_default());
    let sources = sources.into_iter().filter(|(chart, _)| !chart.is_empty());
    sources
        .map(|(chart, settings)| ChartRelease {
            chart: chart.rsplit('/').next().unwrap_or(chart),
            namespace,
            settings,
        })
        .collect()
}

/// Returns each set of values that a release or a HelmChartConfig has in its own fields.
pub(crate) fn read_values(settings: &Value) -> Result<Vec<Value>, YamlError> {
    let fields = ["set", "values", "valuesContent", "valuesObject"].into_iter();
    let read = |values: &Value| match values {
        Value::String(text) => read_document(text).map(|document| document.value),
        _ => Ok(values.clone()),
    };
    fields.filter_map(|field| settings.get(field)).map(read).collect()
}

/// Returns the values with this name, at any depth, of all charts that an object installs.
pub(crate) fn find_chart_values(input: &InputObject, name: &str) -> Vec<Value> {
    let releases = find_chart_releases(input);
    let mut pending: Vec<Value> =
        releases.iter().flat_map(|release| read_values(release.settings).unwrap_or_default()).collect();
    let mut found = Vec::new();
    while let Some(value) = pending.pop() {
        let Value::Object(members) = value else { continue };
        for (key, member) in members {
            // The keys of `set` are whole paths.
            if key.rsplit('.').next() == Some(name) { found.push(member) } else { pending.push(member) }
        }
    }
    found
}

/// Says what the check cannot see of an object, and how to render it. The Helm controller does this for HelmCharts.
fn describe_unrendered(input: &InputObject) -> Option<(&'static str, &'static str)> {
    let id = &input.object.id;
    Some(match (id.group(), id.kind.as_str()) {
        (FLUX_HELM_GROUP, "HelmRelease") => (
            "installs a chart, whose objects are not checked",
            "pass the output of `helm get manifest --namespace NAMESPACE RELEASE` in the old cluster, or of \
             `helm template` with the values",
        ),
        ("kustomize.toolkit.fluxcd.io", "Kustomization") => (
            "applies a directory, which is only checked if it is among the manifests, and then without patches",
            "pass the output of `flux build kustomization NAME --path DIRECTORY`",
        ),
        (ARGO_GROUP, "Application" | "ApplicationSet") => (
            "installs a chart or a directory, whose objects are only checked if they are among the manifests",
            "pass the output of `argocd app manifests NAME`",
        ),
        _ => return None,
    })
}

pub(crate) fn is_unrendered(input: &InputObject) -> bool {
    describe_unrendered(input).is_some()
}

pub(crate) fn report_if_unrendered(input: &InputObject, findings: &mut FindingList) {
    if let Some((message, remedy)) = describe_unrendered(input) {
        findings.add(FindingStatus::Unknown, input, message.to_owned(), remedy);
    }
}
