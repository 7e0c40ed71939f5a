//! A web server for tests of the network. Its pods are ready when they listen, and also contain curl and busybox.
//!
//! | port | path | response |
//! |---|---|---|
//! | 80, 8080 | `/` | the name of the pod |
//! | 80, 8080 | `/client` | the address of the client |
//! | 80, 8080 | `/forwarded-for` | the header `X-Forwarded-For` |
//! | 80, 8080 | `/files/NAME` | the file `/tmp/NAME` |
//! | 81 | any | the source and the destination in the header of the PROXY protocol |
//!
//! Port 80 has the name `http`, and keeps connections open. Port 8080 closes a connection after one response.

pub mod ingress_backend;
pub mod ingress_client;

use serde_json::{Value, json};

/// curl for a request that is sent once. The time limit only ends a test that hangs.
pub const CURL: &str = "curl -gsS --max-time 150";

const NGINX_CONFIG: &str = r#"
daemon off;
pid /run/nginx.pid;
error_log /dev/stderr;
events {}
http {
    access_log off;
    keepalive_timeout 1h;
    client_header_timeout 1h;
    server { listen 80; listen [::]:80; PAGES }
    server { listen 8080; listen [::]:8080; keepalive_timeout 0; PAGES }
    server {
        listen 81 proxy_protocol;
        return 200 "$proxy_protocol_addr:$proxy_protocol_port $proxy_protocol_server_addr:$proxy_protocol_server_port\n";
    }
}
"#;

const PAGES: &str = r#"
location = / { return 200 "$hostname\n"; }
location = /client { return 200 "$remote_addr\n"; }
location = /forwarded-for { return 200 "$http_x_forwarded_for\n"; }
location /files/ { alias /tmp/; }
"#;

/// Builds the manifest of the web server. Its pods have the label `app` with the name of the workload.
#[derive(Clone, Debug)]
pub struct WebWorkload {
    kind: WorkloadKind,
    name: String,
    labels: Value,
    host_port: Option<u16>,
}

#[derive(Clone, Copy, Debug)]
enum WorkloadKind {
    Pod { node: usize },
    DaemonSet,
    Deployment { replicas: u32 },
}

impl WebWorkload {
    pub fn pod(name: &str, node: usize) -> Self {
        Self::new(WorkloadKind::Pod { node }, name)
    }

    pub fn daemon_set(name: &str) -> Self {
        Self::new(WorkloadKind::DaemonSet, name)
    }

    pub fn deployment(name: &str, replicas: u32) -> Self {
        Self::new(WorkloadKind::Deployment { replicas }, name)
    }

    fn new(kind: WorkloadKind, name: &str) -> Self {
        Self { kind, name: name.to_owned(), labels: json!({"app": name}), host_port: None }
    }

    /// Adds a label to the pods, or replaces its value.
    #[must_use]
    pub fn with_label(mut self, key: &str, value: &str) -> Self {
        self.labels[key] = value.into();
        self
    }

    /// Publishes port 80 at a port of the pod's node.
    #[must_use]
    pub fn with_host_port(mut self, port: u16) -> Self {
        self.host_port = Some(port);
        self
    }

    /// A YAML document with separators at both ends, so that it can be concatenated with other manifests.
    pub fn manifest(&self) -> String {
        let Self { name, labels, .. } = self;
        let mut pod_spec = json!({"terminationGracePeriodSeconds": 1, "containers": [self.container()]});
        let controller = |kind: &str| {
            let template = json!({"metadata": {"labels": labels}, "spec": pod_spec});
            let spec = json!({"selector": {"matchLabels": labels}, "template": template});
            json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        };
        let object = match self.kind {
            WorkloadKind::Pod { node } => {
                pod_spec["nodeName"] = format!("node{node}").into();
                let metadata = json!({"name": name, "labels": labels});
                json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec})
            }
            WorkloadKind::DaemonSet => controller("DaemonSet"),
            WorkloadKind::Deployment { replicas } => {
                let mut deployment = controller("Deployment");
                deployment["spec"]["replicas"] = replicas.into();
                deployment
            }
        };
        format!("---\n{object}\n---\n")
    }

    fn container(&self) -> Value {
        let mut port = json!({"name": "http", "containerPort": 80});
        if let Some(host_port) = self.host_port {
            port["hostPort"] = host_port.into();
        }
        json!({
            "name": "main",
            "image": "bramble/web",
            "command": ["sh", "-c", r#"echo "$CONFIG" >/run/nginx.conf && exec nginx -c /run/nginx.conf"#],
            "env": [{"name": "CONFIG", "value": NGINX_CONFIG.replace("PAGES", PAGES)}],
            "ports": [port],
            // With the default timeout of one second, a busy machine would remove the pod from its Services.
            "readinessProbe": {"httpGet": {"port": "http"}, "periodSeconds": 1, "timeoutSeconds": 60},
        })
    }
}
