//! Finds the files that programs have opened with `O_DIRECT`, as MariaDB does by default.
//!
//! A direct write changes the ctime when it is submitted, and the content when the disk has completed it. A file that is
//! read in between would keep its version without that write.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::fs::OFlags;

/// A busy SD card completes a write within this time.
pub(super) const MAX_DIRECT_WRITE_TIME: Duration = Duration::from_secs(10);

/// Returns inode numbers of all file systems. A file that only shares its number is read once more than necessary.
pub(super) fn list_directly_opened_inodes() -> HashSet<u64> {
    let processes = sys::list_directory(Path::new("/proc")).into_iter();
    let descriptors = processes.flat_map(|process| sys::list_directory(&process.join("fdinfo")));
    descriptors.filter_map(|path| parse_direct_inode(&fs::read_to_string(path).ok()?)).collect()
}

fn parse_direct_inode(fdinfo: &str) -> Option<u64> {
    let field = |name| fdinfo.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
    let flags = OFlags::from_bits_retain(u32::from_str_radix(field("flags:")?, 8).ok()?);
    field("ino:")?.parse().ok().filter(|_| flags.contains(OFlags::DIRECT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_descriptors_with_the_flag_count() {
        let fdinfo =
            |flags: OFlags| format!("pos:\t0\nflags:\t0{:o}\nmnt_id:\t25\nino:\t131\n", flags.bits());
        assert_eq!(parse_direct_inode(&fdinfo(OFlags::RDWR | OFlags::DIRECT)), Some(131));
        assert_eq!(parse_direct_inode(&fdinfo(OFlags::RDWR)), None);
    }
}
