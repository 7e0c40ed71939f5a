//! Keeps the code of this process in memory (mlock(2)).

use std::io;

use nix::errno::Errno;
use nix::libc;
use procfs::process::{MMPermissions, MemoryMap, Process};

/// Reads the code and the constants of the program and its libraries, and keeps the kernel from dropping them. Other processes of
/// the same program share these pages. The heap is not locked, because `malloc_trim` cannot return locked pages.
///
/// Returns the locked bytes. Blocks while the files are read.
///
/// # Errors
/// If the code is larger than `max_bytes`, or the process lacks `CAP_IPC_LOCK`.
pub fn lock_code_in_memory(max_bytes: u64) -> io::Result<u64> {
    let maps = Process::myself().and_then(|process| process.maps()).map_err(io::Error::other)?.0;
    let is_program =
        |inode| maps.iter().any(|map| map.inode == inode && map.perms.contains(MMPermissions::EXECUTE));
    let is_read_only =
        |map: &MemoryMap| map.perms & (MMPermissions::READ | MMPermissions::WRITE) == MMPermissions::READ;
    let code = maps.iter().filter(|map| map.inode != 0 && is_read_only(map) && is_program(map.inode));
    let bytes = code.clone().map(|map| map.address.1 - map.address.0).sum();
    if bytes > max_bytes {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    for (start, end) in code.map(|map| map.address) {
        let to_usize = |number| usize::try_from(number).map_err(io::Error::other);
        let (address, length) = (std::ptr::without_provenance(to_usize(start)?), to_usize(end - start)?);
        // SAFETY: `mlock` changes no memory, and fails for a range that is not mapped.
        #[allow(unsafe_code)]
        Errno::result(unsafe { libc::mlock(address, length) })?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod as_root {
    use super::*;

    fn read_locked_bytes() -> u64 {
        Process::myself().unwrap().status().unwrap().vmlck.unwrap() << 10
    }

    #[test]
    fn code_is_locked_unless_it_is_too_large() {
        assert_eq!(lock_code_in_memory(4096).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(read_locked_bytes(), 0);
        let bytes = lock_code_in_memory(u64::MAX).unwrap();
        assert_eq!(read_locked_bytes(), bytes);
        let has_locked = |address: usize| {
            let mut maps = Process::myself().unwrap().smaps().unwrap().into_iter();
            let map = maps.find(|map| (map.address.0..map.address.1).contains(&(address as u64)));
            map.unwrap().extension.vm_flags.contains(procfs::process::VmFlags::LO)
        };
        assert!(
            has_locked((read_locked_bytes as *const ()).addr()) && has_locked("constant".as_ptr().addr())
        );
        assert!(!has_locked(String::from("heap").as_ptr().addr()));
    }
}
