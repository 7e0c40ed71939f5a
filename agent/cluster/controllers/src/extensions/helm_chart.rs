//! Installs, upgrades and uninstalls Helm charts that HelmChart objects describe, as the Helm controller of k3s does. A
//! Job runs Helm, in a pod with the rights of an administrator. HelmChartConfig objects change the charts of others.
//!
//! Only the metadata of these kinds is cached. [`ReleaseChart`] reads the objects, and then does the next step towards
//! the release. Each step changes an object that the controller watches, which leads to the following one.

mod job_template;
mod release_plan;
mod release_status;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use api_client::{ApiClient, ApiError, ResourceApi};
use futures::future::BoxFuture;
use k8s_openapi::{
    api::{batch::v1::Job, core::v1::Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube_core::{
    ApiResource, DynamicObject, GroupVersionKind, PartialObjectMeta,
    params::{DeleteParams, ListParams, Patch},
};
use problem_kinds::{ObjectFault, ProblemKind, Remedy, UpdateImpact};
use resources::rules::static_charts::{
    STATIC_CHART_KEY, STATIC_CHART_NAMESPACE, STATIC_CHART_SECRET_PREFIX, static_chart_secret_name,
};
use serde_json::{Value, json};

use crate::cache::kind::KindId;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, WatchMetadata};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileAction, ReconcileOutcome};
use crate::framework::write_error::ApiWriteError;
use crate::pod;
use crate::workloads::shared::ownership::{is_controlled_by, is_namespace_terminating};
pub(crate) use release_plan::ChartObstacle;
use release_plan::{ChartSources, ReleaseJobs, ReleasePlan};
use release_status::ReleaseStorage;

pub(crate) const HELM_GROUP: &str = "helm.cattle.io";
const HELM_API_VERSION: &str = "helm.cattle.io/v1";
pub(crate) const CHART_KIND: &str = "HelmChart";
const CONFIG_KIND: &str = "HelmChartConfig";
/// The chart with which k3s installs its ingress controller.
const TRAEFIK_CHART: &str = "traefik";
const COMPONENT: &str = "helm-controller";
const FIELD_MANAGER: &str = "bramble-helm-controller";
/// Secrets with these prefixes belong to Helm or to this controller, and contain no values of users.
const OWN_SECRET_PREFIXES: [&str; 3] = ["sh.helm.release.", "chart-values-", "chart-archive-"];
/// A Job is replaced this long after its end if it did not uninstall the release, or if it left a failed release with the
/// failure policy `retry`.
const RETRY_DELAY: Duration = Duration::from_secs(600);

pub(crate) static HELM_CHART_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: |namespace, name, cx| reconcile_chart(namespace, name, cx),
    kind: None,
    owns: &[],
    watches: &[
        &WatchMetadata { group: HELM_GROUP, kind: CHART_KIND, map: chart_with_same_name },
        &WatchMetadata { group: HELM_GROUP, kind: CONFIG_KIND, map: chart_with_same_name },
        &WatchMetadata { group: "", kind: "Secret", map: charts_beside_secret },
        &WatchMetadata { group: "", kind: "Secret", map: charts_of_release },
        &WatchMetadata { group: "", kind: "ConfigMap", map: charts_of_release },
        &Watch(chart_of_job),
    ],
};

fn chart_with_same_name(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    vec![ObjectName::from_metadata(change.object)]
}

/// Returns the charts in the namespace of a Secret, which may contain values of each of them. A static chart
/// concerns the charts of all namespaces.
fn charts_beside_secret(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let name = change.object.name.as_deref().unwrap_or_default();
    if OWN_SECRET_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Vec::new();
    }
    let kinds = change.cluster.kinds.as_ref();
    let Some(kind) = kinds.and_then(|kinds| kinds.find(HELM_API_VERSION, CHART_KIND)) else {
        return Vec::new();
    };
    let namespace = change.object.namespace.as_deref().unwrap_or_default();
    let namespaces = if namespace == STATIC_CHART_NAMESPACE && name.starts_with(STATIC_CHART_SECRET_PREFIX) {
        change.cluster.namespaces.all().filter_map(|namespace| namespace.metadata.name.as_deref()).collect()
    } else {
        vec![namespace]
    };
    let objects =
        namespaces.into_iter().flat_map(|namespace| change.cluster.metadata.in_namespace(namespace));
    let charts = objects.filter(|entry| entry.kind == kind);
    charts.map(|entry| ObjectName::new(&entry.namespace, &entry.name)).collect()
}

/// Returns the charts whose status may depend on a revision of a release.
fn charts_of_release(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let Some(release) = release_status::release_name(change.object) else { return Vec::new() };
    let job_names =
        [job_template::install_job_name(release), job_template::delete_job_name(release)].map(Some);
    let jobs = change.cluster.jobs.all().filter(|job| job_names.contains(&job.metadata.name));
    jobs.filter_map(|job| ObjectName::of_managing_controller(&job.metadata, CHART_KIND)).collect()
}

fn chart_of_job(change: &ObjectChange<'_, Job>) -> Vec<ObjectName> {
    let owner = pod::controller_of(&change.object.metadata);
    // Other controllers can have a kind with this name.
    let is_chart = owner.is_some_and(|owner| owner.api_version == HELM_API_VERSION);
    let name = ObjectName::of_managing_controller(&change.object.metadata, CHART_KIND);
    name.filter(|_| is_chart).into_iter().collect()
}

fn reconcile_chart(namespace: &str, name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let find_object = |kind: &str| {
        let kind = cx.cluster.kinds.as_ref()?.find(HELM_API_VERSION, kind)?;
        cx.cluster.metadata.get_by_name(kind, namespace, name)
    };
    let Some(entry) = find_object(CHART_KIND) else {
        let has_unused_values = name == TRAEFIK_CHART && find_object(CONFIG_KIND).is_some();
        let fault = has_unused_values.then(|| Box::new(describe_unused_traefik_values(namespace)));
        return ReconcileOutcome { fault, ..ReconcileOutcome::default() };
    };
    // A Job of an earlier chart with this name is about to be deleted.
    let find_job = |job_name: String| {
        let job = cx.cluster.jobs.get(namespace, &job_name);
        job.filter(|job| is_controlled_by(&job.metadata, &entry.uid)).cloned()
    };
    let install = find_job(job_template::install_job_name(name));
    let delete = find_job(job_template::delete_job_name(name));
    let completion_time =
        delete.as_ref().or(install.as_ref()).and_then(|job| job.status.as_ref()?.completion_time.as_ref());
    let retry_wait = completion_time.map(|time| {
        RETRY_DELAY.saturating_sub(cx.wall_time.duration_since(time.0).try_into().unwrap_or_default())
    });
    let action = ReleaseChart {
        kind: entry.kind,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        jobs: ReleaseJobs { install, delete, is_retry_due: retry_wait.is_some_and(|wait| wait.is_zero()) },
        api_port: cx.config.api_port,
        is_namespace_terminating: is_namespace_terminating(cx.cluster, namespace),
    };
    let requeue_after = retry_wait.filter(|wait| !wait.is_zero());
    ReconcileOutcome { requeue_after, ..ReconcileOutcome::new(vec![ApiWrite::Perform(Arc::new(action))]) }
}

/// On k3s, these values can restrict the access to all sites.
fn describe_unused_traefik_values(namespace: &str) -> ObjectFault {
    let fault = ObjectFault::new(ProblemKind::KeepsWarning, CONFIG_KIND, namespace, TRAEFIK_CHART);
    let advice = format!(
        "Run the commands that `{} -o yaml | kube-config check --manifests -` prints",
        fault.kubectl_command("get", "helmchartconfig")
    );
    let removal = "Then delete the HelmChartConfig, also from your manifests";
    let remedy = Remedy::new().advise(advice).correct_object(removal, CONFIG_KIND, namespace, TRAEFIK_CHART);
    let explanation = "The HelmChartConfig traefik is not applied, because no HelmChart installs Traefik.";
    let detail = "While its values have middlewares or source ranges that you have not replaced, all sites answer 503.";
    fault
        .with_explanation(explanation)
        .with_remedy(remedy)
        .with_detail(detail)
        .with_update_impact(UpdateImpact::Harmless)
}

/// Does the next step of a chart's release.
#[derive(Debug)]
struct ReleaseChart {
    kind: KindId,
    namespace: String,
    name: String,
    jobs: ReleaseJobs,
    api_port: u16,
    is_namespace_terminating: bool,
}

impl ReconcileAction for ReleaseChart {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let Some(sources) = self.read_sources(client).await.map_err(ApiWriteError::Api)? else {
                return Ok(None);
            };
            let plan = self.plan_release(&sources)?;
            self.apply_plan(client, &sources, &plan).await.map_err(ApiWriteError::Api)?;
            Ok(plan.next_write)
        })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let object = |kind: &str| {
            let key = (api.kinds.find(HELM_API_VERSION, kind)?, self.namespace.clone(), self.name.clone());
            api.objects.get(&key).cloned()
        };
        let Some(chart) = object(CHART_KIND) else { return Ok(None) };
        let objects = api.objects.values().filter_map(|o| api_client::convert_json(&o["metadata"]).ok());
        let release_status =
            release_status::latest_status(&self.name, objects.collect::<Vec<ObjectMeta>>().iter());
        let static_archive = job_template::static_archive_path(&chart).and_then(|path| {
            let secrets = api.kinds.find("v1", "Secret")?;
            let key = (secrets, STATIC_CHART_NAMESPACE.to_owned(), static_chart_secret_name(&path));
            api.objects.get(&key)?["data"].get(STATIC_CHART_KEY).cloned()
        });
        let config = object(CONFIG_KIND);
        let sources = ChartSources { chart, config, secrets: Vec::new(), static_archive, release_status };
        let plan = self.plan_release(&sources).map_err(|_| (400, "Invalid"))?;
        let status_write = plan.status.filter(|status| *status != sources.chart["status"]).map(|status| {
            let target = crate::framework::write::TargetObject::named(self.kind, &self.namespace, &self.name);
            ApiWrite::Patch { target, patch: json!({"status": status}), success_event: None }
        });
        Ok(plan.next_write.or(status_write))
    }
}

/// Returns why a cluster without static charts cannot install a chart.
pub(crate) fn find_chart_obstacle(chart: Value) -> Option<ChartObstacle> {
    ChartSources { chart, config: None, secrets: Vec::new(), static_archive: None, release_status: None }
        .find_obstacle()
}

async fn read_static_archive(client: &ApiClient, chart: &Value) -> Result<Option<Value>, ApiError> {
    let Some(path) = job_template::static_archive_path(chart) else { return Ok(None) };
    let secrets = ResourceApi::<Secret>::namespaced(client.clone(), STATIC_CHART_NAMESPACE);
    let secret = secrets.get_opt(&static_chart_secret_name(&path)).await?;
    Ok(secret.and_then(|secret| secret.data?.remove(STATIC_CHART_KEY)).map(|archive| json!(archive)))
}

impl ReleaseChart {
    fn plan_release(&self, sources: &ChartSources) -> Result<ReleasePlan, ApiWriteError> {
        let plan =
            ReleasePlan::new(sources, &self.jobs, self.kind, self.api_port, self.is_namespace_terminating);
        plan.map_err(ApiWriteError::InvalidJson)
    }

    /// Reads the chart, and everything that its release depends on. Returns `None` if the chart is gone.
    async fn read_sources(&self, client: &ApiClient) -> Result<Option<ChartSources>, ApiError> {
        let Some(chart) = self.read_object(client, HELM_API_VERSION, CHART_KIND, &self.name).await? else {
            return Ok(None);
        };
        let config = self.read_object(client, HELM_API_VERSION, CONFIG_KIND, &self.name).await?;
        let release_status = self.read_release_status(client, &chart).await?;
        let static_archive = read_static_archive(client, &chart).await?;
        let mut sources = ChartSources { chart, config, secrets: Vec::new(), static_archive, release_status };
        for name in sources.watched_secrets() {
            sources.secrets.extend(self.read_object(client, "v1", "Secret", &name).await?);
        }
        Ok(Some(sources))
    }

    async fn read_release_status(
        &self,
        client: &ApiClient,
        chart: &Value,
    ) -> Result<Option<String>, ApiError> {
        let storage = ReleaseStorage::of_chart(chart);
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", storage.kind));
        let api: ResourceApi<PartialObjectMeta<DynamicObject>> =
            ResourceApi::namespaced_with(client.clone(), storage.namespace, &resource);
        let revisions = api.list(&ListParams::default().labels("owner=helm")).await?;
        Ok(release_status::latest_status(&self.name, revisions.items.iter().map(|object| &object.metadata)))
    }

    async fn read_object(
        &self,
        client: &ApiClient,
        api_version: &str,
        kind: &str,
        name: &str,
    ) -> Result<Option<Value>, ApiError> {
        let object = self.object_api(client, api_version, kind).get_opt(name).await?;
        object.map(serde_json::to_value).transpose().map_err(ApiError::InvalidResponse)
    }

    fn object_api(&self, client: &ApiClient, api_version: &str, kind: &str) -> ResourceApi<DynamicObject> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        ResourceApi::namespaced_with(client.clone(), &self.namespace, &resource)
    }

    /// Creates what the next Job needs, and updates the status.
    async fn apply_plan(
        &self,
        client: &ApiClient,
        sources: &ChartSources,
        plan: &ReleasePlan,
    ) -> Result<(), ApiError> {
        for object in &plan.objects {
            let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
            let api = self.object_api(client, text("/apiVersion"), text("/kind"));
            api.apply(text("/metadata/name"), FIELD_MANAGER, object).await?;
        }
        let role_bindings = ApiResource::from_gvk(&GroupVersionKind::gvk(
            "rbac.authorization.k8s.io",
            "v1",
            "ClusterRoleBinding",
        ));
        let role_bindings: ResourceApi<DynamicObject> = ResourceApi::all_with(client.clone(), &role_bindings);
        let role_binding_name = release_plan::role_binding_name(&self.namespace, &self.name);
        if !plan.objects.is_empty() {
            let role_binding = release_plan::role_binding(&self.namespace, &self.name);
            role_bindings.apply(&role_binding_name, FIELD_MANAGER, &role_binding).await?;
        }
        // An object outside the namespace cannot belong to the chart, so it has to be deleted explicitly.
        if plan.is_finished {
            match role_bindings.delete(&role_binding_name, &DeleteParams::default()).await {
                Err(error) if error.status_code() != Some(404) => return Err(error),
                _ => {}
            }
        }
        if let Some(status) = plan.status.as_ref().filter(|status| **status != sources.chart["status"]) {
            let charts = self.object_api(client, HELM_API_VERSION, CHART_KIND);
            charts.patch_status(&self.name, &Patch::Merge(json!({"status": status}))).await?;
        }
        Ok(())
    }
}
