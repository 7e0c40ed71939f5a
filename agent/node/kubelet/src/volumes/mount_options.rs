//! The `mountOptions` of persistent volumes that are directories of the node. They are stored next to the claim's
//! link, so that they also apply to containers that start while the API is unavailable.

use std::{fs, io};

use runtime::MountRestriction;

use local_volumes::replace_file;

use crate::pod::files::PodDir;

/// Options that request what a bind mount does anyway.
const DEFAULT_OPTIONS: [&str; 3] = ["", "defaults", "bind"];

#[derive(Debug, Default, PartialEq, Eq)]
pub struct BindMountOptions {
    pub read_only: bool,
    pub restrictions: Vec<MountRestriction>,
    /// Options that have no effect, such as those of the disk's file system.
    pub ignored_options: Vec<String>,
}

impl BindMountOptions {
    /// Parses options that are separated by commas. Of two opposite ones, the last counts.
    pub fn parse(text: &str) -> Self {
        let mut options = Self::default();
        for option in text.split(',').map(str::trim).filter(|option| !DEFAULT_OPTIONS.contains(option)) {
            match option {
                "ro" | "rw" => options.read_only = option == "ro",
                "noexec" | "exec" => options.set(MountRestriction::NoExec, option == "noexec"),
                "nosuid" | "suid" => options.set(MountRestriction::NoSuid, option == "nosuid"),
                "nodev" | "dev" => options.set(MountRestriction::NoDev, option == "nodev"),
                _ => options.ignored_options.push(option.to_owned()),
            }
        }
        options
    }

    fn set(&mut self, restriction: MountRestriction, is_set: bool) {
        self.restrictions.retain(|other| *other != restriction);
        self.restrictions.extend(is_set.then_some(restriction));
    }

    /// Reads the stored options of a pod's volume. Blocks.
    pub fn load(pod_dir: &PodDir, volume: &str) -> io::Result<Self> {
        Ok(Self::parse(&read_stored_options(pod_dir, volume)?))
    }
}

/// Stores the options of a pod's volume if they have changed. Blocks.
pub fn store_mount_options(pod_dir: &PodDir, volume: &str, options: &str) -> io::Result<()> {
    if read_stored_options(pod_dir, volume).is_ok_and(|stored_options| stored_options == options) {
        return Ok(());
    }
    replace_file(&pod_dir.mount_options_file(volume), options.as_bytes())
}

fn read_stored_options(pod_dir: &PodDir, volume: &str) -> io::Result<String> {
    Ok(sys::ignore_missing(fs::read_to_string(pod_dir.mount_options_file(volume)))?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_of_two_opposite_options_counts() {
        let expected_options = BindMountOptions {
            read_only: true,
            restrictions: vec![MountRestriction::NoSuid, MountRestriction::NoDev],
            ignored_options: vec!["discard".to_owned()],
        };
        let text = "defaults,rw,noexec, nosuid,dev,discard,exec,nodev,ro";
        assert_eq!(BindMountOptions::parse(text), expected_options);
        assert_eq!(BindMountOptions::parse(""), BindMountOptions::default());
    }
}
