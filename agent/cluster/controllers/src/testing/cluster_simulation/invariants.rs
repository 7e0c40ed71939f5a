//! What must hold in a simulated cluster: some of it always, the rest once the cluster is quiet.

use std::collections::BTreeSet;

use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, StatefulSet},
    batch::v1::Job,
    core::v1::{Node, Pod},
};

use super::{ClusterSimulation, NODES, workloads::JOB_COMPLETIONS};
use crate::pod;

impl ClusterSimulation {
    /// No reconcile has work left when the queue is empty.
    pub(super) fn assert_no_lost_wakeup(&self) {
        if let Some((key, write)) = self.fixture.find_lost_wakeup() {
            panic!("seed {}: lost wake-up of {key:?}: {write:?}", self.seed);
        }
    }

    /// Asserts that no two nodes run a pod of a StatefulSet with the same name, also if a node is disconnected.
    pub(super) fn assert_stateful_pods_run_once(&self) {
        let mut names = BTreeSet::new();
        for (node, kubelet) in &self.kubelets {
            for p in kubelet.running_pods.values() {
                let is_stateful =
                    pod::controller_of(&p.metadata).is_some_and(|owner| owner.kind == "StatefulSet");
                let name = p.metadata.name.clone().unwrap();
                assert!(
                    !is_stateful || names.insert(name.clone()),
                    "seed {}: {name} also runs on {node}",
                    self.seed
                );
            }
        }
    }

    pub(super) fn assert_kept_objects_exist(&self) {
        for key in &self.kept_objects {
            let object = self.fixture.sim.objects.get(key);
            let is_kept = object.is_some_and(|object| object["metadata"]["deletionTimestamp"].is_null());
            assert!(is_kept, "seed {}: {} was deleted without a reason", self.seed, key.2);
        }
    }

    /// Asserts that the changes after the first `count` mark no node as unknown that has just reported.
    pub(super) fn assert_healthy_nodes_stay_ready(&self, count: usize) {
        for (_, node) in self.changes_since(count).into_iter().filter(|(_, object)| object["kind"] == "Node")
        {
            let name = node["metadata"]["name"].as_str().unwrap();
            let has_reported = self.kubelets[name].last_heartbeat == Some(self.fixture.now);
            let is_unknown = node["status"]["conditions"][0]["status"] == "Unknown";
            assert!(
                !(has_reported && is_unknown),
                "seed {}: {name} is unknown, but has just reported",
                self.seed
            );
        }
    }

    /// Asserts that at most one pod of the Deployment is unavailable.
    pub(super) fn assert_budget_holds(&self) {
        let deployment = self.fixture.sim.get::<Deployment>("default", "web").unwrap();
        let pods = self.fixture.sim.all::<Pod>();
        let healthy_count = pods.iter().filter(|p| pod::is_pod_ready(p) && pod::is_pod_active(p)).count();
        let replicas = replicas_of(deployment.spec.and_then(|spec| spec.replicas));
        assert!(healthy_count + 1 >= replicas, "seed {}: only {healthy_count} pods are ready", self.seed);
    }

    pub(super) fn assert_settled(&self) {
        self.assert_kept_objects_exist();
        self.assert_owners_exist();
        self.assert_pods_run_on_their_nodes();
        self.assert_workloads_are_complete();
    }

    /// Asserts that nothing is left of deleted owners.
    fn assert_owners_exist(&self) {
        let objects = &self.fixture.sim.objects;
        let uids: BTreeSet<&str> = objects.values().filter_map(|o| o["metadata"]["uid"].as_str()).collect();
        for ((_, _, name), object) in objects {
            for owner in object["metadata"]["ownerReferences"].as_array().into_iter().flatten() {
                let owner_uid = owner["uid"].as_str().unwrap();
                assert!(uids.contains(owner_uid), "seed {}: {name} lost its owner: {object}", self.seed);
            }
            assert!(
                object["metadata"]["deletionTimestamp"].is_null(),
                "seed {}: {name} is still being deleted: {object}",
                self.seed
            );
        }
    }

    /// Asserts that all pods are ready, and that their nodes run them and have room for them.
    fn assert_pods_run_on_their_nodes(&self) {
        let pods = self.fixture.sim.all::<Pod>();
        let is_workload = |p: &&Pod| p.metadata.namespace.as_deref() == Some("default");
        for p in pods.iter().filter(is_workload).filter(|p| pod::is_pod_active(p)) {
            let (name, uid) = (p.metadata.name.as_deref().unwrap(), p.metadata.uid.as_ref().unwrap());
            let is_running =
                pod::assigned_node(p).is_some_and(|node| self.kubelets[node].running_pods.contains_key(uid));
            assert!(is_running && pod::is_pod_ready(p), "seed {}: {name} does not run: {p:?}", self.seed);
        }
        for node in NODES {
            let running_pods = &self.kubelets[node].running_pods;
            let requested_cpus: i64 = running_pods
                .values()
                .map(|p| scheduler::pod_requests(p).get("cpu").copied().unwrap_or(0))
                .sum();
            assert!(requested_cpus <= 4000, "seed {}: {node} is overcommitted", self.seed);
            let is_known = |uid: &String| pods.iter().any(|p| p.metadata.uid.as_ref() == Some(uid));
            assert!(running_pods.keys().all(is_known), "seed {}: {node} runs deleted pods", self.seed);
            let taints = self.fixture.sim.get::<Node>("", node).unwrap().spec.unwrap().taints;
            assert!(taints.is_none_or(|taints| taints.is_empty()), "seed {}: {node} has taints", self.seed);
        }
    }

    /// Asserts that each workload has exactly the wanted pods, with the current image.
    fn assert_workloads_are_complete(&self) {
        let sim = &self.fixture.sim;
        if let Some(spec) = sim.get::<Deployment>("default", "web").and_then(|d| d.spec) {
            let image = spec.template.spec.unwrap().containers[0].image.clone();
            assert_eq!(
                self.active_pods("web", image).len(),
                replicas_of(spec.replicas),
                "seed {}",
                self.seed
            );
        }
        if let Some(spec) = sim.get::<StatefulSet>("default", "db").and_then(|s| s.spec) {
            let image = spec.template.spec.unwrap().containers[0].image.clone();
            let names: Vec<String> = (0..replicas_of(spec.replicas)).map(|i| format!("db-{i}")).collect();
            let pods = self.active_pods("db", image);
            let pod_names: Vec<String> = pods.into_iter().filter_map(|p| p.metadata.name).collect();
            assert_eq!(pod_names, names, "seed {}", self.seed);
        }
        if let Some(spec) = sim.get::<DaemonSet>("default", "log").and_then(|d| d.spec) {
            let image = spec.template.spec.unwrap().containers[0].image.clone();
            let pods = self.active_pods("log", image);
            let nodes: BTreeSet<&str> = pods.iter().filter_map(pod::assigned_node).collect();
            assert!(
                pods.len() == NODES.len() && nodes.into_iter().eq(NODES),
                "seed {}: {} pods of the DaemonSet",
                self.seed,
                pods.len()
            );
        }
        if let Some(Job { metadata, status: Some(status), .. }) = sim.get::<Job>("default", "pi") {
            // After a lost response, surplus pods can succeed before a lagging watch shows them. None may count twice.
            let versions = sim.watch_events.iter().map(|(_, _, object)| object);
            let succeeded_pods: BTreeSet<_> = versions
                .filter(|p| p["status"]["phase"] == "Succeeded")
                .filter(|p| p["metadata"]["ownerReferences"][0]["uid"].as_str() == metadata.uid.as_deref())
                .map(|p| p["metadata"]["uid"].as_str())
                .collect();
            let possible_counts = JOB_COMPLETIONS..=i32::try_from(succeeded_pods.len()).unwrap();
            let is_complete = status.conditions.iter().flatten().any(|c| c.type_ == "Complete");
            assert!(
                is_complete
                    && possible_counts.contains(&status.succeeded.unwrap_or(0))
                    && status.active.unwrap_or(0) == 0,
                "seed {}: the Job did not complete: {status:?}",
                self.seed
            );
        }
    }

    /// Returns the active pods of a workload. All must have this image.
    fn active_pods(&self, app: &str, image: Option<String>) -> Vec<Pod> {
        let has_label =
            |p: &Pod| p.metadata.labels.as_ref().is_some_and(|l| l.get("app").is_some_and(|a| a == app));
        let pods = self.fixture.sim.all::<Pod>().into_iter();
        let pods: Vec<Pod> = pods.filter(|p| has_label(p) && pod::is_pod_active(p)).collect();
        for p in &pods {
            assert_eq!(
                p.spec.as_ref().unwrap().containers[0].image,
                image,
                "seed {}: old {app} pod",
                self.seed
            );
        }
        pods
    }
}

fn replicas_of(replicas: Option<i32>) -> usize {
    usize::try_from(replicas.unwrap_or(1)).unwrap()
}
