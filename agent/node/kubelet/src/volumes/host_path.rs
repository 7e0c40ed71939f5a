//! Prepares the files and directories of `hostPath` volumes.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::VolumeError;

/// Checks a `hostPath` volume according to its type, and creates it if the type allows that. The check has a
/// time limit, because the path can be on an unresponsive NFS server.
pub(super) async fn set_up_host_path(source: &HostPathVolumeSource) -> Result<(), VolumeError> {
    let owned_source = source.clone();
    let result =
        sys::run_file_operation(Path::new(&source.path), move || prepare_host_path(&owned_source)).await;
    result.map_err(|error| VolumeError::File { path: source.path.clone(), source: error })?
}

fn prepare_host_path(source: &HostPathVolumeSource) -> Result<(), VolumeError> {
    let path = Path::new(&source.path);
    let kind = source.type_.as_deref().unwrap_or_default();
    let file_type = fs::metadata(path).map(|meta| meta.file_type());
    let check = |is_expected: bool, expected| {
        if is_expected {
            Ok(())
        } else {
            Err(VolumeError::HostPathType { path: source.path.clone(), expected })
        }
    };
    let file_error = |error| VolumeError::File { path: source.path.clone(), source: error };
    match (kind, &file_type) {
        ("", Ok(_)) => Ok(()),
        // Without a type nothing is checked, but container runtimes create a missing directory.
        ("" | "DirectoryOrCreate", Err(_)) => fs::create_dir_all(path).map_err(file_error),
        ("FileOrCreate", Err(_)) => {
            fs::OpenOptions::new().create(true).append(true).open(path).map(drop).map_err(file_error)
        }
        ("Directory" | "DirectoryOrCreate", file_type) => {
            check(file_type.as_ref().is_ok_and(|t| t.is_dir()), "a directory")
        }
        ("File" | "FileOrCreate", file_type) => {
            check(file_type.as_ref().is_ok_and(|t| t.is_file()), "a file")
        }
        ("Socket", file_type) => check(file_type.as_ref().is_ok_and(|t| t.is_socket()), "a socket file"),
        ("CharDevice", file_type) => {
            check(file_type.as_ref().is_ok_and(|t| t.is_char_device()), "a character device")
        }
        ("BlockDevice", file_type) => {
            check(file_type.as_ref().is_ok_and(|t| t.is_block_device()), "a block device")
        }
        (unknown_type, _) => Err(VolumeError::UnknownHostPathType(unknown_type.to_owned())),
    }
}
