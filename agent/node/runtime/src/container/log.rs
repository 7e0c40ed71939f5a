//! Writes a container's log file in the CRI format, and limits its size.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A larger file is renamed to `<name>.<time>`. Only one renamed file is kept, so a container's logs take at
/// most twice this size.
const MAX_LOG_FILE_BYTES: u64 = 10 << 20;
/// Longer lines are split into several records.
const MAX_LOG_LINE_BYTES: usize = 16 << 10;

/// Permissions of log files, as in containerd. Logs can contain secrets, so other users of the host must not
/// read them.
pub const LOG_FILE_MODE: u32 = 0o640;

/// The standard stream that a log line comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogStream {
    Stdout,
    Stderr,
}

impl LogStream {
    const fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// Splits the output of one stream into log records.
#[derive(Debug)]
struct LogRecordSplitter {
    stream: LogStream,
    incomplete_line: Vec<u8>,
}

impl LogRecordSplitter {
    fn new(stream: LogStream) -> Self {
        Self { stream, incomplete_line: Vec::new() }
    }

    /// Appends the records of all complete lines to `records`. An incomplete line is kept for the next call.
    fn add_bytes(&mut self, mut bytes: &[u8], now: &str, records: &mut Vec<u8>) {
        while let Some(end) = bytes.iter().position(|b| *b == b'\n') {
            self.split_long_line(&bytes[..end], now, records);
            let line = std::mem::take(&mut self.incomplete_line);
            self.write_record('F', &line, now, records);
            bytes = &bytes[end + 1..];
        }
        self.split_long_line(bytes, now, records);
    }

    fn split_long_line(&mut self, mut bytes: &[u8], now: &str, records: &mut Vec<u8>) {
        while self.incomplete_line.len() + bytes.len() > MAX_LOG_LINE_BYTES {
            let (fitting_part, remaining_part) =
                bytes.split_at(MAX_LOG_LINE_BYTES - self.incomplete_line.len());
            self.incomplete_line.extend_from_slice(fitting_part);
            let piece = std::mem::take(&mut self.incomplete_line);
            self.write_record('P', &piece, now, records);
            bytes = remaining_part;
        }
        self.incomplete_line.extend_from_slice(bytes);
    }

    /// Writes an incomplete last line as a partial record (`P`).
    fn finish(&mut self, now: &str, records: &mut Vec<u8>) {
        if !self.incomplete_line.is_empty() {
            let piece = std::mem::take(&mut self.incomplete_line);
            self.write_record('P', &piece, now, records);
        }
    }

    fn write_record(&self, tag: char, line: &[u8], now: &str, records: &mut Vec<u8>) {
        records.extend_from_slice(format!("{now} {} {tag} ", self.stream.name()).as_bytes());
        records.extend_from_slice(line);
        records.push(b'\n');
    }
}

/// Returns the rotated files of a log, oldest first.
pub fn rotated_logs(log: &Path) -> Vec<PathBuf> {
    let (Some(directory), Some(name)) = (log.parent(), log.file_name().and_then(|name| name.to_str())) else {
        return Vec::new();
    };
    let prefix = format!("{name}.");
    let is_rotated = |path: &PathBuf| {
        path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with(&prefix))
    };
    sys::list_directory(directory).into_iter().filter(is_rotated).collect()
}

fn open_log_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(LOG_FILE_MODE).open(path)
}

#[derive(Debug)]
pub(crate) struct ContainerLog {
    path: PathBuf,
    file: Option<File>,
    size: u64,
    stdout: LogRecordSplitter,
    stderr: LogRecordSplitter,
}

impl ContainerLog {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = open_log_file(path)?;
        Ok(Self {
            path: path.to_owned(),
            size: file.metadata()?.len(),
            file: Some(file),
            stdout: LogRecordSplitter::new(LogStream::Stdout),
            stderr: LogRecordSplitter::new(LogStream::Stderr),
        })
    }

    fn splitter_of_stream(&mut self, stream: LogStream) -> &mut LogRecordSplitter {
        match stream {
            LogStream::Stdout => &mut self.stdout,
            LogStream::Stderr => &mut self.stderr,
        }
    }

    pub(crate) fn write(&mut self, stream: LogStream, bytes: &[u8], now: &str) {
        let mut records = Vec::with_capacity(bytes.len() + 64);
        self.splitter_of_stream(stream).add_bytes(bytes, now, &mut records);
        self.append_records(&records, now);
    }

    pub(crate) fn finish(&mut self, now: &str) {
        let mut records = Vec::new();
        self.stdout.finish(now, &mut records);
        self.stderr.finish(now, &mut records);
        self.append_records(&records, now);
    }

    /// Appends records to the log file. Errors are ignored, because a full disk must not stop the container.
    fn append_records(&mut self, records: &[u8], now: &str) {
        if records.is_empty() {
            return;
        }
        if self.size + records.len() as u64 > MAX_LOG_FILE_BYTES && self.size > 0 {
            self.rotate(now);
        }
        if let Some(file) = &mut self.file
            && file.write_all(records).is_ok()
        {
            self.size += records.len() as u64;
        }
    }

    /// Renames a full log file as upstream's kubelet does (`0.log.20260102-030405`), and deletes older ones.
    fn rotate(&mut self, now: &str) {
        let digits: String = now.chars().filter(char::is_ascii_digit).take(14).collect();
        let (date, time) = digits.split_at(digits.len().min(8));
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{date}-{time}"));
        let old_logs = rotated_logs(&self.path);
        if fs::rename(&self.path, &name).is_ok() {
            for old_log in old_logs.into_iter().filter(|log| log.as_os_str() != name) {
                // If the removal fails, the next rotation tries again.
                let _ = fs::remove_file(old_log);
            }
            self.file = open_log_file(&self.path).ok();
            self.size = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn format_records(chunks: &[&[u8]]) -> String {
        let mut splitter = LogRecordSplitter::new(LogStream::Stdout);
        let mut records = Vec::new();
        for chunk in chunks {
            splitter.add_bytes(chunk, "T", &mut records);
        }
        splitter.finish("T", &mut records);
        String::from_utf8(records).unwrap()
    }

    #[test]
    fn output_in_chunks_is_split_into_lines() {
        assert_eq!(
            format_records(&[b"a\nb", b"c\n\n", b"tail"]),
            "T stdout F a\nT stdout F bc\nT stdout F \nT stdout P tail\n"
        );
        let long_line = vec![b'x'; MAX_LOG_LINE_BYTES + 3];
        let records = format_records(&[&long_line, b"\n"]);
        let parts: Vec<&str> = records.lines().collect();
        assert_eq!(parts.len(), 2);
        assert!(parts[0].starts_with("T stdout P xxx") && parts[1] == "T stdout F xxx");
        // A line of exactly the maximum length is written as one record.
        assert_eq!(format_records(&[&long_line[..MAX_LOG_LINE_BYTES], b"\n"]).lines().count(), 1);
    }

    #[test]
    fn log_size_is_limited() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pod/c.log");
        let mut log = ContainerLog::open(&path).unwrap();
        let mebibyte = [&vec![b'y'; (1 << 20) - 1][..], b"\n"].concat();
        for _ in 0..35 {
            log.write(LogStream::Stderr, &mebibyte, "2026-01-01T00:00:00.000000000Z");
        }
        let names: Vec<_> = fs::read_dir(path.parent().unwrap()).unwrap().map(|e| e.unwrap()).collect();
        assert_eq!(names.len(), 2, "{names:?}");
        assert_eq!(rotated_logs(&path), [dir.path().join("pod/c.log.20260101-000000")]);
        for file in names {
            let meta = file.metadata().unwrap();
            assert!(meta.len() <= MAX_LOG_FILE_BYTES);
            assert_eq!(meta.permissions().mode() & 0o7007, 0, "other users cannot read it");
        }
    }
}
