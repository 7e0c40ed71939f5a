//! Serves `kubectl logs` from the files that the runtime writes in the CRI log format.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Path as UrlPath, Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use jiff::{SignedDuration, Timestamp};
use runtime::RuntimeContainer;
use sys::DirectoryWatch;
use tokio::sync::mpsc;
use tracing::Instrument;

use super::stream_upgrade::{requests_upgrade_to, upgrade_to_websocket};
use super::websocket::relay_websocket;
use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::state_machine::pod_settings;

/// Longer lines are cut. The runtime itself splits lines at 16 KiB.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// Maximum number of log chunks that wait for a slow client.
const CHUNK_QUEUE_CAPACITY: usize = 16;
const LOG_CHUNK_BYTES: usize = 32 << 10;
/// Maximum part of a log's end that becomes a termination message, as upstream.
const TERMINATION_MESSAGE_LOG_BYTES: usize = 2048;
const TERMINATION_MESSAGE_LOG_LINES: usize = 80;

/// Query parameters of a log request, as the API server forwards them.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct LogQuery {
    follow: Option<String>,
    tail_lines: Option<u64>,
    timestamps: Option<String>,
    previous: Option<String>,
    since_seconds: Option<i64>,
    since_time: Option<String>,
    limit_bytes: Option<u64>,
    stream: Option<String>,
}

fn is_true(flag: &Option<String>) -> bool {
    matches!(flag.as_deref(), Some("true" | "1" | "t" | "T" | "True" | "TRUE" | ""))
}

pub(super) async fn serve_container_logs(
    State(node): State<Arc<LocalNode>>,
    UrlPath((namespace, pod, name)): UrlPath<(String, String, String)>,
    Query(options): Query<LogQuery>,
    request: Request,
) -> Response {
    let mut instances = match super::find_container_instances(&node, &namespace, &pod, &name).await {
        Ok(instances) => instances,
        Err(response) => return response,
    };
    // A container that is still starting may have no log file yet, and the client would get the error as its log.
    instances.retain(|container| container.started_at.is_some() || container.exit.is_some());
    let wants_previous = is_true(&options.previous);
    let selected_instance = if wants_previous {
        let is_current = |newest: &RuntimeContainer| match &newest.exit {
            Some(exit) => !will_restart(&node, &namespace, &pod, &name, exit.code),
            None => true,
        };
        instances.iter().rev().nth(usize::from(instances.last().is_some_and(is_current)))
    } else {
        instances.last()
    };
    let Some(container) = selected_instance else {
        let message = if wants_previous {
            format!("previous terminated container \"{name}\" in pod \"{pod}\" not found")
        } else {
            let reason = container_waiting_reason(&node, &namespace, &pod, &name);
            format!("container \"{name}\" in pod \"{pod}\" is waiting to start: {reason}")
        };
        return super::error_response(StatusCode::BAD_REQUEST, message);
    };
    let filter = match LogFilter::new(&options, Timestamp::now()) {
        Ok(filter) => filter,
        Err(error) => {
            return super::error_response(StatusCode::BAD_REQUEST, ErrorMessage::new(&error).to_string());
        }
    };
    let (sender, receiver) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let followed_container = is_true(&options.follow).then(|| container.id.clone());
    sys::spawn_boxed(
        stream_log(node, container.log_path.clone(), filter, followed_container, sender).in_current_span(),
    );
    if requests_upgrade_to(request.headers(), "websocket") {
        let (lines, to_client) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        sys::spawn_boxed(split_lines(receiver, lines));
        let send = |socket| relay_websocket(socket, async |_| (), to_client, |line| line);
        return upgrade_to_websocket(request, &["binary.k8s.io", "base64.binary.k8s.io"], send).await;
    }
    let chunks = futures::stream::unfold(receiver, |mut receiver| async {
        receiver.recv().await.map(|chunk| (Ok::<_, io::Error>(chunk), receiver))
    });
    ([("content-type", "text/plain")], Body::from_stream(chunks)).into_response()
}

/// Whether a container that has ended with this exit code starts again. If it does, the ended run is the
/// previous one, as `lastState` in the pod's status. Otherwise, the ended run remains the current one.
fn will_restart(node: &LocalNode, namespace: &str, pod: &str, container: &str, exit_code: i32) -> bool {
    let Some(pod) = node.find_pod(namespace, pod) else { return false };
    let settings = pod_settings::read_pod_settings(&pod, Timestamp::now());
    let mut containers = settings.containers.iter();
    pod.metadata.deletion_timestamp.is_none()
        && !settings.is_terminal
        && containers.any(|candidate| candidate.name == container && candidate.restarts_after_exit(exit_code))
}

/// Sends each line separately, because WebSocket clients show one message per line.
async fn split_lines(mut chunks: mpsc::Receiver<Bytes>, lines: mpsc::Sender<Bytes>) {
    while let Some(mut chunk) = chunks.recv().await {
        while !chunk.is_empty() {
            let end = chunk.iter().position(|byte| *byte == b'\n').map_or(chunk.len(), |index| index + 1);
            if lines.send(chunk.split_to(end)).await.is_err() {
                return;
            }
        }
    }
}

/// Returns why a container has not started, in upstream's words.
fn container_waiting_reason(node: &LocalNode, namespace: &str, pod: &str, name: &str) -> String {
    let pod = node.find_pod(namespace, pod);
    let statuses =
        pod.as_ref().and_then(|pod| pod.status.as_ref()).into_iter().flat_map(|status| {
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
        });
    let mut states = statuses.filter(|status| status.name == name).filter_map(|status| status.state.as_ref());
    let reason = states.find_map(|state| state.waiting.as_ref()?.reason.clone());
    match reason.as_deref() {
        Some("ErrImagePull") => "image can't be pulled".to_owned(),
        Some("ImagePullBackOff") => "trying and failing to pull image".to_owned(),
        _ => reason.unwrap_or_else(|| "ContainerCreating".to_owned()),
    }
}

/// Selects and formats the lines of a log that a client has requested.
#[derive(Debug, Clone)]
struct LogFilter {
    tail_lines: Option<u64>,
    since: Option<Timestamp>,
    timestamps: bool,
    stream: Option<&'static str>,
    remaining_bytes: u64,
    /// The previous log entry was partial, so the next one continues its line.
    is_in_partial_line: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("sinceTime")]
struct InvalidSinceTime(#[source] jiff::Error);

impl LogFilter {
    fn new(options: &LogQuery, now: Timestamp) -> Result<LogFilter, InvalidSinceTime> {
        let since = match (&options.since_time, options.since_seconds) {
            (Some(text), _) => Some(text.parse().map_err(InvalidSinceTime)?),
            (None, Some(seconds)) => now.checked_sub(SignedDuration::from_secs(seconds)).ok(),
            (None, None) => None,
        };
        let stream = match options.stream.as_deref() {
            Some("Stdout") => Some("stdout"),
            Some("Stderr") => Some("stderr"),
            _ => None,
        };
        Ok(LogFilter {
            tail_lines: options.tail_lines,
            since,
            timestamps: is_true(&options.timestamps),
            stream,
            remaining_bytes: options.limit_bytes.unwrap_or(u64::MAX),
            is_in_partial_line: false,
        })
    }

    /// Appends a line of the log file to `output` if it is requested. Lines that do not have the log format
    /// are damaged, and are skipped.
    fn push_line(&mut self, line: &[u8], output: &mut Vec<u8>) {
        let Some(entry) = LogEntry::parse(line) else { return };
        if self.stream.is_some_and(|stream| stream != entry.stream) {
            return;
        }
        if let Some(since) = self.since {
            match entry.time.parse::<Timestamp>() {
                Ok(time) if time >= since => {}
                _ => return,
            }
        }
        let old_length = output.len();
        if self.timestamps && !self.is_in_partial_line {
            output.extend_from_slice(entry.time.as_bytes());
            output.push(b' ');
        }
        output.extend_from_slice(entry.text);
        if !entry.is_partial {
            output.push(b'\n');
        }
        self.is_in_partial_line = entry.is_partial;
        let added_bytes = (output.len() - old_length) as u64;
        if added_bytes > self.remaining_bytes {
            output.truncate(old_length + usize::try_from(self.remaining_bytes).unwrap_or(0));
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(added_bytes);
    }

    fn is_limit_reached(&self) -> bool {
        self.remaining_bytes == 0
    }
}

/// An entry of a log file: `<time> stdout|stderr F|P <text>`. `P` marks a part of a longer line.
#[derive(Debug, PartialEq)]
struct LogEntry<'a> {
    time: &'a str,
    stream: &'a str,
    is_partial: bool,
    text: &'a [u8],
}

impl LogEntry<'_> {
    fn parse(line: &[u8]) -> Option<LogEntry<'_>> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let mut parts = line.splitn(4, |byte| *byte == b' ');
        let mut word = || std::str::from_utf8(parts.next()?).ok();
        let (time, stream, tag) = (word()?, word()?, word()?);
        if !matches!(stream, "stdout" | "stderr") {
            return None;
        }
        let is_partial = tag.split(':').any(|tag| tag == "P");
        Some(LogEntry { time, stream, is_partial, text: parts.next().unwrap_or_default() })
    }
}

/// Sends a log. If `followed_container` is set, also sends new lines until that container ends.
async fn stream_log(
    node: Arc<LocalNode>,
    path: PathBuf,
    filter: LogFilter,
    followed_container: Option<String>,
    sender: mpsc::Sender<Bytes>,
) {
    // Start to watch before reading, so that no new line is missed.
    let mut watch =
        followed_container.as_ref().and_then(|_| DirectoryWatch::new(path.parent().unwrap_or(&path)).ok());
    let (tail_lines, is_followed) = (filter.tail_lines, followed_container.is_some());
    let mut log = match sys::run_blocking(move || LogReader::open(&path, tail_lines)).await {
        Ok(reader) => RequestedLog { reader, filter, is_followed },
        Err(error) => {
            // The client sees the error, unless it has disconnected.
            let _ = sender.send(Bytes::from(format!("failed to read the log: {error}\n"))).await;
            return;
        }
    };
    let Some(id) = followed_container else {
        send_lines(log, &sender).await;
        return;
    };
    let mut exit = std::pin::pin!(node.runtime.wait_for_exit(&id));
    let mut has_ended = false;
    loop {
        log = send_lines(log, &sender).await;
        if has_ended || sender.is_closed() || log.filter.is_limit_reached() {
            return;
        }
        tokio::select! {
            () = sender.closed() => return,
            // Read once more, because the container may have written its last lines just now.
            _ = &mut exit => has_ended = true,
            () = wait_for_change(watch.as_mut()) => {}
        }
    }
}

async fn wait_for_change(watch: Option<&mut DirectoryWatch>) {
    match watch {
        Some(watch) => watch.next_event().await,
        // Without inotify, only the end of the container wakes the caller.
        None => std::future::pending().await,
    }
}

/// Sends all lines that the log has at the moment.
async fn send_lines(mut log: RequestedLog, sender: &mpsc::Sender<Bytes>) -> RequestedLog {
    loop {
        let chunk;
        (log, chunk) = sys::run_blocking(move || {
            let chunk = log.next_chunk();
            (log, chunk)
        })
        .await;
        if chunk.is_empty() || sender.send(Bytes::from(chunk)).await.is_err() {
            return log;
        }
    }
}

/// A log file and the lines of it that a client has requested.
struct RequestedLog {
    reader: LogReader,
    filter: LogFilter,
    is_followed: bool,
}

impl RequestedLog {
    /// Returns the next lines, or nothing if the log has no more at the moment.
    fn next_chunk(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        while chunk.len() < LOG_CHUNK_BYTES && !self.filter.is_limit_reached() {
            if let Some(line) = self.reader.next_line() {
                self.filter.push_line(line, &mut chunk);
            } else if !self.is_followed || !self.reader.reopen_if_rotated().unwrap_or(false) {
                break;
            }
        }
        chunk
    }
}

/// Reads whole lines of a log file that grows and is rotated.
struct LogReader {
    path: PathBuf,
    file: BufReader<std::fs::File>,
    current_line: Vec<u8>,
    next_files: Vec<PathBuf>,
}

impl LogReader {
    /// Opens a log at its beginning, or `tail_lines` lines before its end.
    fn open(path: &Path, tail_lines: Option<u64>) -> io::Result<LogReader> {
        let rotated_file = runtime::rotated_logs(path).pop();
        let mut files: Vec<PathBuf> =
            rotated_file.into_iter().chain([path.to_owned()]).filter(|path| path.exists()).collect();
        let mut start = 0;
        if let (Some(line_count), Some(newest)) = (tail_lines, files.last()) {
            let (found_count, offset) = find_last_lines(newest, line_count)?;
            start = offset;
            if found_count < line_count && files.len() > 1 {
                start = find_last_lines(&files[0], line_count - found_count)?.1;
            } else {
                files.drain(..files.len() - 1);
            }
        }
        let first_file = if files.is_empty() { path.to_owned() } else { files.remove(0) };
        let mut file = std::fs::File::open(&first_file)?;
        file.seek(SeekFrom::Start(start))?;
        Ok(LogReader {
            path: path.to_owned(),
            file: BufReader::new(file),
            current_line: Vec::new(),
            next_files: files,
        })
    }

    /// Returns the next complete line. An incomplete line is buffered until its end has been written.
    fn next_line(&mut self) -> Option<&[u8]> {
        if self.current_line.ends_with(b"\n") {
            self.current_line.clear();
        }
        loop {
            let room = MAX_LINE_BYTES.saturating_sub(self.current_line.len() as u64).max(1);
            let length = (&mut self.file).take(room).read_until(b'\n', &mut self.current_line).unwrap_or(0);
            if self.current_line.ends_with(b"\n") {
                return Some(&self.current_line);
            }
            if self.current_line.len() as u64 >= MAX_LINE_BYTES {
                // The runtime does not write lines this long, so the file is damaged.
                self.current_line.push(b'\n');
                return Some(&self.current_line);
            }
            if length == 0 {
                let next_file = (!self.next_files.is_empty()).then(|| self.next_files.remove(0))?;
                self.file = BufReader::new(std::fs::File::open(next_file).ok()?);
                self.current_line.clear();
            }
        }
    }

    /// Continues with the new file if the log was rotated. Returns whether it was.
    fn reopen_if_rotated(&mut self) -> io::Result<bool> {
        use std::os::unix::fs::MetadataExt;
        let (current_metadata, open_metadata) =
            (std::fs::metadata(&self.path)?, self.file.get_ref().metadata()?);
        if current_metadata.ino() == open_metadata.ino() {
            return Ok(false);
        }
        self.file = BufReader::new(std::fs::File::open(&self.path)?);
        self.current_line.clear();
        Ok(true)
    }
}

/// Looks for the last `line_count` lines of a log file. Returns the number of lines that were found, and the
/// offset of the first one.
fn find_last_lines(path: &Path, line_count: u64) -> io::Result<(u64, u64)> {
    let mut file = std::fs::File::open(path)?;
    let size = file.metadata()?.len();
    if line_count == 0 {
        return Ok((0, size));
    }
    let (mut offset, mut found_count) = (size, 0);
    let mut block = vec![0; 16 << 10];
    while offset > 0 {
        let length = offset.min(block.len() as u64);
        offset -= length;
        let part = &mut block[..usize::try_from(length).unwrap_or(0)];
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(part)?;
        for (index, byte) in part.iter().enumerate().rev() {
            let position = offset + index as u64;
            // The newline at the end of the file does not begin a line.
            if *byte == b'\n' && position + 1 != size {
                found_count += 1;
                if found_count == line_count {
                    return Ok((found_count, position + 1));
                }
            }
        }
    }
    Ok((found_count + u64::from(size > 0), 0))
}

/// Returns the end of a log, for a termination message and for the page of a workload.
pub fn read_log_tail(path: &Path) -> String {
    let mut output = Vec::new();
    let options = LogQuery::default();
    if let (Ok(mut reader), Ok(mut filter)) = (
        LogReader::open(path, Some(TERMINATION_MESSAGE_LOG_LINES as u64)),
        LogFilter::new(&options, Timestamp::now()),
    ) {
        while let Some(line) = reader.next_line() {
            filter.push_line(line, &mut output);
        }
    }
    let start = output.len().saturating_sub(TERMINATION_MESSAGE_LOG_BYTES);
    String::from_utf8_lossy(&output[start..]).into_owned()
}
