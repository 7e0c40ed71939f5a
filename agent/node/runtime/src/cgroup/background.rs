//! A cgroup next to the pods, for a program of the agent that has to yield to them.

use std::fs::File;
use std::io;

use super::{CgroupHierarchy, LIMITING_CONTROLLERS, join_cgroup_path};
use crate::api::LinuxContainerResources;

pub(super) const BACKGROUND_CGROUP: &str = "background";

/// Its memory counts as available to pods, so its owner has to drop it when memory gets scarce. That kills its processes.
/// All methods block.
pub struct BackgroundCgroup {
    hierarchy: CgroupHierarchy,
    path: String,
}

impl BackgroundCgroup {
    /// Replaces the cgroup that an earlier agent has left.
    pub fn create(cgroup_root: &str, memory_bytes: u64) -> io::Result<Self> {
        let cgroup = Self {
            hierarchy: CgroupHierarchy::detect()?,
            path: join_cgroup_path(cgroup_root, BACKGROUND_CGROUP),
        };
        cgroup.remove()?;
        let resources = LinuxContainerResources {
            memory_limit: Some(memory_bytes.cast_signed()),
            cpu_shares: Some(0),
            ..LinuxContainerResources::default()
        };
        cgroup.hierarchy.update_parent_cgroup(&cgroup.path, &resources).map_err(io::Error::other)?;
        Ok(cgroup)
    }

    /// A process joins the cgroup by writing `0` to each of these files.
    pub fn open_process_lists(&self) -> io::Result<Vec<File>> {
        let directories =
            LIMITING_CONTROLLERS.iter().filter_map(|name| self.hierarchy.controller_dir(name, &self.path));
        directories
            .map(|directory| File::options().write(true).open(directory.join("cgroup.procs")))
            .collect()
    }

    pub fn has_oom_kills(&self) -> bool {
        self.hierarchy.count_oom_kills(&self.path) > 0
    }

    fn remove(&self) -> io::Result<()> {
        self.hierarchy.kill_all_processes(&self.path)?;
        self.hierarchy.remove_cgroup(&self.path)
    }
}

impl Drop for BackgroundCgroup {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            tracing::warn!(cgroup = self.path, %error, "cannot remove cgroup");
        }
    }
}
