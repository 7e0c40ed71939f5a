use api_client::testing::FakeApiServer;
use k8s_openapi::api::core::v1::PersistentVolume;

use std::sync::Arc;

use super::*;
use crate::volumes::object_sources::ApiObjectSources;

fn csi_without_drivers() -> CsiManager {
    let client = FakeApiServer::new().client();
    CsiManager::new(Path::new("/kubelet"), "n1", client.clone(), Arc::new(ApiObjectSources::new(client)))
}

struct FakeObjectSources(ObjectData);

fn unavailable() -> ObjectReadError {
    let source = api_client::ApiError::Service("no answer".into());
    ObjectReadError::Unavailable { object: "object".into(), source }
}

/// Returns the text of an error as users see it.
fn format_error<E: std::error::Error + 'static>(error: E) -> String {
    crate::error_message::ErrorMessage::new(&error).to_string()
}

#[async_trait::async_trait]
impl ObjectSources for FakeObjectSources {
    async fn has_cluster_annotation(&self, _: &str) -> Result<bool, api_client::ApiError> {
        Ok(false)
    }
    async fn get_config_map(&self, _: &str, name: &str) -> Result<ObjectData, ObjectReadError> {
        match name {
            "there" => Ok(self.0.clone()),
            "away" => Err(unavailable()),
            _ => Err(ObjectReadError::NotFound(format!("configmap \"{name}\""))),
        }
    }
    async fn get_secret(&self, namespace: &str, name: &str) -> Result<ObjectData, ObjectReadError> {
        self.get_config_map(namespace, name).await
    }
    async fn list_undeleted_pod_uids(&self, _: &str, _: &str) -> Result<Vec<String>, ObjectReadError> {
        Ok(Vec::new())
    }
    async fn get_claimed_volume(
        &self,
        _: &str,
        claim: &str,
        _: Option<&Pod>,
    ) -> Result<PersistentVolume, ObjectReadError> {
        match claim {
            "away" => Err(unavailable()),
            path => {
                let (node, path) = path.split_once(':').unwrap_or(("n1", path));
                let node_requirement =
                    serde_json::json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
                let terms = serde_json::json!([{"matchExpressions": [node_requirement]}]);
                let spec = serde_json::json!({"local": {"path": path}, "mountOptions": ["noexec", "discard"],
                    "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
                Ok(serde_json::from_value(serde_json::json!({"spec": spec})).unwrap())
            }
        }
    }
    async fn get_service_account_token(
        &self,
        _: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<String, ServiceAccountTokenError> {
        Ok(format!("{audience} {seconds} {}", self.0.len()))
    }
    fn watch_changes(&self, _: &str, _: &ConfigObject) -> futures::stream::BoxStream<'static, ()> {
        Box::pin(futures::stream::pending())
    }
}

async fn mount_volumes(volumes: serde_json::Value, state: &Path) -> (PodDir, Result<(), String>) {
    mount_volumes_of_spec(serde_json::json!({"containers": containers_using("v"), "volumes": volumes}), state)
        .await
}

fn containers_using(volume: &str) -> serde_json::Value {
    serde_json::json!([{"name": "c", "volumeMounts": [{"name": volume, "mountPath": "/mnt"}]}])
}

#[tokio::test]
async fn claim_that_no_container_uses_is_not_mounted() {
    let state = tempfile::tempdir().unwrap();
    let volumes =
        serde_json::json!([{"name": "unused", "persistentVolumeClaim": {"claimName": state.path()}}]);
    let (dir, result) = mount_volumes(volumes, state.path()).await;
    assert_eq!(result, Ok(()));
    assert!(!dir.claimed_volume_link("unused").is_symlink());
}

async fn mount_volumes_of_spec(spec: serde_json::Value, state: &Path) -> (PodDir, Result<(), String>) {
    let pod: Pod = serde_json::from_value(serde_json::json!({
        "metadata": {"name": "p", "namespace": "n", "uid": "u", "labels": {"a": "b"}},
        "spec": spec,
    }))
    .unwrap();
    let dir = PodDir::new(state, "u");
    let sources = FakeObjectSources(ObjectData::from([
        ("k".to_owned(), b"v".to_vec()),
        ("l".to_owned(), b"w".to_vec()),
    ]));
    let mounter = VolumeMounter {
        pod: &pod,
        pod_dir: &dir,
        sources: &sources,
        local_volumes: &LocalVolumes::new(state),
        csi: &csi_without_drivers(),
        node_name: "n1",
        host_ip: "192.0.2.1",
        node_capacity: NodeCapacity::default(),
        can_mount: false,
    };
    let result = mounter.mount_all().await.map_err(format_error);
    (dir, result)
}

#[tokio::test]
async fn volumes_contain_the_files_of_their_sources() {
    let state = tempfile::tempdir().unwrap();
    let volumes = serde_json::json!([
        {"name": "e", "emptyDir": {}},
        {"name": "c", "configMap": {"name": "there", "items": [
            {"key": "k", "path": "d/f", "mode": 256}, {"key": "k", "path": "./again"}]}},
        {"name": "o", "configMap": {"name": "missing", "optional": true}},
        {"name": "p", "projected": {"sources": [
            {"secret": {"name": "there"}},
            {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]}},
    ]);
    let (dir, result) = mount_volumes(volumes, state.path()).await;
    result.unwrap();
    assert_eq!(fs::read(dir.volume_dir("c").join("d/f")).unwrap(), b"v");
    assert_eq!(fs::metadata(dir.volume_dir("c").join("d/f")).unwrap().permissions().mode() & 0o777, 0o400);
    assert_eq!(fs::read(dir.volume_dir("c").join("again")).unwrap(), b"v", "one key can be several files");
    assert_eq!(fs::read(dir.volume_dir("p").join("l")).unwrap(), b"w");
    assert_eq!(fs::read(dir.volume_dir("p").join("labels")).unwrap(), b"a=\"b\"");
    assert_eq!(fs::metadata(dir.volume_dir("e")).unwrap().permissions().mode() & 0o777, 0o777);
    assert!(dir.volume_dir("o").is_dir());
    unmount_all(&dir).unwrap();
    assert!(!dir.volume_dir("c").exists());
}

#[tokio::test]
async fn tokens_are_renewed_in_place() {
    let state = tempfile::tempdir().unwrap();
    let volumes = serde_json::json!([{"name": "t", "projected": {"sources": [
        {"serviceAccountToken": {"path": "token", "expirationSeconds": 600, "audience": "vault"}}]}}]);
    let (dir, result) = mount_volumes(volumes.clone(), state.path()).await;
    result.unwrap();
    let file = dir.volume_dir("t").join("token");
    assert_eq!(fs::read(&file).unwrap(), b"vault 600 2");
    let pod: Pod =
        serde_json::from_value(serde_json::json!({"spec": {"containers": [], "volumes": volumes}})).unwrap();
    let sources = FakeObjectSources(ObjectData::new());
    let capacity = NodeCapacity::default();
    let mounter = VolumeMounter {
        pod: &pod,
        pod_dir: &dir,
        sources: &sources,
        local_volumes: &LocalVolumes::new(state.path()),
        csi: &csi_without_drivers(),
        node_name: "n1",
        host_ip: "",
        node_capacity: capacity,
        can_mount: false,
    };
    mounter.renew_tokens().await.unwrap();
    assert_eq!(fs::read(&file).unwrap(), b"vault 600 0");
    // A removed volume is not created again.
    unmount_all(&dir).unwrap();
    mounter.renew_tokens().await.unwrap();
    assert!(!file.exists());
}

#[tokio::test]
async fn failed_volume_does_not_stop_the_refresh_of_others() {
    let state = tempfile::tempdir().unwrap();
    let token = serde_json::json!({"name": "t", "projected": {"sources": [
        {"serviceAccountToken": {"path": "token", "audience": "vault"}}]}});
    let (dir, result) = mount_volumes(serde_json::json!([token]), state.path()).await;
    result.unwrap();
    let missing_volume = serde_json::json!({"name": "c", "configMap": {"name": "deleted"}});
    let spec = serde_json::json!({"containers": [], "volumes": [missing_volume, token]});
    let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
    let (sources, capacity) = (FakeObjectSources(ObjectData::new()), NodeCapacity::default());
    let mounter = VolumeMounter {
        pod: &pod,
        pod_dir: &dir,
        sources: &sources,
        local_volumes: &LocalVolumes::new(state.path()),
        csi: &csi_without_drivers(),
        node_name: "n1",
        host_ip: "",
        node_capacity: capacity,
        can_mount: false,
    };
    assert!(mounter.refresh_volumes().await.map_err(format_error).unwrap_err().contains("deleted"));
    assert_eq!(fs::read(dir.volume_dir("t").join("token")).unwrap(), b"vault 3600 0");
}

#[tokio::test]
async fn file_modes_follow_the_security_context() {
    let (user, group) = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    let volumes = serde_json::json!([
        {"name": "e", "emptyDir": {}},
        {"name": "s", "secret": {"secretName": "there", "defaultMode": 0o400}},
        {"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}},
    ]);
    let modes = async |context: serde_json::Value| {
        let state = tempfile::tempdir().unwrap();
        let containers = serde_json::json!([{"name": "c"}]);
        let spec =
            serde_json::json!({"containers": containers, "volumes": volumes, "securityContext": context});
        let (dir, result) = mount_volumes_of_spec(spec, state.path()).await;
        result.unwrap();
        let mode = |path: &str| {
            fs::metadata(dir.path().join("volumes").join(path)).unwrap().permissions().mode() & 0o7777
        };
        [mode("e"), mode("s/k"), mode("t/token")]
    };
    assert_eq!(modes(serde_json::json!({})).await, [0o777, 0o400, 0o644]);
    assert_eq!(modes(serde_json::json!({"fsGroup": group})).await, [0o2777, 0o440, 0o640]);
    assert_eq!(modes(serde_json::json!({"runAsUser": user})).await, [0o777, 0o400, 0o600]);
}

#[tokio::test]
async fn missing_host_path_is_created() {
    let state = tempfile::tempdir().unwrap();
    let path = state.path().join("new/directory");
    mount_volumes(serde_json::json!([{"name": "h", "hostPath": {"path": path}}]), state.path())
        .await
        .1
        .unwrap();
    assert!(path.is_dir());
}

#[tokio::test]
async fn missing_sources_and_paths_outside_the_volume_are_rejected() {
    let state = tempfile::tempdir().unwrap();
    let table = [
        (
            serde_json::json!({"name": "c", "configMap": {"name": "missing"}}),
            "configmap \"missing\" not found",
        ),
        (serde_json::json!({"name": "c", "configMap": {"name": "away", "optional": true}}), "no answer"),
        (
            serde_json::json!({"name": "c", "configMap": {"name": "there", "items": [{"key": "k", "path": "../x"}]}}),
            "invalid path",
        ),
        (serde_json::json!({"name": "../c", "emptyDir": {}}), "invalid"),
        (
            serde_json::json!({"name": "h", "hostPath": {"path": "/no-such", "type": "Directory"}}),
            "type check",
        ),
    ];
    for (volume, expected_message) in table {
        let message = mount_volumes(serde_json::json!([volume]), state.path()).await.1.unwrap_err();
        assert!(message.contains(expected_message), "{message}");
    }
}

#[tokio::test]
async fn persistent_volume_outlives_the_pod() {
    let state = tempfile::tempdir().unwrap();
    let disk = state.path().join("disk");
    let claim = |name: &str| serde_json::json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    let volumes = claim(disk.to_str().unwrap());
    assert!(
        mount_volumes(volumes.clone(), state.path()).await.1.unwrap_err().contains("disk"),
        "a missing directory may be an unmounted disk"
    );
    fs::create_dir(&disk).unwrap();
    fs::write(disk.join("file"), "precious").unwrap();
    let volumes_on_other_node = claim(&format!("n2:{}", disk.display()));
    let message = mount_volumes(volumes_on_other_node, state.path()).await.1.unwrap_err();
    assert!(message.contains("is on n2"), "{message}");
    let (dir, result) = mount_volumes(volumes, state.path()).await;
    result.unwrap();
    assert_eq!(fs::read_link(dir.claimed_volume_link("v")).unwrap(), disk);
    mount_volumes(claim("away"), state.path()).await.1.unwrap();
    assert_eq!(BindMountOptions::load(&dir, "v").unwrap(), BindMountOptions::parse("noexec,discard"));
    let hidden_disk = state.path().join("hidden");
    fs::rename(&disk, &hidden_disk).unwrap();
    let message = mount_volumes(claim("away"), state.path()).await.1.unwrap_err();
    assert!(message.contains("is missing"), "{message}");
    fs::rename(&hidden_disk, &disk).unwrap();
    unmount_all(&dir).unwrap();
    sys::remove_tree(dir.path()).unwrap();
    assert_eq!(fs::read_to_string(disk.join("file")).unwrap(), "precious");
    assert!(
        mount_volumes(claim("away"), state.path()).await.1.is_err(),
        "without the API and a link, the volume is unknown"
    );
}

#[tokio::test]
async fn link_to_an_nfs_volume_is_not_reused_after_a_reboot() {
    let state = tempfile::tempdir().unwrap();
    let dir = PodDir::new(state.path(), "u");
    fs::create_dir_all(dir.volume_dir("v")).unwrap();
    fs::create_dir_all(dir.path().join("claims")).unwrap();
    std::os::unix::fs::symlink(dir.volume_dir("v"), dir.claimed_volume_link("v")).unwrap();
    let volumes = serde_json::json!([{"name": "v", "persistentVolumeClaim": {"claimName": "away"}}]);
    assert!(mount_volumes(volumes, state.path()).await.1.is_err());
}

#[tokio::test]
async fn ephemeral_volume_rejects_a_claim_of_another_owner() {
    let (state, api) = (tempfile::tempdir().unwrap(), FakeApiServer::new());
    let sources = crate::volumes::object_sources::ApiObjectSources::new(api.client());
    let volumes = serde_json::json!([{"name": "data", "ephemeral": {}}]);
    let pod: Pod = serde_json::from_value(serde_json::json!({
        "metadata": {"name": "nextcloud", "namespace": "default", "uid": "u"},
        "spec": {"containers": containers_using("data"), "volumes": volumes},
    }))
    .unwrap();
    let (dir, capacity) = (PodDir::new(state.path(), "u"), NodeCapacity::default());
    let mounter = VolumeMounter {
        pod: &pod,
        pod_dir: &dir,
        sources: &sources,
        local_volumes: &LocalVolumes::new(state.path()),
        csi: &csi_without_drivers(),
        node_name: "n1",
        host_ip: "",
        node_capacity: capacity,
        can_mount: false,
    };
    let disk = serde_json::json!({"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": state.path()}}});
    api.put("/api/v1/persistentvolumes/pv", disk);
    let mut claim = serde_json::json!({"metadata": {"name": "nextcloud-data", "namespace": "default"},
        "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
    api.put("/api/v1/namespaces/default/persistentvolumeclaims/nextcloud-data", claim.clone());
    let message = mounter.mount_all().await.map_err(format_error).unwrap_err();
    assert!(message.ends_with("was not created for pod default/nextcloud (pod is not owner)"), "{message}");
    let owner = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "name": "nextcloud", "uid": "u",
        "controller": true});
    claim["metadata"]["ownerReferences"] = serde_json::json!([owner]);
    api.put("/api/v1/namespaces/default/persistentvolumeclaims/nextcloud-data", claim);
    mounter.mount_all().await.unwrap();
    assert_eq!(fs::read_link(dir.claimed_volume_link("data")).unwrap(), state.path());
}

/// Replaces a database's pod that has this `fsGroupChangePolicy`. Returns the modes that the database's
/// directory and file have afterwards.
async fn modes_after_replacement(policy: &str) -> [u32; 2] {
    let state = tempfile::tempdir().unwrap();
    let disk = state.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let spec = serde_json::json!({"containers": containers_using("v"),
        "securityContext": {"fsGroup": rustix::process::getgid().as_raw(), "fsGroupChangePolicy": policy},
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": disk.to_str().unwrap()}}]});
    let (dir, result) = mount_volumes_of_spec(spec.clone(), state.path()).await;
    result.unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode(&disk) & 0o2770, 0o2770);
    let (data, key) = (disk.join("pg"), disk.join("pg/key"));
    fs::create_dir(&data).unwrap();
    fs::write(&key, "k").unwrap();
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    set_mode(&data, 0o700);
    set_mode(&key, 0o600);
    // The agent restarts and finds the pod running.
    mount_volumes_of_spec(spec.clone(), state.path()).await.1.unwrap();
    assert_eq!([mode(&data), mode(&key)], [0o700, 0o600], "a running pod's files stay as they are");
    unmount_all(&dir).unwrap();
    mount_volumes_of_spec(spec, state.path()).await.1.unwrap();
    [mode(&data), mode(&key)]
}

#[tokio::test]
async fn on_root_mismatch_leaves_file_modes_of_a_database_alone() {
    assert_eq!(modes_after_replacement("OnRootMismatch").await, [0o700, 0o600]);
    assert_eq!(modes_after_replacement("Always").await, [0o2770, 0o660]);
}

#[tokio::test]
async fn volumes_in_use_or_read_only_keep_their_modes() {
    let state = tempfile::tempdir().unwrap();
    let disk = state.path().join("disk");
    fs::create_dir(&disk).unwrap();
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o700)).unwrap();
    let mode = || fs::metadata(&disk).unwrap().permissions().mode() & 0o7777;
    let spec_with_claim = |read_only: bool| {
        serde_json::json!({"containers": containers_using("v"),
            "securityContext": {"fsGroup": rustix::process::getgid().as_raw()},
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": disk, "readOnly": read_only}}]})
    };
    let (dir, result) = mount_volumes_of_spec(spec_with_claim(true), state.path()).await;
    result.unwrap();
    assert_eq!(mode(), 0o700, "a read-only claim changes nothing");
    unmount_all(&dir).unwrap();
    let other_link = PodDir::new(state.path(), "other").claimed_volume_link("v");
    fs::create_dir_all(other_link.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(&disk, &other_link).unwrap();
    let (dir, result) = mount_volumes_of_spec(spec_with_claim(false), state.path()).await;
    result.unwrap();
    assert_eq!(mode(), 0o700, "another pod uses the volume");
    unmount_all(&dir).unwrap();
    fs::remove_file(other_link).unwrap();
    mount_volumes_of_spec(spec_with_claim(false), state.path()).await.1.unwrap();
    assert_eq!(mode(), 0o2770);
}

#[tokio::test]
async fn empty_dir_in_memory_is_sticky() {
    let group = rustix::process::getgid().as_raw();
    for (medium, fs_group, expected) in
        [("", None, 0o777), ("Memory", None, 0o1777), ("Memory", Some(group), 0o3777)]
    {
        let state = tempfile::tempdir().unwrap();
        let spec = serde_json::json!({"containers": [], "securityContext": {"fsGroup": fs_group},
            "volumes": [{"name": "e", "emptyDir": {"medium": medium}}]});
        let (dir, result) = mount_volumes_of_spec(spec, state.path()).await;
        result.unwrap();
        assert_eq!(fs::metadata(dir.volume_dir("e")).unwrap().permissions().mode() & 0o7777, expected);
    }
}

#[tokio::test]
async fn empty_dir_keeps_modes_set_by_containers() {
    let state = tempfile::tempdir().unwrap();
    let spec = serde_json::json!({"containers": [], "securityContext": {"fsGroup": rustix::process::getgid().as_raw()},
        "volumes": [{"name": "e", "emptyDir": {}}]});
    let (dir, result) = mount_volumes_of_spec(spec.clone(), state.path()).await;
    result.unwrap();
    let data = dir.volume_dir("e").join("pg");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
    mount_volumes_of_spec(spec, state.path()).await.1.unwrap();
    assert_eq!(fs::metadata(&data).unwrap().permissions().mode() & 0o7777, 0o700);
}

#[tokio::test]
async fn nested_mount_points_survive_volume_updates() {
    let volume = tempfile::tempdir().unwrap();
    let publish = |names: &[&str]| {
        let files =
            names.iter().map(|name| atomic_writer::FileProjection::new(name, b"x".to_vec(), None).unwrap());
        atomic_writer::publish_files(volume.path(), files.collect(), None).unwrap();
    };
    publish(&["a", "b"]);
    // The runtime creates an empty directory as the mount point of a different volume inside this volume.
    fs::create_dir(volume.path().join("certificates")).unwrap();
    publish(&["b", "c"]);
    assert!(!volume.path().join("a").exists() && volume.path().join("c").exists());
    assert!(volume.path().join("certificates").is_dir());
}
