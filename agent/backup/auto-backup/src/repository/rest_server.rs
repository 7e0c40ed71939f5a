//! Serves a directory with restic's REST protocol, so that all nodes can use the disk of one node. The directory has the
//! layout of a local repository. restic's own server is not used, because it would add a second Go program to each card
//! and its memory to each backup.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper_util::rt::TokioIo;
use local_volumes::PeerStream;
use rustix::fs::Advice;
use rustix::io::Errno;
use serde_json::{Value, json};
use sys::ignore_missing;

use super::directory::{RepositoryDirectory, remove_durably, write_durably};
use crate::rules::messages::BAD_SECTOR_TEXT;

const FILE_TYPES: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
/// Has the files that are being written. restic ignores this directory.
const UPLOADS_DIRECTORY: &str = "uploads";
/// The largest pack that restic can be configured to write. Those of Bramble have about 4 MiB.
const MAX_FILE_BYTES: usize = 128 << 20;
/// restic has to write a lock and an index before it can delete data, so packs leave this much free.
const RESERVED_BYTES: u64 = 16 << 20;

/// The caller has authenticated the client.
pub(crate) async fn serve_repository(stream: Box<dyn PeerStream>, directory: Arc<RepositoryDirectory>) {
    let service = hyper::service::service_fn(|request| {
        let directory = directory.clone();
        async move {
            Ok::<_, Infallible>(
                handle_request(request, directory).await.unwrap_or_else(describe_error).map(Full::new),
            )
        }
    });
    // restic reports a connection that has failed.
    let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

async fn handle_request(
    request: Request<Incoming>,
    directory: Arc<RepositoryDirectory>,
) -> io::Result<Response<Bytes>> {
    let (request, body) = request.into_parts();
    let (mut body, mut content) = (Limited::new(body, MAX_FILE_BYTES), Vec::new());
    while let Some(frame) = body.frame().await {
        content.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
    }
    sys::run_at_low_priority("backup-file", move || answer_request(&directory.path, &request, &content))
        .await?
}

fn describe_error(error: io::Error) -> Response<Bytes> {
    let mut response = Response::default();
    *response.status_mut() = match error.kind() {
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::UnexpectedEof => StatusCode::RANGE_NOT_SATISFIABLE,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StatusCode::INSUFFICIENT_STORAGE,
        _ => {
            tracing::warn!(%error, "cannot access repository of backups");
            // After a status of 500, restic would try a disk that was unplugged for 15 minutes.
            StatusCode::FORBIDDEN
        }
    };
    response
}

fn is_file_name(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn answer_request(root: &Path, request: &Parts, content: &[u8]) -> io::Result<Response<Bytes>> {
    let segments: Vec<&str> = request.uri.path().split('/').filter(|segment| !segment.is_empty()).collect();
    let path = match (&request.method, &segments[..]) {
        (&Method::POST, []) => {
            FILE_TYPES.iter().try_for_each(|name| fs::create_dir_all(root.join(name)))?;
            rustix::fs::syncfs(File::open(root)?)?;
            return Ok(Response::default());
        }
        (&Method::GET, [file_type]) if FILE_TYPES.contains(file_type) => {
            let body = json!(list_files(&root.join(file_type))?).to_string();
            let response =
                Response::builder().header(header::CONTENT_TYPE, "application/vnd.x.restic.rest.v2");
            return response.body(body.into()).map_err(io::Error::other);
        }
        (_, ["config"]) => root.join("config"),
        (_, ["data", name]) if is_file_name(name) => root.join("data").join(&name[..2]).join(name),
        (_, [file_type, name]) if FILE_TYPES.contains(file_type) && is_file_name(name) => {
            root.join(file_type).join(name)
        }
        _ => return Err(ErrorKind::NotFound.into()),
    };
    match request.method {
        Method::GET if segments[0] == "data" => read_pack(root, &path, request),
        Method::GET | Method::HEAD => read_file(&path, request),
        Method::POST => write_file(root, &path, content).map(|()| Response::default()),
        // Pruning relies on the order of its deletions.
        Method::DELETE => remove_durably(&path).map(|()| Response::default()),
        _ => Err(ErrorKind::Unsupported.into()),
    }
}

fn list_files(directory: &Path) -> io::Result<Vec<Value>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match (ignore_missing(entry.metadata())?, entry.file_name().to_str()) {
            (Some(file), Some(name)) if file.is_dir() && name.len() == 2 => {
                files.extend(list_files(&entry.path())?)
            }
            (Some(file), Some(name)) if is_file_name(name) => {
                files.push(json!({"name": name, "size": file.len()}))
            }
            _ => {}
        }
    }
    Ok(files)
}

/// Tells a bad sector from a disk that is gone, so that a restore can continue with the other files.
fn read_pack(root: &Path, path: &Path, request: &Parts) -> io::Result<Response<Bytes>> {
    for _ in 0..2 {
        match read_file(path, request) {
            Err(error)
                if matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG)
                ) =>
            {
                let config = File::open(root.join("config"))?;
                rustix::fs::fadvise(&config, 0, None, Advice::DontNeed)?;
                config.read_exact_at(&mut [0], 0)?;
            }
            result => return result,
        }
    }
    let reason = ReasonPhrase::from_static(BAD_SECTOR_TEXT.as_bytes());
    Response::builder()
        .status(StatusCode::FORBIDDEN)
        .extension(reason)
        .body(Bytes::new())
        .map_err(io::Error::other)
}

fn read_file(path: &Path, request: &Parts) -> io::Result<Response<Bytes>> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    if request.method == Method::HEAD {
        return Response::builder()
            .header(header::CONTENT_LENGTH, size)
            .body(Bytes::new())
            .map_err(io::Error::other);
    }
    let range = request.headers.get(header::RANGE);
    let range = range.and_then(|value| value.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
    let (first, last) = range.unwrap_or_default();
    let (start, end) =
        (first.parse().unwrap_or(0), last.parse().map_or(size, |last: u64| last.saturating_add(1)));
    let length = end.checked_sub(start).and_then(|length| usize::try_from(length).ok());
    let mut content =
        vec![0; length.filter(|length| *length <= MAX_FILE_BYTES).ok_or(ErrorKind::UnexpectedEof)?];
    file.read_exact_at(&mut content, start)?;
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    Response::builder().status(status).body(content.into()).map_err(io::Error::other)
}

/// Fails unless the parent exists, so nothing is written below the mount point of a share that has been unmounted.
fn ensure_directory(path: PathBuf) -> io::Result<PathBuf> {
    match fs::create_dir(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        result => result.and_then(|()| sys::sync_parent_directory(&path))?,
    }
    Ok(path)
}

fn write_file(root: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let disk = rustix::fs::statvfs(root)?;
    let is_full = disk.f_blocks > 0 && disk.f_bavail * disk.f_frsize < RESERVED_BYTES + content.len() as u64;
    if is_full && path.starts_with(root.join("data")) {
        return Err(ErrorKind::StorageFull.into());
    }
    // Another config would make all backups unreadable.
    if path.ends_with("config") && path.try_exists()? {
        return Err(ErrorKind::AlreadyExists.into());
    }
    // A check of the file system can remove any directory.
    if path.starts_with(root.join("data")) {
        ensure_directory(root.join("data"))?;
    }
    ensure_directory(path.parent().unwrap_or(root).to_owned())?;
    let uploads = ensure_directory(root.join(UPLOADS_DIRECTORY))?;
    for upload in sys::list_directory(&uploads) {
        let age = upload.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
        // A power cut has left this file.
        if age.is_some_and(|age| age.as_secs() > 24 * 3600) {
            ignore_missing(fs::remove_file(upload))?;
        }
    }
    let upload = uploads.join(format!("{:016x}", rand::random::<u64>()));
    write_durably(path, &upload, content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_an_existing_repository_are_served() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let (root, name) = (directory.path().join("repository"), "ab".repeat(32));
        let send = |method: &str, path: &str, range: &str| {
            let request = Request::builder().method(method).uri(path).header(header::RANGE, range);
            let response = answer_request(&root, &request.body(()).unwrap().into_parts().0, b"content");
            let response = response.unwrap_or_else(describe_error);
            (response.status().as_u16(), String::from_utf8(response.into_body().into()).unwrap())
        };
        let pack = format!("/data/{name}");
        assert_eq!(send("POST", &pack, "").0, 404);
        assert_eq!(
            ["/?create=true", "/config", "/config", &pack].map(|path| send("POST", path, "").0),
            [200, 200, 403, 200]
        );
        fs::remove_dir_all(root.join("data")).unwrap();
        assert_eq!(send("POST", &pack, "").0, 200);
        fs::write(root.join("data/ab/.DS_Store"), "").unwrap();
        assert_eq!(send("GET", "/data/", "").1, format!(r#"[{{"name":"{name}","size":7}}]"#));
        assert_eq!(send("GET", &pack, "bytes=1-2"), (206, "on".to_owned()));
        assert_eq!(send("GET", &pack, "bytes=1-7").0, 416);
        for path in ["/keys/../config", "/../repository/config", "/data/ab"] {
            assert_eq!(send("GET", path, "").0, 404, "{path}");
        }
    }
}
