//! Recognizes the objects in an export of a cluster that its user did not create.

use manifests::ManifestObject;
use serde_json::Value;

/// The files that k3s puts into its manifests directory.
const K3S_MANIFESTS: [&str; 14] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "ccm",
    "coredns",
    "gateway-api-crd",
    "local-storage",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
    "rolebindings",
    "runtimes",
    "traefik",
];
/// The Helm releases that the file `traefik` installs in `kube-system`.
const K3S_RELEASES: [&str; 2] = ["traefik", "traefik-crd"];
/// The API versions of HelmCharts, whose controller creates Jobs and their settings, begin with this.
const HELM_CHART_API: &str = "helm.cattle.io/";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ObjectOrigin<'a> {
    User,
    /// Each cluster creates such objects, for example the pods of a Deployment.
    Cluster,
    K3sComponent(&'a str),
}

pub(crate) fn find_origin(object: &ManifestObject) -> ObjectOrigin<'_> {
    let (id, metadata) = (&object.id, &object.content["metadata"]);
    let annotation = |name: &str| metadata["annotations"][name].as_str().unwrap_or_default();
    let is_builtin_controller = |owner: &Value| {
        let text = |field: &str| owner[field].as_str().unwrap_or_default();
        let is_builtin = resources::find_builtin_by_kind(text("apiVersion"), text("kind")).is_some();
        (is_builtin && owner["controller"] == true) || text("apiVersion").starts_with(HELM_CHART_API)
    };
    let has_builtin_controller =
        metadata["ownerReferences"].as_array().into_iter().flatten().any(is_builtin_controller);
    let is_api_service = id.api_version == "v1" && id.namespace == "default" && id.name == "kubernetes";
    // A claim is not skipped because of its controller: users move the claims of a StatefulSet with their data.
    if (has_builtin_controller && id.kind != "PersistentVolumeClaim")
        || annotation("objectset.rio.cattle.io/owner-gvk").starts_with(HELM_CHART_API)
        || metadata["labels"]["bramble.io/builtin"] == "true"
        || (is_api_service && matches!(id.kind.as_str(), "Service" | "Endpoints"))
        || matches!(
            (id.group(), id.kind.as_str()),
            ("", "ComponentStatus" | "Event" | "Node") | ("events.k8s.io" | "metrics.k8s.io", _)
        )
    {
        return ObjectOrigin::Cluster;
    }
    let (file, release) =
        (annotation("objectset.rio.cattle.io/owner-name"), annotation("meta.helm.sh/release-name"));
    if annotation("objectset.rio.cattle.io/owner-gvk").starts_with("k3s.cattle.io/")
        && K3S_MANIFESTS.contains(&file)
    {
        ObjectOrigin::K3sComponent(file)
    } else if annotation("meta.helm.sh/release-namespace") == "kube-system" && K3S_RELEASES.contains(&release)
    {
        ObjectOrigin::K3sComponent("traefik")
    } else if metadata["labels"]["svccontroller.k3s.cattle.io/svcname"].is_string() {
        ObjectOrigin::K3sComponent("servicelb")
    } else {
        ObjectOrigin::User
    }
}
