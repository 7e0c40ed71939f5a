//! Loads the kernel modules of the initramfs. `/etc/modules` has their paths in stages, with an empty line after each
//! stage. A module depends only on modules of earlier stages.

use std::fs::{self, File};
use std::path::Path;

use rustix::io::Errno;
use rustix::system::finit_module;

use crate::kernel_log;

const MODULE_LIST: &str = "/etc/modules";

/// Loads the modules of each stage in parallel. One core would need seconds to verify their signatures.
pub fn load_modules() {
    for stage in fs::read_to_string(MODULE_LIST).unwrap_or_default().split("\n\n") {
        std::thread::scope(|scope| {
            for path in module_paths(stage) {
                scope.spawn(move || load_optional_module(path));
            }
        });
    }
}

/// An error is only logged, because this machine may not need the module.
fn load_optional_module(path: &str) {
    match load_module(Path::new(path)) {
        // ENODEV: the module is for hardware that this machine does not have.
        Ok(()) | Err(Errno::EXIST | Errno::NODEV) => {}
        Err(error) => kernel_log::log_error(&format!("{path}: {error}")),
    }
}

fn module_paths(list: &str) -> impl Iterator<Item = &str> {
    list.lines().map(str::trim).filter(|line| line.starts_with('/'))
}

fn load_module(path: &Path) -> Result<(), Errno> {
    let file = File::open(path).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    finit_module(&file, c"", 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_list_ignores_comments_and_relative_paths() {
        let list = "# comment\n\n/lib/modules/6/a.ko\n  /lib/b.ko \nnonsense\n";
        assert_eq!(module_paths(list).collect::<Vec<_>>(), ["/lib/modules/6/a.ko", "/lib/b.ko"]);
    }
}
