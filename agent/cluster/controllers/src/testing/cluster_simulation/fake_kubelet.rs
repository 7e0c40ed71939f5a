//! A kubelet whose containers exist only in memory.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, Pod},
};
use rand::RngExt;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ClusterSimulation;
use crate::cache::kind::TypedKind;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::nodes::conditions::LEASE_NAMESPACE;

pub(super) struct FakeKubelet {
    pub(super) has_power: bool,
    /// Whether the node reaches the API. Its containers run without it, too.
    pub(super) is_connected: bool,
    pub(super) last_heartbeat: Option<Instant>,
    /// The pods whose containers run, by uid.
    pub(super) running_pods: BTreeMap<String, Arc<Pod>>,
}

impl Default for FakeKubelet {
    fn default() -> Self {
        Self { has_power: true, is_connected: true, last_heartbeat: None, running_pods: BTreeMap::new() }
    }
}

impl ClusterSimulation {
    /// Stops a node with all its containers, until it is connected again.
    pub(super) fn fail_power(&mut self, node: &'static str) {
        let kubelet = self.kubelets.get_mut(node).unwrap();
        (kubelet.has_power, kubelet.is_connected) = (false, false);
        kubelet.running_pods.clear();
    }

    pub(super) fn set_connected(&mut self, node: &'static str, is_connected: bool) {
        let kubelet = self.kubelets.get_mut(node).unwrap();
        kubelet.is_connected = is_connected;
        kubelet.has_power |= is_connected;
    }

    /// Reports that a node is alive, and brings its containers in line with the pods in the API.
    pub(super) fn run_kubelet(&mut self, node: &'static str) {
        if !self.kubelets[node].is_connected {
            return;
        }
        self.kubelets.get_mut(node).unwrap().last_heartbeat = Some(self.fixture.now);
        let heartbeat = json!(self.fixture.wall_time.to_string());
        self.fixture.sim.edit::<Lease>(LEASE_NAMESPACE, node, |lease| {
            lease["metadata"]["annotations"] = json!({"renewed": heartbeat});
        });
        let ready_conditions = ready_conditions();
        if self.fixture.sim.objects[&(Node::KIND, String::new(), node.to_owned())]["status"]["conditions"]
            != ready_conditions
        {
            self.fixture.sim.edit::<Node>("", node, |n| n["status"]["conditions"] = ready_conditions);
        }
        let objects = self.fixture.sim.objects.iter();
        let pods: Vec<Value> = objects
            .filter(|((kind, _, _), pod)| *kind == Pod::KIND && pod["spec"]["nodeName"] == json!(node))
            .map(|(_, pod)| pod.clone())
            .collect();
        let exists = |uid: &String| pods.iter().any(|pod| pod["metadata"]["uid"] == json!(uid));
        self.kubelets.get_mut(node).unwrap().running_pods.retain(|uid, _| exists(uid));
        for pod in pods {
            if self.is_fault_free || self.rng.random_bool(0.5) {
                self.sync_pod(node, &pod);
            }
        }
    }

    /// Does what a kubelet does next for one of its pods. Typed pods are slow to parse, so most of this reads JSON.
    fn sync_pod(&mut self, node: &'static str, pod: &Value) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (name, uid) = (text(&pod["metadata"]["name"]), text(&pod["metadata"]["uid"]));
        let phase = text(&pod["status"]["phase"]);
        let is_finished = ["Succeeded", "Failed"].contains(&phase.as_str());
        let is_job_pod = pod["spec"]["restartPolicy"] == "Never";
        let kubelet = self.kubelets.get_mut(node).unwrap();
        let is_running = kubelet.running_pods.contains_key(&uid);
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            kubelet.running_pods.remove(&uid);
            if !is_finished {
                self.fixture.end_pod(&name, "Failed");
            }
            if pod["metadata"]["deletionGracePeriodSeconds"] != json!(0) {
                let target = TargetObject::named(Pod::KIND, "default", &name).with_uid(&uid);
                let _ = self.fixture.sim.delete(&target, Some(0), DeletionPropagation::Background);
            }
        } else if is_finished {
            kubelet.running_pods.remove(&uid);
        } else if !is_running && is_job_pod && phase == "Running" {
            // The node lost its power. The containers of this pod must not start again.
            self.fixture.end_pod(&name, "Failed");
        } else if !is_running {
            self.start_pod(node, &name, uid);
        } else if is_job_pod && (self.is_fault_free || self.rng.random_bool(0.2)) {
            kubelet.running_pods.remove(&uid);
            let has_succeeded = self.is_fault_free || self.rng.random_bool(0.7);
            self.fixture.end_pod(&name, if has_succeeded { "Succeeded" } else { "Failed" });
        } else if pod["status"]["conditions"] != ready_conditions() {
            self.fixture.make_pod_ready(&name);
        } else if !self.is_fault_free && !self.has_only_delays && self.rng.random_bool(0.03) {
            // A container crashed. It starts again soon.
            let conditions = json!([{"type": "Ready", "status": "False"}]);
            self.fixture.set_pod_status(&name, json!({"phase": "Running", "conditions": conditions}));
        }
    }

    /// Starts the containers of a pod, or rejects it if the node has no room for it.
    fn start_pod(&mut self, node: &'static str, name: &str, uid: String) {
        let pod = self.fixture.sim.get::<Pod>("default", name).unwrap();
        let node_object = self.fixture.sim.get::<Node>("", node).unwrap();
        let running_pods = &mut self.kubelets.get_mut(node).unwrap().running_pods;
        let other_pods: Vec<Arc<Pod>> = running_pods.values().cloned().collect();
        let failures = scheduler::check_admission(&pod, &node_object, other_pods, false);
        if failures.is_empty() {
            running_pods.insert(uid, Arc::new(pod));
            self.fixture.make_pod_ready(name);
        } else {
            let message = format!("Pod was rejected: {failures:?}");
            let status = json!({"phase": "Failed", "reason": "OutOfcpu", "message": message});
            self.fixture.set_pod_status(name, status);
        }
    }
}

fn ready_conditions() -> Value {
    json!([{"type": "Ready", "status": "True"}])
}
