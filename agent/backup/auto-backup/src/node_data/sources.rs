//! Where this node has the data that belongs to no volume.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use local_volumes::has_host_data;
use runtime::LoadedImages;

use super::inventory::{HostPathContent, NodeSurvey};

/// The kind of the snapshots with the files and images of a node.
pub(crate) const NODE_KIND: &str = "node";
pub(crate) const SETTINGS_FILE: &str = "config.toml";
pub(crate) const STATIC_PODS_DIR: &str = "static-pods";
/// Has the time of this card's first backup. An older backup of the same node is from another card.
const FIRST_BACKUP_RECORD: &str = "first-backup";
/// Has a text for each volume that the restore of the cluster has brought back without some files.
const LOSSES_DIR: &str = "losses";

#[derive(Clone)]
pub struct NodeDataSources {
    pub data_dir: PathBuf,
    pub settings_file: PathBuf,
    /// Fails if the agent would not start with this file.
    pub validate_settings: fn(&Path) -> anyhow::Result<()>,
    pub manifests_dir: PathBuf,
    /// The path is empty if the node runs no static pods.
    pub static_pods_dir: PathBuf,
    pub registry_dir: PathBuf,
    pub images: LoadedImages,
}

impl NodeDataSources {
    /// Returns each directory with its name in a snapshot.
    pub(crate) fn list_directories(&self) -> [(&'static str, PathBuf); 3] {
        [
            ("manifests", self.manifests_dir.clone()),
            ("static", self.data_dir.join("static")),
            (STATIC_PODS_DIR, self.static_pods_dir.clone()),
        ]
    }

    pub(crate) fn blobs_dir(&self) -> PathBuf {
        self.registry_dir.join("blobs/sha256")
    }

    /// A restore leaves the files of a lost node here.
    pub(crate) fn restored_dir(&self, node: &str) -> PathBuf {
        self.data_dir.join("restored").join(node)
    }

    pub(crate) fn records_dir(&self) -> PathBuf {
        self.data_dir.join("backup-records")
    }

    pub(crate) fn read_time_record(&self, name: &str) -> Option<i64> {
        fs::read_to_string(self.records_dir().join(name)).ok()?.parse().ok()
    }

    pub(crate) fn write_time_record(&self, name: &str, time: i64) -> io::Result<()> {
        sys::create_private_directory(&self.records_dir())?;
        sys::write_atomic(&self.records_dir().join(name), time.to_string().as_bytes())
    }

    pub(crate) fn record_loss(&self, snapshot_id: &str, text: &str) -> io::Result<()> {
        let directory = self.records_dir().join(LOSSES_DIR);
        sys::create_private_directory(&directory)?;
        sys::write_atomic(&directory.join(snapshot_id), text.as_bytes())
    }

    pub(crate) fn list_losses(&self) -> io::Result<Vec<String>> {
        sys::list_directory(&self.records_dir().join(LOSSES_DIR)).iter().map(fs::read_to_string).collect()
    }

    pub(crate) fn is_before_first_backup(&self, time: i64) -> bool {
        self.read_time_record(FIRST_BACKUP_RECORD).is_none_or(|first_time| time < first_time)
    }

    pub(crate) fn record_backup(&self, time: i64) -> io::Result<()> {
        if self.is_before_first_backup(time) {
            self.write_time_record(FIRST_BACKUP_RECORD, time)
        } else {
            Ok(())
        }
    }

    pub(crate) async fn survey(&self, paths: Vec<PathBuf>) -> NodeSurvey {
        let mut survey = NodeSurvey {
            loaded_images: self.images.list_names(),
            has_registry_content: self.inspect(&self.blobs_dir()).await != HostPathContent::Empty,
            ..NodeSurvey::default()
        };
        for path in paths {
            let content = self.inspect(&path).await;
            survey.paths.insert(path, content);
        }
        survey
    }

    pub(crate) async fn inspect(&self, path: &Path) -> HostPathContent {
        let (owned_path, data_dir) = (path.to_owned(), self.data_dir.clone());
        let inspect = move || -> io::Result<_> {
            if !has_host_data(&owned_path)? {
                return Ok(HostPathContent::Empty);
            }
            let read_device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev());
            let own_devices =
                [&*data_dir, Path::new("/"), Path::new("/var")].map(|path| read_device(path).ok());
            Ok(match own_devices.contains(&Some(read_device(&owned_path)?)) {
                true => HostPathContent::Data,
                false => HostPathContent::DataOnSeparateDisk,
            })
        };
        sys::run_file_operation(path, inspect).await.flatten().unwrap_or(HostPathContent::Unknown)
    }
}
