//! The application that drills break, and its probe, which uses neither the API nor the list of problems.

use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use super::cluster::DrillCluster;

/// The Deployment and the Service `app`. The container `main` serves `/data` on port 80.
#[derive(Clone, Copy, Default)]
pub struct Application {
    has_volume: bool,
    has_copy: bool,
    has_site: bool,
    preferred_node: Option<usize>,
}

impl Application {
    /// Stores `/data` in the claim `data`.
    pub fn with_volume(self) -> Self {
        Self { has_volume: true, ..self }
    }

    pub fn with_copy(self) -> Self {
        Self { has_copy: true, ..self.with_volume() }
    }

    /// Adds the Ingress `app` for the host `NAMESPACE.test`, through which the probe then goes.
    pub fn with_site(self) -> Self {
        Self { has_site: true, ..self }
    }

    /// Starts the pod on this node. It can move to other nodes.
    pub fn on_node(self, node: usize) -> Self {
        Self { preferred_node: Some(node), ..self }
    }

    pub(super) fn manifest(self, namespace: &str) -> Value {
        let mut objects = vec![json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "app"},
            "spec": {"selector": {"app": "app"}, "ports": [{"port": 80}]}})];
        if self.has_volume {
            let annotations = self.has_copy.then(|| json!({"bramble.io/copy-interval": "10s"}));
            objects.push(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": "data", "annotations": annotations.unwrap_or(json!({}))},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}}));
        }
        if self.has_site {
            let backend = json!({"service": {"name": "app", "port": {"number": 80}}});
            objects.push(
                json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "app"},
                "spec": {"ingressClassName": "bramble", "rules": [{"host": format!("{namespace}.test"),
                    "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}]}}),
            );
        }
        // With a rolling update, the old pod would keep serving after a mistake in the template.
        objects.push(
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"}, "spec": {
            "strategy": {"type": "Recreate"}, "selector": {"matchLabels": {"app": "app"}},
            "template": {"metadata": {"labels": {"app": "app"}}, "spec": self.pod_spec(namespace)}}}),
        );
        json!({"apiVersion": "v1", "kind": "List", "items": objects})
    }

    fn pod_spec(self, namespace: &str) -> Value {
        let serve = "exec httpd -f -p 80 -h /data";
        let (script, volume) = if self.has_volume {
            (serve.to_owned(), json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}}))
        } else {
            (format!("echo {namespace} > /data/index.html; {serve}"), json!({"name": "data", "emptyDir": {}}))
        };
        let mut spec = json!({"terminationGracePeriodSeconds": 1, "volumes": [volume], "containers": [{
            "name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]});
        if let Some(node) = self.preferred_node {
            let term =
                json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [format!("node{node}")]});
            spec["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "preference": {"matchExpressions": [term]}}]}});
        }
        spec
    }

    /// Writes the page once, so that the probe fails if a remedy starts the application with an empty volume.
    pub(super) fn write_data(self, cluster: &DrillCluster, namespace: &str) {
        if self.has_volume {
            let script = format!(
                "kubectl -n {namespace} exec deployment/app -- sh -c 'echo {namespace} > /data/index.html'"
            );
            cluster.wait_until_ok("the application has its data", |_| {
                let output = cluster.run_as_owner(cluster.owner_node(), &script);
                (output.code == 0).then_some(()).ok_or(output.stderr)
            });
        }
        if self.has_copy {
            // The first copy may have begun before the write.
            wait_for_next_copy(cluster, namespace);
            wait_for_next_copy(cluster, namespace);
        }
    }

    /// Whether a client on the owner's node gets the application's data.
    pub(super) fn is_serving(self, cluster: &DrillCluster, namespace: &str) -> bool {
        let url = match self.has_site {
            true => "$(ip -4 -o address show eth0 | awk -F '[ /]+' '{print $4; exit}')".to_owned(),
            false => format!("app.{namespace}.svc.cluster.local."),
        };
        let script =
            format!("exec curl -fs --noproxy '*' --max-time 4 -H 'Host: {namespace}.test' http://{url}/");
        // `hack/node` would need more processor time than the request.
        cluster.node_pid(cluster.owner_node()).is_some_and(|pid| {
            let output = Command::new("nsenter")
                .args(["--mount", "--net", "--target", &pid.to_string(), "sh", "-c", &script])
                .output();
            output.expect("nsenter starts").stdout.trim_ascii() == namespace.as_bytes()
        })
    }
}

fn wait_for_next_copy(cluster: &DrillCluster, namespace: &str) {
    let (started_at, node) = (Instant::now(), cluster.owner_node());
    cluster.wait_until("the volume has a new copy", |cluster| {
        let waited_seconds = started_at.elapsed().as_secs();
        let volumes = cluster.list_volumes(node).ok()?.volumes;
        let volume = volumes.into_iter().find(|volume| volume.claim.namespace == namespace)?;
        volume.copy?.age_seconds.filter(|age| *age < waited_seconds)
    });
}
