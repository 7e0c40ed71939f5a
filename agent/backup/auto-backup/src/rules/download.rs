//! The request for a download, and whether that download fits on the node.

use agent_socket::BackupSnapshot;
use serde::{Deserialize, Serialize};
use sys::format_size;

use super::settings::BackupTarget;

/// restic keeps the list of all files in memory. These are lower limits, so that no possible restore is refused.
const BASE_MEMORY_BYTES: u64 = 48 << 20;
const MEMORY_BYTES_PER_FILE: u64 = 400;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestoreScope {
    Volume,
    /// The files that differ from the backup are erased if there is no room to keep them.
    OverwrittenVolume,
    Path(String),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct DownloadRequest {
    pub snapshot: BackupSnapshot,
    pub volume: String,
    pub node: String,
    pub scope: RestoreScope,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NodeDownload {
    pub target: BackupTarget,
    #[serde(flatten)]
    pub request: DownloadRequest,
}

/// Returns a path without empty and `.` components, unless it names the whole volume or can leave the volume.
pub(crate) fn normalize_path(path: &str) -> Option<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !["", "."].contains(name)).collect();
    (!names.is_empty() && !names.contains(&"..")).then(|| names.join("/"))
}

/// Returns `None` if restic may be able to restore this many files within `limit` bytes.
pub(crate) fn describe_memory_shortage(files: u64, limit: u64) -> Option<String> {
    let needed = BASE_MEMORY_BYTES + files * MEMORY_BYTES_PER_FILE;
    (needed > limit).then(|| {
        format!(
            "{files} files need at least {}, and restic may use {}",
            format_size(needed),
            format_size(limit)
        )
    })
}

/// A download that does not fit next to the volume. All numbers are bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpaceShortage {
    pub backup: u64,
    /// The part of the backup that is on the disk already.
    pub reusable: u64,
    /// The files of the volume that differ from the backup.
    pub changed: u64,
    pub free: u64,
    /// What has to stay free for pods. It can be more than is free.
    pub reserved: u64,
}

impl SpaceShortage {
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.backup.saturating_sub(self.reusable)
    }

    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        bytes.saturating_add(self.reserved) <= self.free
    }

    pub(crate) fn fits_after_erasure(&self) -> bool {
        self.missing_bytes().saturating_add(self.reserved) <= self.free + self.changed
    }

    pub(crate) fn explain(&self, claim: &str, id: &str) -> String {
        let command = format!("kube-config volume restore {claim} --at {id}");
        let alternative = if self.changed > 0 && self.fits_after_erasure() {
            format!(
                "restore a part with `{command} --path PATH`, or give up the {} that differ from the backup with \
                 `{command} --overwrite`",
                format_size(self.changed)
            )
        } else {
            "use a node with a larger disk".to_owned()
        };
        let lacking =
            self.missing_bytes().saturating_add(self.reserved).saturating_sub(self.free).max(1 << 20);
        format!(
            "the download needs {}, and the node's disk has room for {}. Free {} there (`kube-config volume ls` lists \
             replaced data), or {alternative}",
            format_size(self.missing_bytes()),
            format_size(self.free.saturating_sub(self.reserved)),
            format_size(lacking)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_part_of_the_volume() {
        assert_eq!(normalize_path("/./album//..a/").as_deref(), Some("album/..a"));
        assert_eq!(["", "/", ".", "..", "a/../.."].map(normalize_path), [const { None }; 5]);
    }

    #[test]
    fn many_files_do_not_fit_into_little_memory() {
        assert_eq!(describe_memory_shortage(50_000, 80 << 20), None);
        assert!(describe_memory_shortage(200_000, 80 << 20).unwrap().starts_with("200000 files"));
    }

    #[test]
    fn erasure_is_offered_only_if_the_download_then_leaves_the_reserve_free() {
        let shortage = SpaceShortage { backup: 100, reusable: 40, changed: 60, free: 20, reserved: 20 };
        assert!(shortage.explain("a/b", "1").contains("`kube-config volume restore a/b --at 1 --overwrite`"));
        let below_reserve = SpaceShortage { free: 19, ..shortage };
        assert!(!below_reserve.has_room_for(0) && !below_reserve.explain("a/b", "1").contains("--overwrite"));
    }
}
