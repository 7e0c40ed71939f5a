//! Starts the helper processes. Those that run containers and commands first close inherited file descriptors
//! and protect the agent's binary from changes.

pub(crate) mod bind_mounts;
pub(crate) mod bundle_setup;
pub(crate) mod container_executor;
pub(crate) mod control_socket;
pub(crate) mod dev_mounts;
pub(crate) mod error_recorder;
pub(crate) mod exec;
pub(crate) mod id_mapped_mounts;
pub(crate) mod process_isolation;
pub(crate) mod process_stdio;
pub(crate) mod shim;
pub(crate) mod shim_io;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use crate::container::bundle::ContainerBundle;
use crate::container::user_namespace;
use crate::helper::bind_mounts::BidirectionalVolumes;
use crate::helper::error_recorder::RecordedErrors;
use crate::image::layers::unpacker;

/// Runs a helper process if the command line has a helper subcommand, and returns its exit code.
///
/// Must be called at the start of `main`, because the helpers work only in a process with one thread.
pub fn run_helper_subcommand(args: &[OsString]) -> Option<i32> {
    match args.get(1)?.to_str()? {
        name @ "shim" => Some(run_container_helper(name, args, shim::run_shim)),
        name @ "exec" => Some(run_container_helper(name, args, exec::run_exec_helper)),
        "unpack" => Some(unpacker::run_unpack_helper()),
        user_namespace::HELPER_SUBCOMMAND => Some(user_namespace::run_namespaces_helper()),
        _ => None,
    }
}

/// Runs a helper that works on one container. `args` is the whole command line: program, subcommand,
/// container directory.
fn run_container_helper(
    name: &str,
    args: &[OsString],
    run: fn(&ContainerBundle, &RecordedErrors, OwnedFd) -> io::Result<()>,
) -> i32 {
    let Some(dir) = args.get(2).map(|d| ContainerBundle::new(PathBuf::from(d))) else { return 64 };
    match prepare_process(&dir, args)
        .and_then(|(recorded_errors, control)| run(&dir, &recorded_errors, control))
    {
        Ok(()) => 0,
        Err(e) => {
            eprintln!("{name} {}: {e}", dir.path().display());
            1
        }
    }
}

fn prepare_process(dir: &ContainerBundle, args: &[OsString]) -> io::Result<(RecordedErrors, OwnedFd)> {
    process_isolation::close_inherited_fds()?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    // Fails if `enter_mount_namespace` has run this program again. The process has its own session then.
    let _ = rustix::process::setsid();
    process_isolation::enter_mount_namespace(&dir.join("program"), args, || {
        let is_shim = args.get(1).is_some_and(|name| name == "shim");
        if is_shim { BidirectionalVolumes::copy_from_host(dir) } else { Ok(BidirectionalVolumes::default()) }
    })?;
    let library_errors = error_recorder::record_errors()?;
    nix::sys::prctl::set_child_subreaper(true)?;
    Ok((library_errors, take_control_socket()?))
}

/// Replaces standard input by /dev/null and returns the control socket that it was, so that the container
/// cannot inherit it.
fn take_control_socket() -> io::Result<OwnedFd> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(socket)
}
