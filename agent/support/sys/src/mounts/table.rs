//! Parses `/proc/<pid>/mountinfo` (see proc_pid_mountinfo(5)). The crate `procfs` is not used, because it does not
//! decode `\040` and other escapes in paths.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of a mountinfo file.
#[derive(Debug, PartialEq, Eq)]
pub struct MountEntry<'a> {
    /// `major:minor` of the file system's device.
    pub device_number: &'a str,
    pub mount_point: PathBuf,
    /// The options of this mount, separated by commas.
    pub mount_options: &'a str,
    /// Mounts and unmounts propagate between all mounts of a peer group, also to other mount namespaces.
    pub peer_group: Option<u32>,
    pub file_system_type: &'a str,
    /// Usually the path of a device file. Escapes are not decoded.
    pub source: &'a str,
    /// The options that all mounts of the file system share, separated by commas.
    pub superblock_options: &'a str,
}

impl MountEntry<'_> {
    /// Whether the mount or its whole file system is read-only.
    pub fn is_read_only(&self) -> bool {
        self.mount_options.split(',').chain(self.superblock_options.split(',')).any(|option| option == "ro")
    }

    /// Whether ext4 refuses writes after an error. The options of the mount then still say `rw`.
    pub fn has_stopped_after_error(&self) -> bool {
        self.superblock_options.split(',').any(|option| matches!(option, "emergency_ro" | "shutdown"))
    }
}

/// Parses a mountinfo file. If several mounts have the same mount point, the last one is on top.
pub fn parse_mountinfo(table: &str) -> impl DoubleEndedIterator<Item = MountEntry<'_>> {
    table.lines().filter_map(|line| {
        let (mount_fields, file_system_fields) = line.split_once(" - ")?;
        let (mut fields, mut file_system_fields) = (mount_fields.split(' '), file_system_fields.split(' '));
        Some(MountEntry {
            device_number: fields.nth(2)?,
            mount_point: unescape_mount_path(fields.nth(1)?),
            mount_options: fields.next()?,
            peer_group: fields.find_map(|tag| tag.strip_prefix("shared:")?.parse().ok()),
            file_system_type: file_system_fields.next()?,
            source: file_system_fields.next()?,
            superblock_options: file_system_fields.next().unwrap_or_default(),
        })
    })
}

/// Decodes a path of a mountinfo file, in which spaces and some other characters are written as a backslash
/// and three octal digits.
pub fn unescape_mount_path(field: &str) -> PathBuf {
    let field = field.as_bytes();
    let mut path = Vec::with_capacity(field.len());
    let mut index = 0;
    while let Some(byte) = field.get(index) {
        let digits = (*byte == b'\\').then(|| field.get(index + 1..index + 4)).flatten();
        let code = digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        path.push(code.unwrap_or(*byte));
        index += if code.is_some() { 4 } else { 1 };
    }
    PathBuf::from(OsString::from_vec(path))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        assert_eq!(unescape_mount_path(r"/mnt\0402\134"), Path::new(r"/mnt 2\"));
        assert_eq!(unescape_mount_path(r"/a\04"), Path::new(r"/a\04"));
    }

    #[test]
    fn fields_are_found_with_and_without_tags() {
        let table = "31 24 179:1 /sub /a\\040-\\040b rw,noexec master:2 shared:7 - vfat /dev/sda1 ro,fmask=0022\n\
                     incomplete line\n\
                     32 24 0:5 / /run rw - tmpfs  rw,errors=remount-ro\n";
        let entries: Vec<MountEntry<'_>> = parse_mountinfo(table).collect();
        let [card, run] = &entries[..] else { panic!("{entries:?}") };
        let expected = MountEntry {
            device_number: "179:1",
            mount_point: "/a - b".into(),
            mount_options: "rw,noexec",
            peer_group: Some(7),
            file_system_type: "vfat",
            source: "/dev/sda1",
            superblock_options: "ro,fmask=0022",
        };
        assert_eq!(*card, expected);
        assert!(card.is_read_only());
        assert_eq!((run.peer_group, run.source, run.is_read_only()), (None, "", false));
    }
}
