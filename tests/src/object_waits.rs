//! The waits for objects of the API that many tests need.

use api_client::endpoint_slice::SERVICE_NAME_LABEL;
use api_client::node::is_node_ready;
use api_client::pod::{is_pod_ready, pod_phase};
use hyper::Request;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_core::ResourceExt;

use crate::cluster::TestCluster;
use crate::pods::first_container_status;

impl TestCluster {
    #[track_caller]
    pub fn wait_for_ready_node(&self, node: usize) -> Node {
        self.api().wait_for(&format!("node{node}"), "is ready", is_node_ready)
    }

    /// Waits until the cluster has exactly this many nodes, and all are ready. The API is asked through `api_node`.
    #[track_caller]
    pub fn wait_for_ready_nodes(&self, api_node: usize, count: usize) {
        self.api::<Node>().through_node(api_node).wait_for_list(&format!("{count} are ready"), |nodes| {
            nodes.len() == count && nodes.iter().all(is_node_ready)
        });
    }

    #[track_caller]
    pub fn wait_for_not_ready_node(&self, api_node: usize, node: usize) {
        let nodes = self.api::<Node>().through_node(api_node);
        nodes.wait_for(&format!("node{node}"), "is NotReady", |node| !is_node_ready(node));
    }

    /// Waits until all containers of a pod run and have passed their readiness probes.
    #[track_caller]
    pub fn wait_for_ready_pod(&self, name: &str) -> Pod {
        self.api().wait_for(name, "is ready", is_ready_and_not_deleted)
    }

    /// Waits until exactly this many pods have the labels, all are ready, and none is being deleted.
    #[track_caller]
    pub fn wait_for_ready_pods(&self, label_selector: &str, count: usize) -> Vec<Pod> {
        let condition = format!("{count} with {label_selector} are ready");
        let pods = self.api::<Pod>().with_labels(label_selector);
        pods.wait_for_list(&condition, |pods| {
            pods.len() == count && pods.iter().all(is_ready_and_not_deleted)
        })
    }

    /// Waits until exactly this many pods have the labels, and each answers at port 80. A pod without a probe is ready before
    /// its server listens.
    #[track_caller]
    pub fn wait_for_web_servers(&self, label_selector: &str, count: usize) -> Vec<Pod> {
        let pods = self.wait_for_ready_pods(label_selector, count);
        for pod in &pods {
            let condition = format!("{} answers at port 80", pod.name_any());
            self.wait_until_ok(&condition, |cluster| cluster.read_page_of_pod(pod));
        }
        pods
    }

    #[track_caller]
    pub fn wait_for_pod_phase(&self, name: &str, phase: &str) -> Pod {
        self.api().wait_for(name, &format!("has the phase {phase}"), |pod| pod_phase(pod) == phase)
    }

    /// Waits until the status of a pod's first container meets a condition.
    #[track_caller]
    pub fn wait_for_container(
        &self,
        pod: &str,
        condition: &str,
        mut is_met: impl FnMut(&ContainerStatus) -> bool,
    ) -> ContainerStatus {
        let pod = self
            .api::<Pod>()
            .wait_for(pod, condition, |pod| first_container_status(pod).is_some_and(&mut is_met));
        first_container_status(&pod).expect("the wait ended with a container's status").clone()
    }

    /// Waits until a pod's first container waits for this reason, and returns the message.
    #[track_caller]
    pub fn wait_for_waiting_reason(&self, pod: &str, reason: &str) -> String {
        let message = |status: &ContainerStatus| {
            let waiting = status.state.as_ref()?.waiting.clone()?;
            (waiting.reason? == reason).then(|| waiting.message.unwrap_or_default())
        };
        let status =
            self.wait_for_container(pod, &format!("is in {reason}"), |status| message(status).is_some());
        message(&status).expect("the wait ended with this reason")
    }

    /// Waits until a Job has a condition such as `Complete` or `Failed`.
    #[track_caller]
    pub fn wait_for_job(&self, name: &str, condition: &str) -> JobStatus {
        let job = self.api::<Job>().wait_for(name, &format!("is {condition}"), |job| {
            let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
            conditions.any(|candidate| candidate.type_ == condition && candidate.status == "True")
        });
        job.status.expect("the wait ended with a status")
    }

    /// Waits until a Deployment has exactly this many available replicas of its current generation.
    #[track_caller]
    pub fn wait_for_deployment(&self, name: &str, replicas: i32) {
        self.api::<Deployment>().wait_for(name, &format!("has {replicas} available pods"), |deployment| {
            deployment.status.as_ref().is_some_and(|status| {
                status.observed_generation == deployment.metadata.generation
                    && status.available_replicas.unwrap_or(0) == replicas
            })
        });
    }

    /// Waits until the EndpointSlices of a Service have exactly this many ready endpoints in each of the Service's
    /// `ipFamilies`. The nodes use these endpoints after [`TestCluster::wait_until_caught_up`].
    #[track_caller]
    pub fn wait_for_endpoint_slices(&self, service: &str, count: usize) {
        let spec = self.api::<Service>().wait_for(service, "exists", |_| true).spec;
        let families = spec.and_then(|spec| spec.ip_families).expect("the service has IP families");
        let slices = self.api::<EndpointSlice>().with_labels(&format!("{SERVICE_NAME_LABEL}={service}"));
        slices.wait_for_list(&format!("{service} has {count} ready endpoints for {families:?}"), |slices| {
            families.iter().all(|family| {
                let slices = slices.iter().filter(|slice| slice.address_type == *family);
                let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
                let ready = endpoints.filter(|e| e.conditions.as_ref().and_then(|c| c.ready) != Some(false));
                ready.count() == count
            })
        });
    }

    /// Waits for an event with this reason about an object of the test's namespace, and returns its message.
    #[track_caller]
    pub fn wait_for_event(&self, object: &str, reason: &str) -> String {
        self.wait_for_event_message(object, reason, |_| true)
    }

    /// Like `wait_for_event`, but waits for an event whose message `is_expected` accepts.
    #[track_caller]
    pub fn wait_for_event_message(
        &self,
        object: &str,
        reason: &str,
        mut is_expected: impl FnMut(&str) -> bool,
    ) -> String {
        let events = self.api::<Event>().with_fields(&format!("involvedObject.name={object}"));
        let event = events.wait_for_any(&format!("{object} has the expected event {reason}"), |event| {
            event.reason.as_deref() == Some(reason)
                && is_expected(event.message.as_deref().unwrap_or_default())
        });
        event.message.unwrap_or_default()
    }

    /// Waits until a pod's log has this whole line, and returns the log. `pod` is `NAME` or `NAME/CONTAINER`.
    #[track_caller]
    pub fn wait_for_log_line(&self, pod: &str, line: &str) -> String {
        self.wait_for_log(pod, &format!("has the line {line:?}"), |log| log.lines().any(|l| l == line))
    }

    /// Waits until a pod's log meets a condition, and returns the log. `pod` is `NAME` or `NAME/CONTAINER`.
    #[track_caller]
    pub fn wait_for_log(&self, pod: &str, condition: &str, mut is_met: impl FnMut(&str) -> bool) -> String {
        let (name, container) = pod.split_once('/').unwrap_or((pod, ""));
        let query = if container.is_empty() { String::new() } else { format!("?container={container}") };
        let path = format!("/api/v1/namespaces/{}/pods/{name}/log{query}", self.namespace());
        self.wait_until_ok(&format!("the log of {pod} {condition}"), |cluster| {
            let log = cluster.get_from_api(1, &path)?;
            if is_met(&log) { Ok(log) } else { Err(format!("its last log:\n{log}")) }
        })
    }

    /// Sends one GET request through a node, and returns the body of a successful response.
    pub fn get_from_api(&self, node: usize, path: &str) -> Result<String, String> {
        let request = Request::get(path).body(Vec::new()).expect("a valid path");
        let body =
            self.connections.request(node, |client| async move { client.request_bytes(request).await })?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    pub fn post_to_api(&self, node: usize, path: &str, json: &str) -> Result<(), String> {
        let request = Request::post(path).header("content-type", "application/json");
        let request = request.body(json.as_bytes().to_vec()).expect("a valid path");
        self.connections.request(node, |client| async move { client.request_bytes(request).await }).map(drop)
    }

    /// Requests `/` from port 80 of a pod through the API server, without a Service.
    pub fn read_page_of_pod(&self, pod: &Pod) -> Result<String, String> {
        let path = format!("/api/v1/namespaces/{}/pods/{}:80/proxy/", self.namespace(), pod.name_any());
        self.get_from_api(1, &path)
    }

    #[track_caller]
    pub fn cluster_ip(&self, service: &str) -> String {
        let spec = self.api::<Service>().get(service).spec;
        spec.and_then(|spec| spec.cluster_ip).expect("the service has a cluster IP")
    }

    /// Pods that are being deleted are left out.
    pub fn running_pod_names(&self, label_selector: &str) -> Vec<String> {
        let pods = self.api::<Pod>().with_labels(label_selector).list().into_iter();
        let pods =
            pods.filter(|pod| pod_phase(pod) == "Running" && pod.metadata.deletion_timestamp.is_none());
        pods.filter_map(|pod| pod.metadata.name).collect()
    }
}

fn is_ready_and_not_deleted(pod: &Pod) -> bool {
    is_pod_ready(pod) && pod.metadata.deletion_timestamp.is_none()
}
