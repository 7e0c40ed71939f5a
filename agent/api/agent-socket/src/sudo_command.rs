//! Builds the command that a user types to run a program of this installation as root.
//!
//! `cargo install` puts programs into a directory of the user, which `sudo` does not search.

use std::path::{Path, PathBuf};

/// The directories that `sudo` searches on Debian.
const SUDO_PATH: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Returns the command that runs `bramble` or `kube-config` of this installation as root, with `sudo` if
/// necessary.
pub fn command_as_root(name: &str) -> String {
    let needs_sudo = !rustix::process::geteuid().is_root() || std::env::var_os("SUDO_USER").is_some();
    let command = match std::env::current_exe() {
        Ok(program) => shortest_command(name, &program, SUDO_PATH.map(PathBuf::from)),
        Err(_) => name.to_owned(),
    };
    if needs_sudo { format!("sudo {command}") } else { command }
}

/// Whether `sudo NAME` would run this program.
pub fn is_in_sudo_path(name: &str) -> bool {
    std::env::current_exe()
        .is_ok_and(|program| resolves_to_program(name, &program, SUDO_PATH.map(PathBuf::from)))
}

fn resolves_to_program(name: &str, program: &Path, directories: impl IntoIterator<Item = PathBuf>) -> bool {
    directories
        .into_iter()
        .any(|directory| directory.join(name).canonicalize().is_ok_and(|path| path == program))
}

/// Returns `name` if one of the directories has this program under that name. Otherwise returns the path of
/// the program `name`, or the path of this program with `name` as its first argument.
fn shortest_command(name: &str, program: &Path, directories: impl IntoIterator<Item = PathBuf>) -> String {
    let sibling = program.with_file_name(name);
    if resolves_to_program(name, program, directories) {
        name.to_owned()
    } else if name == "bramble" {
        program.display().to_string()
    } else if sibling.exists() {
        sibling.display().to_string()
    } else {
        format!("{} {name}", program.display())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn program_outside_of_sudo_path_is_run_by_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (cargo, usr) = (root.join("cargo"), root.join("usr"));
        fs::create_dir_all(&cargo).unwrap();
        fs::create_dir_all(&usr).unwrap();
        let program = cargo.join("bramble");
        fs::write(&program, "").unwrap();
        let command_for = |name: &str| shortest_command(name, &program, [usr.clone()]);
        assert_eq!(command_for("bramble"), program.display().to_string());
        assert_eq!(command_for("kube-config"), format!("{} kube-config", program.display()));
        fs::write(cargo.join("kube-config"), "").unwrap();
        assert_eq!(command_for("kube-config"), cargo.join("kube-config").display().to_string());
        symlink(&program, usr.join("kube-config")).unwrap();
        assert_eq!(command_for("kube-config"), "kube-config");
    }
}
