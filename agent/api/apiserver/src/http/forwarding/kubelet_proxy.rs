//! Forwards requests for logs, exec, attach and port-forward to the kubelet of the pod's node.

use std::sync::Arc;

use axum::body::Body;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use resources::Subresource;
use resources::validation::names::validate_dns_subdomain;
use serde_json::{Value, json};

use crate::admission::AdmissionOperation;
use crate::http::forwarding::connection::forward_request;
use crate::object::{array_at, object_name, str_at};
use crate::request::{QueryParams, RequestContext, ResourceTarget};
use crate::status::{Result, Status};
use crate::verbs::ResourceVerbs;
use crate::webhook_client::BidirectionalStream;

#[async_trait::async_trait]
pub trait KubeletConnector: Send + Sync + 'static {
    /// Opens an authenticated connection to the kubelet of a Node object.
    async fn connect(&self, node: &Value) -> std::io::Result<Box<dyn BidirectionalStream>>;
}

/// Maximum size of a kubelet's response to a request that the API server itself sends.
const MAX_KUBELET_RESPONSE_BYTES: usize = 8 << 20;
/// Maximum size of a kubelet's error message.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// Sends requests to kubelets.
pub(in crate::http) struct KubeletProxy {
    verbs: Arc<ResourceVerbs>,
    kubelets: Arc<dyn KubeletConnector>,
}

impl KubeletProxy {
    pub fn new(verbs: Arc<ResourceVerbs>, kubelets: Arc<dyn KubeletConnector>) -> Self {
        Self { verbs, kubelets }
    }

    /// Forwards a request for a pod's subresource to the kubelet of its node.
    pub async fn forward_pod_request(
        &self,
        context: &RequestContext,
        subresource: Subresource,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let (pod_name, query) = (context.target.name(), &context.query);
        if let Some(host) = query.get("endedOn").filter(|_| subresource == Subresource::Log) {
            let path = self.ended_log_path(&context.target, request.uri())?;
            return convert_kubelet_error(self.forward_to_node(host, path, request).await?).await;
        }
        let pod = self.verbs.get(&context.target)?;
        let path = kubelet_path(&pod, subresource, query, request.uri())?;
        if let Some((kind, options)) = connect_options(subresource, query) {
            let operation = AdmissionOperation::Connect;
            self.verbs.admit_subresource_object(context, operation, ["", "v1", kind], options).await?;
        }
        let host = str_at(&pod, "/spec/nodeName");
        if host.is_empty() && subresource == Subresource::Log {
            // A pod without a node has no logs yet.
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
            return Ok(response);
        }
        if host.is_empty() {
            return Err(Status::bad_request(format!("pod {pod_name} does not have a host assigned")));
        }
        let response = self.forward_to_node(host, path, request).await?;
        if subresource == Subresource::Log { convert_kubelet_error(response).await } else { Ok(response) }
    }

    /// The kubelet's path for the last lines of a container whose pod may no longer exist.
    fn ended_log_path(&self, pod: &ResourceTarget, uri: &Uri) -> Result<Uri> {
        let name = pod.name();
        // The name becomes a part of the path, and no stored object has confirmed it.
        if !validate_dns_subdomain(name).is_empty() {
            return Err(Status::bad_request(format!("{name:?} is not the name of a pod")));
        }
        let namespaces = ResourceTarget::builtin_collection("", "namespaces", None)?;
        let namespace =
            self.verbs.get(&namespaces.with_name(pod.namespace.as_deref().unwrap_or_default()))?;
        let created_at: jiff::Timestamp =
            str_at(&namespace, "/metadata/creationTimestamp").parse().map_err(Status::internal_error)?;
        let (namespace, since, query) =
            (object_name(&namespace), created_at.as_second(), uri.query().unwrap_or_default());
        format!("/endedLogs/{namespace}/{name}/{since}?{query}").parse().map_err(Status::internal_error)
    }

    async fn forward_to_node(&self, host: &str, path: Uri, request: Request<Body>) -> Result<Response<Body>> {
        let node = ResourceTarget::builtin_collection("", "nodes", None)?.with_name(host);
        let node = self.verbs.get(&node)?;
        let dial_error = |e: &dyn std::fmt::Display| {
            Status::internal_error(format!("error dialing backend: node {host}: {e}"))
        };
        crate::request::RequestAccount::current().begin_external_call()?;
        let stream = self.kubelets.connect(&node).await.map_err(|e| dial_error(&e))?;
        forward_request(stream, request, path, host, &dial_error).await
    }

    /// Fetches JSON from a node's kubelet for the API server itself.
    pub async fn fetch(&self, node: &Value, path: &'static str) -> Result<Value> {
        let to_status = |e: &dyn std::fmt::Display| Status::internal_error(e);
        let stream = self.kubelets.connect(node).await.map_err(|e| to_status(&e))?;
        let request = Request::new(Body::empty());
        let response =
            forward_request(stream, request, Uri::from_static(path), object_name(node), &to_status).await?;
        if response.status() != StatusCode::OK {
            return Err(to_status(&response.status()));
        }
        let body = Limited::new(response.into_body(), MAX_KUBELET_RESPONSE_BYTES).collect().await;
        serde_json::from_slice(&body.map_err(|e| to_status(&e))?.to_bytes()).map_err(|e| to_status(&e))
    }
}

/// Converts a kubelet's plain-text error to the Status that API clients expect.
async fn convert_kubelet_error(response: Response<Body>) -> Result<Response<Body>> {
    let code = response.status();
    if !code.is_client_error() && !code.is_server_error() {
        return Ok(response);
    }
    let message = Limited::new(response.into_body(), MAX_ERROR_BYTES).collect().await;
    let message = message.map_err(Status::internal_error)?.to_bytes();
    let message = String::from_utf8_lossy(&message).into_owned();
    Err(match code {
        StatusCode::BAD_REQUEST => Status::bad_request(message),
        StatusCode::NOT_FOUND => Status::from_parts(code, "NotFound", message, None),
        _ => Status::internal_error(message),
    })
}

fn kubelet_path(pod: &Value, subresource: Subresource, query: &QueryParams, uri: &Uri) -> Result<Uri> {
    let (namespace, pod_name) = (str_at(pod, "/metadata/namespace"), object_name(pod));
    let verb = match subresource {
        Subresource::Log => "containerLogs",
        Subresource::Exec => "exec",
        Subresource::Attach => "attach",
        _ => "portForward",
    };
    let container = match subresource {
        Subresource::PortForward => String::new(),
        _ => format!("/{}", select_container(pod, query.get("container"))?),
    };
    let query = uri.query().map(|q| format!("?{q}")).unwrap_or_default();
    format!("/{verb}/{namespace}/{pod_name}{container}{query}").parse().map_err(Status::internal_error)
}

/// Returns the options of a connection (`PodExecOptions` and so on), for admission policies and webhooks.
fn connect_options(subresource: Subresource, query: &QueryParams) -> Option<(&'static str, Value)> {
    let kind = match subresource {
        Subresource::Exec => "PodExecOptions",
        Subresource::Attach => "PodAttachOptions",
        Subresource::PortForward => "PodPortForwardOptions",
        _ => return None,
    };
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    if subresource == Subresource::PortForward {
        let ports: Vec<u16> = query.get_all("ports").filter_map(|port| port.parse().ok()).collect();
        options["ports"] = json!(ports);
        return Some((kind, options));
    }
    for stream in ["stdin", "stdout", "stderr", "tty"] {
        if query.get_bool(stream) {
            options[stream] = true.into();
        }
    }
    if let Some(container) = query.get("container") {
        options["container"] = container.into();
    }
    if subresource == Subresource::Exec {
        options["command"] = query.get_all("command").collect();
    }
    Some((kind, options))
}

/// Returns the requested container. The default is the pod's only container, or the one that its annotation
/// names.
fn select_container(pod: &Value, requested_name: Option<&str>) -> Result<String> {
    let container_names = |pointer: &str| {
        array_at(pod, pointer).iter().map(container_name).map(str::to_owned).collect::<Vec<_>>()
    };
    let main_containers = container_names("/spec/containers");
    let pod_name = object_name(pod);
    if let Some(name) = requested_name {
        let other_containers =
            [container_names("/spec/initContainers"), container_names("/spec/ephemeralContainers")].concat();
        let exists = main_containers.iter().chain(&other_containers).any(|c| c == name);
        return if exists {
            Ok(name.to_owned())
        } else {
            Err(Status::bad_request(format!("container {name} is not valid for pod {pod_name}")))
        };
    }
    let default_container = str_at(pod, "/metadata/annotations/kubectl.kubernetes.io~1default-container");
    match main_containers.as_slice() {
        [name] => Ok(name.clone()),
        names if names.iter().any(|c| c == default_container) => Ok(default_container.to_owned()),
        names => {
            let choice = names.join(" ");
            let message =
                format!("a container name must be specified for pod {pod_name}, choose one of: [{choice}]");
            Err(Status::bad_request(message))
        }
    }
}

fn container_name(container: &Value) -> &str {
    container["name"].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_or_default_container_is_selected() {
        let single_container_pod =
            json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
        let two_container_pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(select_container(&single_container_pod, None).unwrap(), "a");
        assert_eq!(select_container(&two_container_pod, Some("i")).unwrap(), "i");
        let message = select_container(&two_container_pod, None).unwrap_err().message;
        assert_eq!(message, "a container name must be specified for pod p, choose one of: [a b]");
        assert_eq!(
            select_container(&single_container_pod, Some("z")).unwrap_err().message,
            "container z is not valid for pod p"
        );
    }
}
