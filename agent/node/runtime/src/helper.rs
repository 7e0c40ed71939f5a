//! Starts the helper processes. Those that run containers and commands first close inherited file descriptors
//! and enter a mount namespace of their own.

pub(crate) mod bind_mounts;
pub(crate) mod bundle_setup;
pub(crate) mod command;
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
pub(crate) mod shim_spawner;

use std::ffi::{CStr, OsString};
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
        name @ "shim" => Some(report_result(name, run_shim_subcommand())),
        name @ "exec" => {
            Some(args.get(2).map_or(64, |dir| report_result(name, run_exec_subcommand(dir.into()))))
        }
        "unpack" => Some(unpacker::run_unpack_helper()),
        user_namespace::HELPER_SUBCOMMAND => Some(user_namespace::run_namespaces_helper()),
        _ => None,
    }
}

/// Prints the error of a helper, if there is one, and returns the exit code.
fn report_result(subcommand: &str, result: io::Result<()>) -> i32 {
    let Err(error) = result else { return 0 };
    eprintln!("{subcommand}: {error}");
    1
}

fn run_shim_subcommand() -> io::Result<()> {
    process_isolation::close_inherited_fds()?;
    let Some(container_dir) = shim_spawner::fork_shims()? else { return Ok(()) };
    let bundle = ContainerBundle::new(container_dir);
    let volumes = BidirectionalVolumes::copy_from_host(&bundle)?;
    let (recorded_errors, control) = prepare_process(c"bramble-shim")?;
    volumes.attach_copies()?;
    shim::run_shim(&bundle, &recorded_errors, control)
}

fn run_exec_subcommand(container_dir: PathBuf) -> io::Result<()> {
    process_isolation::close_inherited_fds()?;
    let (recorded_errors, control) = prepare_process(c"bramble-exec")?;
    exec::run_exec_helper(&ContainerBundle::new(container_dir), &recorded_errors, control)
}

fn prepare_process(name: &CStr) -> io::Result<(RecordedErrors, OwnedFd)> {
    process_isolation::check_program_is_read_only()?;
    rustix::thread::set_name(name)?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::setsid()?;
    process_isolation::unshare_mount_namespace()?;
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
