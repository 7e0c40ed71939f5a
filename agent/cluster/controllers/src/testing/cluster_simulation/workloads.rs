//! What users do in a simulated cluster: they create, change and delete workloads, and evict pods.

use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, StatefulSet},
    batch::v1::Job,
    core::v1::Pod,
    policy::v1::PodDisruptionBudget,
};
use rand::RngExt;
use serde_json::{Value, json};

use super::ClusterSimulation;
use crate::cache::kind::TypedKind;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::pod;

pub(super) const JOB_COMPLETIONS: i32 = 3;
/// The simulated nodes have 12 CPUs, and each pod with replicas uses one. All pods fit, also during an update.
const MAX_DEPLOYMENT_REPLICAS: i32 = 5;
const MAX_STATEFUL_SET_REPLICAS: i32 = 3;

fn pod_template(app: &str) -> Value {
    let requests = json!({"requests": {"cpu": "1"}});
    json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [{"name": "c", "image": "1", "resources": requests}]}})
}

fn deployment(replicas: i32) -> Value {
    json!({"metadata": {"name": "web", "namespace": "default"}, "spec": {
        "replicas": replicas, "revisionHistoryLimit": 1, "selector": {"matchLabels": {"app": "web"}},
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}},
        "template": pod_template("web")}})
}

fn stateful_set(replicas: i32) -> Value {
    // Few simulated outages last for the five minutes after which these pods are evicted by default.
    let mut template = pod_template("db");
    template["spec"]["tolerations"] =
        json!([{"effect": "NoExecute", "operator": "Exists", "tolerationSeconds": 5}]);
    json!({"metadata": {"name": "db", "namespace": "default"}, "spec": {
        "replicas": replicas, "serviceName": "db", "podManagementPolicy": "OrderedReady", "revisionHistoryLimit": 1,
        "selector": {"matchLabels": {"app": "db"}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
        "template": template}})
}

fn daemon_set() -> Value {
    let template = json!({"metadata": {"labels": {"app": "log"}}, "spec": {"containers": [{"name": "c", "image": "1"}]}});
    json!({"metadata": {"name": "log", "namespace": "default"}, "spec": {
        "revisionHistoryLimit": 1, "selector": {"matchLabels": {"app": "log"}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}},
        "template": template}})
}

/// The label is different for each Job, like the `controller-uid` that the API server adds.
fn job(label: &str) -> Value {
    let labels = json!({"job": label});
    json!({"metadata": {"name": "pi", "namespace": "default"}, "spec": {
        "parallelism": 2, "completions": JOB_COMPLETIONS, "backoffLimit": 1000, "suspend": false, "completionMode": "NonIndexed",
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "1"}]}}}})
}

impl ClusterSimulation {
    pub(super) fn change_random_workload(&mut self) {
        match self.rng.random_range(0..4) {
            0 => {
                let replicas = self.rng.random_range(0..=MAX_DEPLOYMENT_REPLICAS);
                self.change_workload::<Deployment>("web", deployment(replicas), Some(replicas));
            }
            1 => {
                let replicas = self.rng.random_range(0..=MAX_STATEFUL_SET_REPLICAS);
                self.change_workload::<StatefulSet>("db", stateful_set(replicas), Some(replicas));
            }
            2 => self.change_workload::<DaemonSet>("log", daemon_set(), None),
            _ => {
                let label = self.fixture.sim.revision.to_string();
                self.change_workload::<Job>("pi", job(&label), None);
            }
        }
    }

    /// Creates a workload. If it exists, changes its image or its replicas, or deletes it.
    fn change_workload<K: TypedKind>(&mut self, name: &str, new_object: Value, replicas: Option<i32>) {
        let Some(object) = self.fixture.sim.get::<K>("default", name) else {
            self.fixture.sim.add::<K>(new_object);
            return;
        };
        let action = self.rng.random_range(0..10);
        if action < 2 {
            let propagation =
                if action == 0 { DeletionPropagation::Background } else { DeletionPropagation::Foreground };
            if object.meta().deletion_timestamp.is_none() {
                self.fixture.sim.delete(&TargetObject::from_object(&object), None, propagation).unwrap();
            }
        } else if K::KIND == Job::KIND {
            // The template of a Job is immutable.
        } else if let Some(replicas) = replicas.filter(|_| action < 7) {
            self.fixture.sim.edit::<K>("default", name, |v| v["spec"]["replicas"] = json!(replicas));
        } else {
            let image = self.rng.random_range(1..4).to_string();
            self.fixture.sim.edit::<K>("default", name, |v| {
                v["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
            });
        }
    }

    /// Creates a Deployment of which one pod may be unavailable.
    pub(super) fn add_deployment_with_budget(&mut self) {
        self.fixture.sim.add::<Deployment>(deployment(MAX_DEPLOYMENT_REPLICAS));
        self.fixture
            .sim
            .add::<PodDisruptionBudget>(json!({"metadata": {"name": "web", "namespace": "default"},
            "spec": {"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}}}));
    }

    /// Evicts a pod if its budget allows that, under the same conditions as the API server.
    pub(super) fn evict_random_pod(&mut self) -> bool {
        let is_evictable = |p: &Pod| pod::is_pod_ready(p) && pod::is_pod_active(p);
        let pods: Vec<Pod> = self.fixture.sim.all::<Pod>().into_iter().filter(is_evictable).collect();
        if pods.is_empty() {
            return false;
        }
        let target = TargetObject::from_object(&pods[self.rng.random_range(0..pods.len())]);
        let budget = self.fixture.sim.get::<PodDisruptionBudget>("default", "web").unwrap();
        let status = budget.status.unwrap_or_default();
        let allowed_disruptions = status.disruptions_allowed.unwrap_or(0);
        if status.observed_generation != budget.metadata.generation || allowed_disruptions < 1 {
            return false;
        }
        let now = json!(self.fixture.wall_time.to_string());
        self.fixture.sim.edit::<PodDisruptionBudget>("default", "web", |b| {
            b["status"]["disruptionsAllowed"] = json!(allowed_disruptions - 1);
            b["status"]["disruptedPods"][&target.name] = now;
        });
        self.fixture.sim.delete(&target, None, DeletionPropagation::Background).unwrap();
        true
    }
}
