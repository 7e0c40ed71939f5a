//! Objects of the namespace `default` for the tests of problems, sites, workloads and the filter.

use serde_json::{Value, json};

use crate::fake::{event_object, pod_object};
use crate::{CREATION_TIMESTAMP, TestDashboard};

impl TestDashboard {
    /// Adds an object with the given fields, such as `spec`.
    pub fn put(&self, plural: &str, name: &str, mut object: Value) {
        object["metadata"]["name"] = json!(name);
        if object["metadata"]["namespace"].is_null() {
            object["metadata"]["namespace"] = json!("default");
        }
        self.api.put_object(plural, object);
    }

    /// Adds a pod. `status` is `Running`, `CrashLoopBackOff`, `Succeeded` or `Failed`. Its owner has its name as UID.
    pub fn put_owned_pod(&self, name: &str, status: &str, owner_kind: &str, owner: &str) {
        let (phase, state) = match status {
            "Running" => (status, json!({"running": {}})),
            "Succeeded" => (status, json!({"terminated": {"exitCode": 0, "reason": "Completed"}})),
            "Failed" => (status, json!({"terminated": {"exitCode": 1}})),
            _ => ("Running", json!({"waiting": {"reason": status}})),
        };
        let is_ready = status == "Running";
        let mut pod = pod_object(name, "pi-102", phase, state, is_ready, CREATION_TIMESTAMP);
        pod["metadata"]["labels"] = json!({"pod-template-hash": "5d4f9"});
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": owner_kind, "name": owner, "uid": owner, "controller": true}]);
        self.api.put_object("pods", pod);
    }

    /// Adds an event that is newer than all others. Its object has its name as UID.
    pub fn put_event(&self, kind: &str, name: &str, reason: &str, message: &str) {
        let event_name = format!("{name}.{:04}", self.api.revision());
        let mut event = event_object(&event_name, "Warning", reason, message, CREATION_TIMESTAMP);
        event["involvedObject"] = json!({"kind": kind, "name": name, "uid": name});
        self.api.put_object("events", event);
    }

    /// Returns a list of `/api/status`, after the watches have received all changes.
    pub async fn status_items(&self, list: &str) -> Vec<Value> {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let status: Value = serde_json::from_str(&self.get_text("/api/status").await).unwrap();
        status[list]["items"].as_array().unwrap().clone()
    }
}

/// A Deployment whose pods have the label `app`.
pub fn deployment_object(app: &str, replicas: u32, status: Value) -> Value {
    let container = json!({"name": "c", "env": [{"name": "PASSWORD", "value": "hunter2"}]});
    let template = json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}});
    json!({"spec": {"replicas": replicas, "selector": {}, "template": template}, "status": status})
}
