//! Tests what is deleted when volumes are unmounted. The fake driver only responds, so each test creates the files and
//! mounts that a real driver would leave.

mod as_root;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::testing::FakeApiServer;
use grpc::{Code, GrpcService, Status};
use k8s_openapi::api::core::v1::{CSIVolumeSource, PersistentVolume, Pod};
use parking_lot::Mutex;
use serde_json::{from_value, json};
use tempfile::TempDir;

use crate::drivers::driver::CsiDriver;
use crate::error::CsiError;
use crate::manager::CsiManager;
use crate::messages::NodeCapability;
use crate::mounts::record::{
    MountRecord, PodReference, VolumeMode, force_unmount_all, remove_empty_directories,
};
use crate::sources::{SourceError, VolumeSources};
use crate::volume_spec::PodVolume;

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Default)]
struct FakeDriver {
    methods: Mutex<Vec<String>>,
    /// All calls fail with this code.
    error_code: Mutex<Option<Code>>,
}

impl GrpcService for FakeDriver {
    fn call(&self, method: &str, _request: &[u8]) -> Result<Vec<u8>, Status> {
        self.methods.lock().push(method.to_owned());
        let error_code = *self.error_code.lock();
        match error_code {
            Some(code) => Err(Status::new(code, "refused by the test")),
            None => Ok(Vec::new()),
        }
    }
}

struct EmptySources;

#[async_trait::async_trait]
impl VolumeSources for EmptySources {
    async fn read_secret(
        &self,
        _namespace: &str,
        _name: &str,
    ) -> Result<BTreeMap<String, Vec<u8>>, SourceError> {
        Ok(BTreeMap::new())
    }

    async fn issue_token(&self, _pod: &Pod, _audience: &str, _seconds: i64) -> Result<String, SourceError> {
        Ok(String::new())
    }
}

/// A node with the driver `nas`, which has the PersistentVolume `pv`.
struct TestNode {
    directory: TempDir,
    root: PathBuf,
    volume_mode: VolumeMode,
    driver: Arc<FakeDriver>,
    manager: CsiManager,
}

impl TestNode {
    fn new(volume_mode: VolumeMode) -> Self {
        let (directory, driver) = (tempfile::tempdir().unwrap(), Arc::new(FakeDriver::default()));
        let root = directory.path().join("kubelet");
        let listener = grpc::bind_socket(&root.with_extension("sock")).unwrap();
        tokio::spawn(grpc::serve(listener, driver.clone()));
        let manager = create_manager(&root);
        Self { directory, root, volume_mode, driver, manager }
    }

    async fn with_pods(volume_mode: VolumeMode, uids: &[&str]) -> Self {
        let node = Self::new(volume_mode);
        for uid in uids {
            node.mount(uid).await.unwrap();
        }
        node
    }

    async fn restart(&mut self) {
        self.manager = create_manager(&self.root);
        self.manager.recover_mounts().await;
    }

    async fn mount(&self, uid: &str) -> Result<(), CsiError> {
        let spec = json!({"volumeMode": self.volume_mode, "csi": {"driver": "nas", "volumeHandle": "abc"}});
        let volume: PersistentVolume = from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        let pod = create_pod(uid);
        let pod_volume = PodVolume::persistent(&pod, "data", &volume).unwrap();
        self.manager.mount_volume(&pod_volume).await.map(drop)
    }

    fn fail_calls_with(&self, code: Option<Code>) {
        *self.driver.error_code.lock() = code;
    }

    fn has_requested_unstage(&self) -> bool {
        self.driver.methods.lock().iter().any(|method| method.ends_with("/NodeUnstageVolume"))
    }

    /// Without a pod, this is the record of the staged volume.
    fn record(&self, pod_uid: Option<&str>) -> MountRecord {
        MountRecord {
            driver_name: "nas".to_owned(),
            volume_handle: "abc".to_owned(),
            spec_name: "pv".to_owned(),
            attachment: None,
            volume_mode: self.volume_mode,
            pod: pod_uid.map(|uid| PodReference { uid: uid.to_owned(), volume: "data".to_owned() }),
        }
    }

    fn target(&self, pod_uid: Option<&str>) -> PathBuf {
        self.record(pod_uid).target(&self.root)
    }

    /// Returns the sorted UIDs of the pods that have a record on disk, and `staged` for the staged volume.
    fn saved_records(&self) -> String {
        let records = MountRecord::load_all(&self.root);
        let mut names: Vec<&str> =
            records.iter().map(|record| record.pod_uid().unwrap_or("staged")).collect();
        names.sort_unstable();
        names.join(" ")
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        let _ = sys::unmount_below(self.directory.path());
    }
}

fn create_manager(root: &Path) -> CsiManager {
    let api = FakeApiServer::new();
    let spec = json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent", "Ephemeral"]});
    api.put("/apis/storage.k8s.io/v1/csidrivers/nas", json!({"metadata": {"name": "nas"}, "spec": spec}));
    let manager = CsiManager::new(root, "node1", api.client(), Arc::new(EmptySources));
    manager.drivers.send_replace(vec![Arc::new(CsiDriver {
        name: "nas".to_owned(),
        endpoint: root.with_extension("sock"),
        capabilities: vec![NodeCapability::StageUnstageVolume as i32],
        ..CsiDriver::default()
    })]);
    manager
}

fn create_pod(uid: &str) -> Pod {
    from_value(json!({"metadata": {"name": uid, "uid": uid}})).unwrap()
}

/// Creates a directory with a file of a user, and returns the path of the file.
fn create_user_file(directory: &Path) -> PathBuf {
    fs::create_dir_all(directory).unwrap();
    let path = directory.join("photo");
    fs::write(&path, "cat").unwrap();
    path
}

#[tokio::test]
async fn volume_is_unstaged_and_removed_after_its_last_pod() {
    for volume_mode in [VolumeMode::Filesystem, VolumeMode::Block] {
        let node = TestNode::with_pods(volume_mode, &["a", "b"]).await;
        node.manager.unmount_pod_volumes("a").await.unwrap();
        assert_eq!(node.saved_records(), "b staged");
        assert!(!node.has_requested_unstage() && !node.root.join("pods/a").exists());
        node.manager.unmount_pod_volumes("b").await.unwrap();
        remove_empty_directories(&node.root);
        assert!(node.has_requested_unstage() && !node.root.exists());
    }
}

#[tokio::test]
async fn records_stay_until_the_driver_has_unmounted_the_volume_or_does_not_know_it() {
    let node = TestNode::with_pods(VolumeMode::Filesystem, &["a"]).await;
    for code in [Code::Internal, Code::Unavailable] {
        node.fail_calls_with(Some(code));
        assert_eq!(node.manager.unmount_pod_volumes("a").await.unwrap_err().status_code(), Some(code));
        assert_eq!(node.saved_records(), "a staged");
        assert!(!node.has_requested_unstage());
    }
    node.fail_calls_with(Some(Code::NotFound));
    node.manager.unmount_pod_volumes("a").await.unwrap();
    assert_eq!(node.saved_records(), "");
}

#[tokio::test]
async fn files_that_a_driver_leaves_in_a_target_stay() {
    let node = TestNode::with_pods(VolumeMode::Filesystem, &["a"]).await;
    let file = create_user_file(&node.target(Some("a")));
    assert!(matches!(node.manager.unmount_pod_volumes("a").await, Err(CsiError::File { .. })));
    assert_eq!(node.saved_records(), "a staged");
    assert_eq!(force_unmount_all(&node.root).len(), 1);
    remove_empty_directories(&node.root);
    assert_eq!(node.saved_records(), "a");
    assert!(file.exists());
}

#[tokio::test]
async fn failed_mount_removes_its_record_only_if_nothing_can_be_left() {
    for (code, has_file, expected_records) in [
        (Code::Internal, false, ""),
        (Code::Internal, true, "staged"),
        (Code::DeadlineExceeded, false, "staged"),
    ] {
        let node = TestNode::new(VolumeMode::Filesystem);
        let file = has_file.then(|| create_user_file(&node.target(None)));
        node.fail_calls_with(Some(code));
        assert_eq!(node.mount("a").await.unwrap_err().status_code(), Some(code));
        assert_eq!(node.saved_records(), expected_records, "{code:?}");
        assert!(file.is_none_or(|file| file.exists()));
    }
    let mut node = TestNode::with_pods(VolumeMode::Filesystem, &["a"]).await;
    node.restart().await;
    node.fail_calls_with(Some(Code::Internal));
    assert_eq!(node.mount("a").await.unwrap_err().status_code(), Some(Code::Internal));
    assert_eq!(node.saved_records(), "a staged", "an earlier agent has mounted the volume");
}

#[tokio::test]
async fn inline_volume_does_not_overwrite_the_record_of_a_persistent_volume() {
    let node = TestNode::with_pods(VolumeMode::Filesystem, &["a"]).await;
    let (pod, source) = (create_pod("a"), CSIVolumeSource { driver: "nas".to_owned(), ..Default::default() });
    let result = node.manager.mount_volume(&PodVolume::inline(&pod, "pv", &source)).await;
    assert!(matches!(result, Err(CsiError::TargetInUse(_))), "{result:?}");
    assert!(MountRecord::load_all(&node.root).contains(&node.record(Some("a"))));
}

#[tokio::test]
async fn only_volumes_of_orphaned_pods_or_without_pods_are_unmounted_in_the_background() {
    async fn run_until_pod_count(manager: &CsiManager, count: Option<usize>) {
        let mut tables = manager.table.subscribe();
        let wait = tables.wait_for(|table| table.0.values().next().map(|entry| entry.pods.len()) == count);
        tokio::select! {
            never = manager.unmount_orphaned_volumes() => match never {},
            result = tokio::time::timeout(WAIT_TIMEOUT, wait) => assert!(result.is_ok(), "no volume was released"),
        }
    }

    let mut node = TestNode::with_pods(VolumeMode::Filesystem, &["a", "b"]).await;
    node.restart().await;
    node.manager.unmount_orphaned_pod("a");
    run_until_pod_count(&node.manager, Some(1)).await;
    assert_eq!(node.saved_records(), "b staged");
    assert!(!node.has_requested_unstage());

    // A power cut between the two calls of an unmount leaves this state.
    node.record(Some("b")).remove(&node.root).unwrap();
    node.restart().await;
    run_until_pod_count(&node.manager, None).await;
    assert_eq!(node.saved_records(), "");
    assert!(node.has_requested_unstage());
}

#[tokio::test]
async fn target_that_is_a_symbolic_link_is_removed_without_its_destination() {
    for volume_mode in [VolumeMode::Filesystem, VolumeMode::Block] {
        let node = TestNode::with_pods(volume_mode, &["a"]).await;
        let (share, target) = (node.directory.path().join("share"), node.target(Some("a")));
        let file = create_user_file(&share);
        symlink(if volume_mode == VolumeMode::Block { &file } else { &share }, &target).unwrap();
        node.manager.unmount_pod_volumes("a").await.unwrap();
        assert!(!target.is_symlink() && file.exists());
    }
}

#[tokio::test]
async fn files_of_drivers_and_users_next_to_a_volume_stay() {
    let node = TestNode::with_pods(VolumeMode::Filesystem, &["a"]).await;
    let names = ["pods/a", "plugins/nas", "plugins/kubernetes.io/csi/nas", "plugins_registry", "seccomp"];
    let mut files = Vec::from(names.map(|name| create_user_file(&node.root.join(name))));
    files.extend([Some("a"), None].map(|uid| create_user_file(&node.record(uid).directory(&node.root))));
    node.manager.unmount_pod_volumes("a").await.unwrap();
    remove_empty_directories(&node.root);
    assert_eq!(node.saved_records(), "");
    for file in files {
        assert!(file.exists(), "{}", file.display());
    }
}
