//! Serves `/logs/`: the files in the node's log directory. Links that lead out of that directory are not followed.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path as UrlPath, Query, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use serde::Deserialize;
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use super::{MAX_CHUNK_BYTES, error_response};
use crate::node::local_node::LocalNode;

#[derive(Deserialize)]
pub(super) struct NodeLogQuery {
    /// With this parameter, upstream can search the system's journal.
    query: Option<String>,
}

enum LogEntry {
    /// One name on each line. Those of directories end with a slash.
    Directory(String),
    File {
        file: File,
        length: u64,
    },
}

pub(super) async fn serve_node_logs(
    State(node): State<Arc<LocalNode>>,
    path: Option<UrlPath<String>>,
    Query(parameters): Query<NodeLogQuery>,
) -> Response {
    if parameters.query.is_some() {
        let message = "the parameter query is not supported: request a file below /logs/, or run journalctl on the node";
        return error_response(StatusCode::BAD_REQUEST, message);
    }
    let path = path.map(|UrlPath(path)| path).unwrap_or_default();
    let open = move || {
        let root = node.config.log_directories.pod_logs_dir.parent().ok_or(io::ErrorKind::NotFound)?;
        open_log_entry(root, &path)
    };
    let body = match sys::run_blocking(open).await {
        Ok(LogEntry::Directory(names)) => Body::from(names),
        // A log that grows faster than the client reads would never end.
        Ok(LogEntry::File { file, length }) => {
            let reader = tokio::fs::File::from_std(file).take(length);
            Body::from_stream(ReaderStream::with_capacity(reader, MAX_CHUNK_BYTES))
        }
        Err(error) => {
            let status = match error.kind() {
                io::ErrorKind::NotFound => StatusCode::NOT_FOUND,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            return error_response(
                status,
                format!("cannot read this path in the node's log directory: {error}"),
            );
        }
    };
    ([(CONTENT_TYPE, "text/plain; charset=utf-8"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], body).into_response()
}

/// Paths outside `root` and special files are reported as missing, so a client learns nothing about them.
fn open_log_entry(root: &Path, path: &str) -> io::Result<LogEntry> {
    let not_found = || io::Error::from(io::ErrorKind::NotFound);
    let root = root.canonicalize()?;
    // The links in `containers` are absolute, which `RESOLVE_BENEATH` refuses. So links are resolved first, and
    // `openat2` detects a link that was created since then.
    let resolved_path = root.join(path.trim_start_matches('/')).canonicalize().map_err(|_| not_found())?;
    let relative_path = Path::new(".").join(resolved_path.strip_prefix(&root).map_err(|_| not_found())?);
    // `O_PATH` neither waits for a FIFO nor starts a device.
    let (flags, resolve_flags) =
        (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
    let handle = File::from(rustix::fs::openat2(
        File::open(&root)?,
        &relative_path,
        flags,
        Mode::empty(),
        resolve_flags,
    )?);
    let (metadata, handle_path) = (handle.metadata()?, format!("/proc/self/fd/{}", handle.as_raw_fd()));
    if metadata.is_file() {
        return Ok(LogEntry::File { length: metadata.len(), file: File::open(handle_path)? });
    }
    if !metadata.is_dir() {
        return Err(not_found());
    }
    let mut lines = Vec::new();
    for entry in fs::read_dir(handle_path)? {
        let entry = entry?;
        let suffix = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
        lines.push(format!("{}{suffix}\n", entry.file_name().to_string_lossy()));
    }
    lines.sort();
    Ok(LogEntry::Directory(lines.concat()))
}
