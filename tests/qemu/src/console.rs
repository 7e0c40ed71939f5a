//! Reads the serial console of a guest, and waits for text on it.

use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use parking_lot::{Condvar, Mutex};

/// Maximum number of lines of the console that an error shows.
const SHOWN_LINES: usize = 60;

/// After one of these messages, the guest will not finish booting.
const BOOT_FAILURES: [&str; 3] =
    ["Kernel panic - not syncing", "bramble-init: cannot boot", "You are in emergency mode"];

/// Output and exit code of a command that ran on a guest's console.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestOutput {
    /// Standard output and standard error. Other messages on the console may be mixed in.
    pub text: String,
    pub code: i32,
}

#[derive(Debug, Default)]
struct ConsoleBuffer {
    text: String,
    closed: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Console {
    buffer: Arc<(Mutex<ConsoleBuffer>, Condvar)>,
}

impl Console {
    /// Reads the console in a thread until it is closed, and copies everything to the log file.
    pub fn start_reading(&self, mut reader: impl Read + Send + 'static, mut log: File) {
        let shared_buffer = self.buffer.clone();
        std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            loop {
                let count = reader.read(&mut chunk).unwrap_or(0);
                let _ = log.write_all(&chunk[..count]);
                let mut state = shared_buffer.0.lock();
                state.closed = count == 0;
                state.text.push_str(&String::from_utf8_lossy(&chunk[..count]).replace('\r', ""));
                shared_buffer.1.notify_all();
                if count == 0 {
                    return;
                }
            }
        });
    }

    /// Length of the text so far, in bytes.
    pub fn text_len(&self) -> usize {
        self.buffer.0.lock().text.len()
    }

    /// Whether the guest is off, and its console has shown `text`.
    pub fn is_closed_after(&self, text: &str) -> bool {
        let state = self.buffer.0.lock();
        state.closed && state.text.contains(text)
    }

    /// Waits until `find` returns a value for the text after the byte offset `start`.
    pub fn wait_for<T>(
        &self,
        start: usize,
        timeout: Duration,
        description: &str,
        find: impl Fn(&str) -> Option<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + timeout;
        let mut state = self.buffer.0.lock();
        loop {
            if let Some(value) = find(state.text.get(start..).unwrap_or_default()) {
                return Ok(value);
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if let Some(reason) = end_of_output_reason(&state)
                .or_else(|| remaining.is_zero().then(|| "it took too long".to_owned()))
            {
                bail!(
                    "waiting for {description} failed: {reason}. Last lines of the console:\n{}",
                    last_lines(&state.text)
                );
            }
            self.buffer.1.wait_for(&mut state, remaining);
        }
    }

    /// Waits for `text`, which follows a message that makes `wait_for` fail.
    pub fn wait_for_despite_failure(&self, text: &str, timeout: Duration) -> Result<()> {
        let mut state = self.buffer.0.lock();
        let is_waiting = |state: &mut ConsoleBuffer| !state.closed && !state.text.contains(text);
        self.buffer.1.wait_while_for(&mut state, is_waiting, timeout);
        if !state.text.contains(text) {
            bail!("the console has not shown {text:?}. Its last lines:\n{}", last_lines(&state.text));
        }
        Ok(())
    }

    /// Waits until the guest has closed the console, which means that it is off.
    pub fn wait_closed(&self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        let mut state = self.buffer.0.lock();
        while !state.closed {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                bail!(
                    "the guest does not switch off. Last lines of the console:\n{}",
                    last_lines(&state.text)
                );
            }
            self.buffer.1.wait_for(&mut state, remaining);
        }
        Ok(())
    }
}

/// Returns the reason why no more output is to be expected, if there is one.
fn end_of_output_reason(buffer: &ConsoleBuffer) -> Option<String> {
    if buffer.closed {
        return Some("the guest has switched off".to_owned());
    }
    let message = BOOT_FAILURES.iter().find(|words| buffer.text.contains(**words))?;
    Some(format!("the guest has reported {message:?}"))
}

fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
}

/// Finds the output of a command between its two marks, and its exit code after the second. The command line
/// contains each mark in two parts, so that its echo on the console does not match.
pub fn parse_marked_output(text: &str, number: u64) -> Option<GuestOutput> {
    let text: String = text.split_inclusive('\n').map(remove_log_message).collect();
    let begin = format!("<begin-{number}>\n");
    let start = text.find(&begin)? + begin.len();
    let end = text[start..].find(&format!("<end-{number}:"))? + start;
    let rest = &text[end..];
    let code = rest[rest.find(':')? + 1..].split('>').next()?;
    // The end of the mark may not have arrived yet.
    rest.find('>')?;
    Some(GuestOutput { text: text[start..end].to_owned(), code: code.parse().ok()? })
}

/// A message can interrupt a line, which then continues after the message's newline.
fn remove_log_message(line: &str) -> &str {
    let start = line.match_indices('[').map(|(index, _)| index).find(|index| is_log_message(&line[*index..]));
    &line[..start.unwrap_or(line.len())]
}

/// Whether a line is a kernel or service message, as in `[   12.345678] ...`. Such lines appear on the
/// console at any time.
fn is_log_message(line: &str) -> bool {
    let time =
        line.strip_prefix('[').and_then(|line| line.split_once("] ")).map(|(time, _)| time.trim_start());
    time.and_then(|time| time.split_once('.')).is_some_and(|(seconds, rest)| {
        rest.len() == 6 && [seconds, rest].iter().all(|part| part.bytes().all(|byte| byte.is_ascii_digit()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_read_between_the_marks() {
        let echoed_command = "# echo '<be''gin-7>'; x; echo \"<e\"\"nd-7:$?>\"\n";
        assert_eq!(parse_marked_output(echoed_command, 7), None);
        let incomplete_output = format!("{echoed_command}<begin-7>\none\ntwo\n<end-7:12");
        assert_eq!(parse_marked_output(&incomplete_output, 7), None, "the exit code is incomplete");
        let output = GuestOutput { text: "one\ntwo\n".into(), code: 12 };
        assert_eq!(parse_marked_output(&format!("{incomplete_output}>\n# "), 7), Some(output));
    }

    #[test]
    fn log_messages_are_removed_from_the_output() {
        let text = "<begin-7>[  113.609185] kube-config[288]: enabled\n\n[1] one\n[9.000001] x\n<end-7:0>";
        assert_eq!(parse_marked_output(text, 7), Some(GuestOutput { text: "[1] one\n".into(), code: 0 }));
    }

    #[test]
    fn wait_fails_when_the_console_is_closed() {
        let console = Console::default();
        let log = tempfile::tempfile().unwrap();
        console.start_reading(std::io::Cursor::new(b"hello\r\nworld".to_vec()), log);
        let position = console.wait_for(0, Duration::from_secs(60), "world", |text| text.find("world"));
        assert_eq!(position.unwrap(), 6);
        let error =
            console.wait_for(0, Duration::from_secs(60), "more", |text| text.find("more")).unwrap_err();
        assert!(error.to_string().contains("has switched off"), "{error}");
        console.wait_closed(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn wait_fails_when_the_kernel_panics() {
        let console = Console::default();
        let (reader, mut writer) = std::io::pipe().unwrap();
        console.start_reading(reader, tempfile::tempfile().unwrap());
        writer.write_all(b"[ 1.0] Kernel panic - not syncing: Attempted to kill init!\n").unwrap();
        let error =
            console.wait_for(0, Duration::from_secs(60), "a shell", |text| text.find(":~# ")).unwrap_err();
        assert!(error.to_string().contains("Kernel panic"), "{error}");
    }
}
