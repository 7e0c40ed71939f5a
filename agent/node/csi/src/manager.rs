//! The state that all operations share, and what the rest of the kubelet learns about it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api_client::ApiClient;
use k8s_openapi::api::core::v1::{AttachedVolume, Node};
use tokio::sync::watch;

use crate::drivers::driver::DriverList;
use crate::mounts::record::MountRecord;
use crate::mounts::table::{MountProgress, VolumeTable, VolumeUsage};
use crate::sources::VolumeSources;

/// The CSI drivers and volumes of one node.
pub struct CsiManager {
    /// Normally `/var/lib/kubelet`.
    pub(crate) root: PathBuf,
    pub(crate) node_name: String,
    pub(crate) client: ApiClient,
    pub(crate) sources: Arc<dyn VolumeSources>,
    pub(crate) drivers: DriverList,
    pub(crate) table: watch::Sender<VolumeTable>,
    /// The UIDs of pods without a worker, whose volumes are unmounted in the background.
    pub(crate) orphaned_pods: watch::Sender<BTreeSet<String>>,
    pub(crate) node_uid: watch::Sender<Option<String>>,
    attached_volumes: watch::Sender<Option<Vec<AttachedVolume>>>,
    volumes_in_use: watch::Sender<Vec<String>>,
    /// Notified when a failed operation may succeed.
    pub(crate) retry_signal: watch::Sender<()>,
    pub(crate) has_stopped_mounting: AtomicBool,
}

/// Stores a value, and returns whether it differs from the previous one.
fn replace_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) -> bool {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current)
}

impl CsiManager {
    pub fn new(root: &Path, node_name: &str, client: ApiClient, sources: Arc<dyn VolumeSources>) -> Self {
        Self {
            root: root.to_owned(),
            node_name: node_name.to_owned(),
            client,
            sources,
            drivers: DriverList::default(),
            table: watch::Sender::default(),
            orphaned_pods: watch::Sender::default(),
            node_uid: watch::Sender::default(),
            attached_volumes: watch::Sender::default(),
            volumes_in_use: watch::Sender::default(),
            retry_signal: watch::Sender::default(),
            has_stopped_mounting: AtomicBool::new(false),
        }
    }

    /// Reads what earlier agents have mounted. Must be called before the node reports its volumes or removes a pod.
    pub async fn recover_mounts(&self) {
        let root = self.root.clone();
        let records = sys::run_blocking(move || MountRecord::load_all(&root)).await;
        self.change_table(|table| {
            records.into_iter().for_each(|record| table.set_mount(record, MountProgress::Uncertain))
        });
    }

    /// Refuses all further mounts, so that what is unmounted for a shutdown stays so.
    pub fn stop_mounting(&self) {
        self.has_stopped_mounting.store(true, Ordering::Relaxed);
    }

    /// The names of the volumes that are or may be staged or published.
    pub fn mounted_volumes(&self) -> BTreeSet<String> {
        self.table.borrow().all_mounts().map(|mount| mount.record.spec_name.clone()).collect()
    }

    pub async fn wait_until_all_unmounted(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.table.subscribe().wait_for(|table| table.all_mounts().next().is_none()).await;
    }

    pub(crate) fn change_table(&self, change: impl FnOnce(&mut VolumeTable)) {
        self.table.send_modify(|table| {
            change(table);
            replace_if_changed(&self.volumes_in_use, table.volumes_in_use());
        });
    }

    /// The value for `volumesInUse` in the status of the Node. Mounts wait until the kubelet has written it.
    pub fn volumes_in_use(&self) -> watch::Receiver<Vec<String>> {
        self.volumes_in_use.subscribe()
    }

    /// Takes note of the Node, whenever the kubelet has read it.
    pub fn observe_node(&self, node: &Node) {
        replace_if_changed(&self.node_uid, node.metadata.uid.clone());
        let volumes = node.status.as_ref().and_then(|status| status.volumes_attached.clone());
        if replace_if_changed(&self.attached_volumes, volumes) {
            self.retry_signal.send_replace(());
        }
    }

    /// Changes when a driver has registered or a volume was attached.
    pub fn retry_signal(&self) -> watch::Receiver<()> {
        self.retry_signal.subscribe()
    }

    /// The UIDs of the pods that have a volume.
    pub fn pod_uids(&self) -> BTreeSet<String> {
        self.table.borrow().0.values().flat_map(|entry| entry.pods.iter().cloned()).collect()
    }

    /// The volumes of a pod whose usage is known.
    pub fn volume_usage(&self, pod_uid: &str) -> Vec<VolumeUsage> {
        self.table.borrow().mounts_of_pod(pod_uid).filter_map(|mount| mount.usage.clone()).collect()
    }

    /// Whether a path is one at which drivers mount volumes.
    pub fn is_target_path(&self, path: &Path) -> bool {
        path.starts_with(&self.root)
    }
}
