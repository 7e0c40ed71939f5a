//! Waits for the states of pods and Jobs that several tests need.

use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kube_core::ResourceExt;
use tests::TestCluster;

/// For a request that has to succeed. The time limit only ends a request that hangs.
pub const CURL: &str = "curl -fsS --max-time 180";
/// The page of the image `luxas/nginx-test`.
pub const NGINX_PAGE: &str = "<p>WELCOME TO NGINX</p>";

/// Requests a page once, from a node or from `lan`.
#[track_caller]
pub fn assert_nginx_answers(cluster: &TestCluster, client: impl std::fmt::Display, url: &str) {
    assert_eq!(cluster.run(&client, &format!("{CURL} {url}")).trim(), NGINX_PAGE, "{client} -> {url}");
}

/// Requests a page once, from a pod that has curl.
#[track_caller]
pub fn assert_nginx_answers_pod(cluster: &TestCluster, pod: &str, url: &str) {
    let page = cluster.run(1, &format!("kubectl exec {pod} -- {CURL} {url}"));
    assert_eq!(page.trim(), NGINX_PAGE, "{pod} -> {url}");
}

/// Waits until exactly this many pods have the labels, and each answers at port 80. A pod without a probe is ready before
/// its server listens.
#[track_caller]
pub fn wait_for_web_servers(cluster: &TestCluster, label_selector: &str, count: usize) -> Vec<Pod> {
    let pods = cluster.wait_for_ready_pods(label_selector, count);
    for pod in &pods {
        let condition = format!("{} answers at port 80", pod.name_any());
        cluster.wait_until_ok(&condition, |cluster| read_page_of_pod(cluster, pod));
    }
    pods
}

/// Requests `/` from port 80 of a pod through the API server, without a Service.
pub fn read_page_of_pod(cluster: &TestCluster, pod: &Pod) -> Result<String, String> {
    let path = format!("/api/v1/namespaces/{}/pods/{}:80/proxy/", cluster.namespace(), pod.name_any());
    cluster.get_from_api(1, &path)
}

/// Waits until a pod's first container waits for this reason, and returns the message.
#[track_caller]
pub fn wait_for_waiting_reason(cluster: &TestCluster, pod: &str, reason: &str) -> String {
    let message = |status: &ContainerStatus| {
        let waiting = status.state.as_ref()?.waiting.clone()?;
        (waiting.reason? == reason).then(|| waiting.message.unwrap_or_default())
    };
    let status =
        cluster.wait_for_container(pod, &format!("is in {reason}"), |status| message(status).is_some());
    message(&status).expect("the wait ended with this reason")
}

/// Waits until a Job has a condition such as `Complete` or `Failed`.
#[track_caller]
pub fn wait_for_job(cluster: &TestCluster, name: &str, condition: &str) -> JobStatus {
    let job = cluster.api::<Job>().wait_for(name, &format!("is {condition}"), |job| {
        let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|candidate| candidate.type_ == condition && candidate.status == "True")
    });
    job.status.expect("the wait ended with a status")
}
