//! Why a container does not get its devices, or the node cannot offer any. Users see the texts.

use std::io;
use std::path::{Path, PathBuf};

use grpc::GrpcError;

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error(
        "the container requests {requested} of {resource}, but {available} are free and healthy on this node"
    )]
    NotAvailable { resource: String, requested: usize, available: usize },
    #[error("the device plugin of {resource} has failed")]
    Plugin { resource: String, source: GrpcError },
    #[error("the device plugin of {0} has returned no allocation")]
    EmptyResponse(String),
    #[error(
        "the device plugin of {0} returns CDI devices, which this node does not support: let it return paths"
    )]
    CdiUnsupported(String),
    #[error("cannot {action} {path}")]
    File { action: &'static str, path: PathBuf, source: io::Error },
}

pub(crate) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DeviceError {
    move |source| DeviceError::File { action, path: path.to_owned(), source }
}
