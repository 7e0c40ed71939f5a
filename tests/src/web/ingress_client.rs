//! Creates Ingresses for the Service `backend`, and sends requests to them with curl.

use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::{Map, Value, json};

use super::CURL;
use crate::TestCluster;
use crate::pods::apply_manifest;

/// The leader of a new cluster creates the default class in the background.
pub fn wait_for_ingress_class(cluster: &TestCluster) {
    cluster.api::<IngressClass>().wait_for_any("one belongs to Bramble", |class| {
        class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some("bramble.io/ingress")
    });
}

/// Sends requests for all hosts to node 1, from a machine that is not a node.
#[derive(Debug)]
pub struct IngressClient<'a> {
    pub cluster: &'a TestCluster,
    pub node_address: String,
    /// The working directory of node 1, as a path on the host.
    pub directory: String,
}

impl<'a> IngressClient<'a> {
    pub fn new(cluster: &'a TestCluster) -> Self {
        wait_for_ingress_class(cluster);
        let directory = cluster.working_dir_on_host(1).display().to_string();
        Self { cluster, node_address: cluster.node_address(1), directory }
    }

    /// Applies a manifest, and waits until the nodes serve it.
    #[track_caller]
    pub fn apply(&self, manifest: &str) {
        apply_manifest(self.cluster, manifest);
        self.cluster.wait_until_caught_up();
    }

    /// Runs a shell script on the host, in the working directory.
    #[track_caller]
    pub fn create_files(&self, script: &str) {
        let output = self.cluster.run_on_host(&format!("set -e; cd {}\n{script}", self.directory));
        assert_eq!(output.code, 0, "{output:?}");
    }

    pub fn curl_command(&self, arguments: &str) -> String {
        format!("{CURL} --noproxy '*' --connect-to ::{}: {arguments}", self.node_address)
    }

    /// Returns curl's arguments for a request that trusts only the certificate in the file `HOST.crt`.
    pub fn https_arguments(&self, host: &str, path: &str) -> String {
        format!("--cacert {}/{host}.crt https://{host}{path}", self.directory)
    }

    #[track_caller]
    pub fn fetch(&self, arguments: &str) -> String {
        self.cluster.run("lan", &self.curl_command(arguments))
    }

    #[track_caller]
    pub fn fetch_status(&self, arguments: &str) -> String {
        self.fetch(&format!("-o /dev/null -w '%{{http_code}}' {arguments}"))
    }

    /// Asserts the status 200 and a page of the backend.
    #[track_caller]
    pub fn assert_page(&self, arguments: &str, page: &str) {
        let response = self.fetch(&format!("-w ' status=%{{http_code}}' {arguments}"));
        assert_eq!(response, format!("{page} status=200"), "{arguments}");
    }
}

/// The manifest of an Ingress for all paths of the host `NAME.test`.
pub fn host_ingress_manifest(name: &str, annotations: &[(&str, &str)]) -> String {
    ingress_manifest(name, &format!("{name}.test"), ("Prefix", "/"), annotations)
}

/// The manifest of an Ingress with one rule. Annotations without a prefix are those of ingress-nginx.
pub fn ingress_manifest(
    name: &str,
    host: &str,
    (path_type, path): (&str, &str),
    annotations: &[(&str, &str)],
) -> String {
    let prefix = |key: &str| if key.contains('/') { "" } else { "nginx.ingress.kubernetes.io/" };
    let annotations: Map<String, Value> = annotations
        .iter()
        .map(|(key, value)| (format!("{}{key}", prefix(key)), Value::from(*value)))
        .collect();
    let backend = json!({"service": {"name": "backend", "port": {"name": "application"}}});
    let paths = json!([{"path": path, "pathType": path_type, "backend": backend}]);
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"rules": [{"host": host, "http": {"paths": paths}}]},
    });
    format!("---\n{ingress}\n---\n")
}
