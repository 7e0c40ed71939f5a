//! Reads the result of a release from Helm's own records. The exit code of the Job does not tell: with the failure
//! policy `retry`, its image reports success even if the upgrade fails.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

/// Where Helm stores the revisions of a chart's release.
pub(super) struct ReleaseStorage<'a> {
    pub(super) kind: &'static str,
    pub(super) namespace: &'a str,
}

impl<'a> ReleaseStorage<'a> {
    pub(super) fn of_chart(chart: &'a Value) -> Self {
        let target_namespace = chart["spec"]["targetNamespace"].as_str().filter(|name| !name.is_empty());
        Self {
            kind: if chart["spec"]["driver"] == "configmap" { "ConfigMap" } else { "Secret" },
            namespace: target_namespace.or(chart["metadata"]["namespace"].as_str()).unwrap_or_default(),
        }
    }
}

/// Returns the name of the release of which an object is a revision.
pub(super) fn release_name(object: &ObjectMeta) -> Option<&str> {
    label(object, "name").filter(|_| label(object, "owner") == Some("helm"))
}

/// Returns Helm's status of the newest revision of a release, such as `deployed` or `failed`.
pub(super) fn latest_status<'a>(
    release: &str,
    objects: impl Iterator<Item = &'a ObjectMeta>,
) -> Option<String> {
    let revisions = objects.filter(|object| release_name(object) == Some(release));
    let latest =
        revisions.max_by_key(|object| label(object, "version").and_then(|n| n.parse::<u64>().ok()))?;
    label(latest, "status").map(str::to_owned)
}

fn label<'a>(object: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    object.labels.as_ref()?.get(name).map(String::as_str)
}
