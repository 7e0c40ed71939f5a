//! Finds the pods that use the images of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::pod::is_pod_finished;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use runtime::{ContainerRuntime, RuntimeContainer};

use crate::container::spec::label::{POD_NAME_LABEL, POD_NAMESPACE_LABEL};
use crate::pod::containers::all_containers;
use crate::state_machine::pod_settings::namespaced_name;

/// Returns the pods that use each image, as `NAMESPACE/NAME` by image ID. These are the pods whose containers exist,
/// and those in `pods` that need the image for containers which have not started yet.
pub(crate) async fn find_pods_by_image(
    runtime: &dyn ContainerRuntime,
    pods: &[Arc<Pod>],
) -> BTreeMap<String, BTreeSet<String>> {
    let mut pods_by_image: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for container in runtime.list_containers().await {
        let pod_name = pod_name_of(&container);
        for image in container.mounted_image_ids.into_iter().chain([container.image_id]) {
            pods_by_image.entry(image).or_default().insert(pod_name.clone());
        }
    }
    for pod in pods.iter().filter(|pod| !is_pod_finished(pod)) {
        for reference in pod.spec.iter().flat_map(image_references) {
            if let Some(image) = runtime.get_image(&reference).await {
                pods_by_image.entry(image.id).or_default().insert(namespaced_name(pod));
            }
        }
    }
    pods_by_image
}

fn pod_name_of(container: &RuntimeContainer) -> String {
    let label = |name: &str| container.labels.get(name).map_or("", String::as_str);
    format!("{}/{}", label(POD_NAMESPACE_LABEL), label(POD_NAME_LABEL))
}

pub(crate) fn image_references(spec: &PodSpec) -> Vec<String> {
    let container_images = all_containers(spec).into_iter().filter_map(|(_, container)| container.image);
    let volume_images =
        spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.clone());
    container_images.chain(volume_images).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{FakeRuntime, fake_image};

    #[tokio::test]
    async fn running_and_waiting_pods_use_images() {
        let runtime = FakeRuntime::new();
        let images = ["web", "data", "unused"].map(fake_image);
        let ids = images.each_ref().map(|image| image.id.clone());
        runtime.lock_state().images.extend(images);
        let labels = [(POD_NAMESPACE_LABEL, "shop"), (POD_NAME_LABEL, "running")];
        let container = RuntimeContainer {
            id: "c".to_owned(),
            image_id: ids[0].clone(),
            mounted_image_ids: vec![ids[1].clone()],
            labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            pid: None,
            started_at: None,
            user: None,
            exit: None,
            log_path: std::path::PathBuf::new(),
        };
        runtime.lock_state().containers.insert("c".to_owned(), container);
        let new_pod = |name: &str, phase: &str| {
            let spec =
                json!({"containers": [{"name": "a", "image": "web"}, {"name": "b", "image": "missing"}]});
            let metadata = json!({"name": name, "namespace": "shop"});
            let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let pods = [new_pod("waiting", "Pending"), new_pod("finished", "Succeeded")];
        let pods_by_image = find_pods_by_image(&runtime, &pods).await;
        assert_eq!(Vec::from_iter(&pods_by_image[&ids[0]]), ["shop/running", "shop/waiting"]);
        assert_eq!(Vec::from_iter(&pods_by_image[&ids[1]]), ["shop/running"]);
        assert_eq!(pods_by_image.get(&ids[2]), None);
    }
}
