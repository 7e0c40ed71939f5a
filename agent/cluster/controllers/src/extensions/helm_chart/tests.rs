use k8s_openapi::api::batch::v1::Job;
use kube_core::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};

use super::{
    CHART_KIND, CONFIG_KIND, HELM_API_VERSION, HELM_CHART_CONTROLLER, HELM_GROUP, job_template, release_plan,
};
use crate::cache::kind::{KindId, KindInfo, TypedKind};
use crate::cleanup::garbage_collector::GARBAGE_COLLECTOR;
use crate::framework::controller::ReconcileKey;
use crate::testing::{ControllerFixture, run_reconcile, test_config};

/// An API with the kinds of charts and their configurations.
struct ChartFixture {
    fixture: ControllerFixture,
    chart_kind: KindId,
    config_kind: KindId,
}

impl ChartFixture {
    fn new() -> Self {
        let mut fixture = ControllerFixture::new(&[&HELM_CHART_CONTROLLER, &GARBAGE_COLLECTOR]);
        for kind in [CHART_KIND, CONFIG_KIND] {
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(HELM_GROUP, "v1", kind));
            fixture.sim.kinds.push(KindInfo { resource, namespaced: true });
        }
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Secret"));
        fixture.sim.kinds.push(KindInfo { resource, namespaced: true });
        fixture.change_leader();
        let find = |kind| fixture.sim.kinds.find(HELM_API_VERSION, kind).unwrap();
        let (chart_kind, config_kind) = (find(CHART_KIND), find(CONFIG_KIND));
        Self { fixture, chart_kind, config_kind }
    }

    fn create(&mut self, kind: KindId, spec: Value) {
        let object = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        self.fixture.sim.create(kind, object).unwrap();
        self.fixture.reconcile_until_idle();
    }

    fn patch_chart(&mut self, patch: &Value) {
        self.fixture.sim.patch(self.chart_kind, "default", "web", patch).unwrap();
        self.fixture.reconcile_until_idle();
    }

    fn chart(&self) -> Option<&Value> {
        self.fixture.sim.objects.get(&(self.chart_kind, "default".to_owned(), "web".to_owned()))
    }

    fn jobs(&self) -> Vec<Job> {
        self.fixture.sim.all()
    }

    fn failed_condition(&self) -> &Value {
        &self.chart().unwrap()["status"]["conditions"][1]
    }

    /// Stores a revision of the release, as Helm does.
    fn add_revision(&mut self, version: &str, status: &str) {
        let labels = json!({"owner": "helm", "name": "web", "version": version, "status": status});
        let name = format!("sh.helm.release.v1.web.v{version}");
        let secret = json!({"metadata": {"name": name, "namespace": "default", "labels": labels}});
        let secrets = self.fixture.sim.kinds.find("v1", "Secret").unwrap();
        self.fixture.sim.create(secrets, secret).unwrap();
        self.fixture.reconcile_until_idle();
    }

    /// Reports that a Job has ended with this condition.
    fn finish_job(&mut self, name: &str, condition: &str) {
        let status = json!({"completionTime": self.fixture.wall_time.to_string(), "conditions": [{"type": condition, "status": "True"}]});
        self.fixture.sim.edit::<Job>("default", name, |job| job["status"] = status);
        self.fixture.reconcile_until_idle();
    }
}

fn job_names(jobs: &[Job]) -> Vec<&str> {
    jobs.iter().filter_map(|job| job.metadata.name.as_deref()).collect()
}

#[test]
fn chart_is_installed_upgraded_and_uninstalled() {
    let mut api = ChartFixture::new();
    api.create(api.chart_kind, json!({"chart": "nginx", "repo": "https://charts.example"}));
    let installation = api.jobs();
    assert_eq!(job_names(&installation), ["helm-install-web"]);
    api.finish_job("helm-install-web", "Complete");
    api.fixture.change_leader();
    api.fixture.reconcile_until_idle();
    assert_eq!(api.jobs()[0].metadata.uid, installation[0].metadata.uid, "a new leader repeats nothing");

    // A HelmChartConfig with the same name upgrades the chart.
    api.create(api.config_kind, json!({"valuesContent": "replicas: 2"}));
    let upgrade = api.jobs();
    assert_eq!(job_names(&upgrade), ["helm-install-web"]);
    assert_ne!(upgrade[0].metadata.uid, installation[0].metadata.uid);

    api.patch_chart(&json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:01Z"}}));
    assert_eq!(job_names(&api.jobs()), ["helm-delete-web"]);
    assert!(api.chart().is_some(), "the chart stays until Helm has uninstalled it");
    api.finish_job("helm-delete-web", "Complete");
    assert!(api.chart().is_none());
}

#[test]
fn values_of_traefik_without_their_chart_are_a_fault() {
    let mut api = ChartFixture::new();
    let mut has_fault_after_creating = |kind: KindId, name: &str| {
        let object = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {}});
        api.fixture.sim.create(kind, object).unwrap();
        let (now, key) =
            (tokio::time::Instant::now(), ReconcileKey::new(&HELM_CHART_CONTROLLER, "default", name));
        run_reconcile(&api.fixture.sim.cluster_state(now), &key, &test_config(), now, 1).fault.is_some()
    };
    assert!(!has_fault_after_creating(api.config_kind, "web"));
    assert!(has_fault_after_creating(api.config_kind, "traefik"));
    assert!(!has_fault_after_creating(api.chart_kind, "traefik"));
}

#[test]
fn failed_release_is_reported_and_retried_although_its_job_succeeded() {
    let mut api = ChartFixture::new();
    api.create(api.chart_kind, json!({"chart": "nginx", "failurePolicy": "retry"}));
    api.add_revision("9", "deployed");
    api.add_revision("10", "failed");
    api.finish_job("helm-install-web", "Complete");
    assert_eq!(api.failed_condition()["reason"], "Release failed");
    let first_job = api.jobs()[0].metadata.uid.clone();
    api.fixture.advance_time(super::RETRY_DELAY / 2);
    assert_eq!(api.jobs()[0].metadata.uid, first_job);
    api.fixture.advance_time(super::RETRY_DELAY / 2);
    let second_job = api.jobs()[0].metadata.uid.clone();
    assert_ne!(second_job, first_job);
    api.finish_job("helm-install-web", "Complete");
    assert_eq!(api.failed_condition()["status"], "True");
    // The user repairs the release with Helm.
    api.add_revision("11", "deployed");
    api.fixture.advance_time(super::RETRY_DELAY);
    assert_eq!(
        (&api.failed_condition()["status"], &api.jobs()[0].metadata.uid),
        (&json!("False"), &second_job)
    );
}

#[test]
fn chart_stays_until_its_release_is_uninstalled() {
    let mut api = ChartFixture::new();
    api.create(api.chart_kind, json!({"chart": "nginx"}));
    api.add_revision("1", "deployed");
    api.patch_chart(&json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:01Z"}}));
    api.finish_job("helm-delete-web", "Complete");
    assert_eq!(api.failed_condition()["reason"], "Uninstall failed");
    let first_job = api.jobs()[0].metadata.uid.clone();
    api.fixture.advance_time(super::RETRY_DELAY);
    assert_ne!(api.jobs()[0].metadata.uid, first_job);
    api.finish_job("helm-delete-web", "Failed");
    assert_eq!(api.failed_condition()["reason"], "Uninstall failed");
    // The user runs `helm uninstall --keep-history`.
    api.add_revision("2", "uninstalled");
    assert!(api.chart().is_none());
}

#[test]
fn charts_of_other_controllers_are_ignored() {
    let mut api = ChartFixture::new();
    let annotations = json!({"helmcharts.cattle.io/managed-by": "other"});
    let metadata = json!({"name": "web", "namespace": "default", "annotations": annotations});
    let chart = json!({"metadata": metadata, "spec": {"chart": "nginx"}});
    api.fixture.sim.create(api.chart_kind, chart).unwrap();
    api.fixture.reconcile_until_idle();
    assert!(api.jobs().is_empty() && api.chart().unwrap()["metadata"]["finalizers"].is_null());
    api.patch_chart(&json!({"metadata": {"annotations": null}}));
    assert_eq!(api.jobs().len(), 1);
}

/// The name and value of each environment variable, as `NAME=value`.
fn variables(job: &Value) -> Vec<String> {
    let variables = job["spec"]["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    variables.iter().map(|v| format!("{}={}", text(&v["name"]), text(&v["value"]))).collect()
}

#[test]
fn job_has_the_settings_of_the_chart() {
    let chart = json!({"metadata": {"name": "web", "namespace": "apps"}, "spec": {
        "chart": "nginx", "repo": "https://charts.example", "version": "1.2", "targetNamespace": "www",
        "createNamespace": true, "set": {"a": 1, "b": "true", "c": "x,y\\,z"}, "values": {"replicas": 2},
        "valuesSecrets": [{"name": "extra", "keys": ["one", "two"]}, {"name": "unused"}],
        "authSecret": {"name": "login"}, "bootstrap": true, "failurePolicy": "abort",
    }});
    let config =
        json!({"metadata": {"name": "web"}, "spec": {"valuesContent": "a: b", "failurePolicy": "retry"}});
    let job = job_template::install_job(&chart, Some(&config), 6443);
    let pod = &job["spec"]["template"]["spec"];
    let args = "install --namespace www --version 1.2 --create-namespace --set a=1 --set b=true --set-string";
    let mut expected_args: Vec<&str> = args.split(' ').collect();
    expected_args.push("c=x\\,y\\,z");
    assert_eq!(pod["containers"][0]["args"], json!(expected_args));
    let variables = variables(&job);
    for variable in [
        "NAME=web",
        "CHART=web/nginx",
        "CHART_NAMESPACE=apps",
        "TARGET_NAMESPACE=www",
        "FAILURE_POLICY=retry",
        "KUBERNETES_SERVICE_HOST=127.0.0.1",
    ] {
        assert!(variables.iter().any(|v| v == variable), "{variable} is missing in {variables:?}");
    }
    let volume = |name: &str| pod["volumes"].as_array().unwrap().iter().find(|volume| volume["name"] == name);
    assert_eq!(volume("auth").unwrap()["secret"]["secretName"], "login");
    let sources = volume("values").unwrap()["projected"]["sources"].as_array().unwrap();
    let files = sources.iter().flat_map(|source| source["secret"]["items"].as_array().unwrap());
    let paths: Vec<&str> = files.filter_map(|file| file["path"].as_str()).collect();
    assert_eq!(
        paths,
        [
            "values-0-001-HelmChart-Values.yaml",
            "values-1-000-HelmChartConfig-ValuesContent.yaml",
            "values-0-002-HelmChart-ValuesSecret.yaml",
            "values-0-003-HelmChart-ValuesSecret.yaml",
        ]
    );
    let [secret, content] = job_template::value_objects(&chart, Some(&config));
    let values =
        json!({"HelmChartValues": "eyJyZXBsaWNhcyI6Mn0=", "HelmChartConfigValuesContent": "YTogYg=="});
    assert_eq!((&secret["data"], &content["data"]), (&values, &json!({})));
    // The job is a valid object of its kind.
    serde_json::from_value::<Job>(job).unwrap().wrap();
    let name = release_plan::role_binding_name("apps", "web");
    assert_eq!(release_plan::role_binding("apps", "web")["metadata"]["name"], name.as_str());
}

#[test]
fn static_chart_is_installed_when_its_file_appears_and_upgraded_when_it_changes() {
    let mut api = ChartFixture::new();
    let namespace = json!({"metadata": {"name": "default"}});
    api.fixture.sim.create(k8s_openapi::api::core::v1::Namespace::KIND, namespace).unwrap();
    api.create(api.chart_kind, json!({"chart": "https://%{KUBERNETES_API}%/static/charts/web.tgz"}));
    assert_eq!((api.jobs().len(), &api.failed_condition()["reason"]), (0, &json!("Chart not found")));

    let secrets = api.fixture.sim.kinds.find("v1", "Secret").unwrap();
    let name = super::static_chart_secret_name("charts/web.tgz");
    let secret =
        json!({"metadata": {"name": name, "namespace": "kube-system"}, "data": {"chart.tgz": "b25l"}});
    api.fixture.sim.create(secrets, secret).unwrap();
    api.fixture.reconcile_until_idle();
    let installation = api.jobs().remove(0);
    let pod = json!(installation)["spec"]["template"]["spec"].to_string();
    assert!(pod.contains(r#""/static/chart.tgz""#) && pod.contains("chart-archive-web"), "{pod}");

    api.fixture.sim.patch(secrets, "kube-system", &name, &json!({"data": {"chart.tgz": "dHdv"}})).unwrap();
    api.fixture.reconcile_until_idle();
    assert_ne!(api.jobs()[0].metadata.uid, installation.metadata.uid);
}
