//! Prints the progress of a command. In a terminal, one line below the messages shows bytes, rate and remaining time.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Instant;

use agent_socket::{
    AgentCommand, AgentRequestError, BYTE_PROGRESS_INTERVAL, ByteActivity, ByteMeter, ByteProgress,
    ProgressMessage, call_agent_with_progress,
};
use resources::values::time::format_human_duration;
use sys::format_size;

use super::{is_dumb_terminal, json};

const ERASE_LINE: &str = "\r\x1b[K";
/// A line that has wrapped in a narrow terminal could not be redrawn.
const DISABLE_WRAPPING: &str = "\x1b[?7l";
const ENABLE_WRAPPING: &str = "\x1b[?7h";

/// The line that is redrawn. It is on the standard error, because users redirect the output of some commands.
#[derive(Default)]
struct ProgressLine {
    is_drawn: bool,
}

impl ProgressLine {
    fn is_available() -> bool {
        io::stderr().is_terminal() && !is_dumb_terminal() && !json::is_json_requested()
    }

    fn draw(&mut self, progress: &ByteProgress) {
        let line = format!("{ERASE_LINE}{DISABLE_WRAPPING}{}{ENABLE_WRAPPING}", format_progress(progress));
        // Ctrl+C must not end the program between two parts of the line, so the line is one write.
        eprint!("{line}");
        self.is_drawn = true;
    }

    fn erase(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            eprint!("{ERASE_LINE}");
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.erase();
    }
}

/// Executes a command of the agent, and passes its messages to `print_message`.
pub(crate) async fn call_agent_and_print<C: AgentCommand>(
    socket: &Path,
    command: &C,
    mut print_message: impl FnMut(&str) + Send,
) -> Result<C::Response, AgentRequestError> {
    let mut line = ProgressLine::default();
    let print = |message| match message {
        ProgressMessage::Bytes(Some(progress)) => line.draw(&progress),
        ProgressMessage::Bytes(None) => line.erase(),
        ProgressMessage::Text(text) => {
            line.erase();
            print_message(&text);
        }
    };
    call_agent_with_progress(socket, command, ProgressLine::is_available(), print).await
}

/// Returns a function that gets the installed bytes of an update, and their total. Without a terminal, it prints one line
/// for each tenth.
pub(crate) fn create_update_printer() -> impl FnMut(u64, u64) + Send {
    let (meter, mut line) = (ByteMeter::new(ByteActivity::Installing), ProgressLine::default());
    let (is_terminal, mut next_draw, mut printed_tenths) = (ProgressLine::is_available(), Instant::now(), 0);
    move |done_bytes, total_bytes| {
        meter.update(done_bytes, Some(total_bytes));
        let Some(progress) = meter.read() else { return };
        let tenths = done_bytes * 10 / total_bytes.max(1);
        if is_terminal && Instant::now() >= next_draw {
            next_draw = Instant::now() + BYTE_PROGRESS_INTERVAL;
            line.draw(&progress);
        } else if !is_terminal && tenths > printed_tenths {
            printed_tenths = tenths;
            println!("{}", format_progress(&progress));
        }
    }
}

pub(crate) fn format_progress(progress: &ByteProgress) -> String {
    let activity = match progress.activity {
        ByteActivity::Saving => "Saving",
        ByteActivity::Downloading => "Downloading",
        ByteActivity::Copying => "Copying",
        ByteActivity::Verifying => "Verifying",
        ByteActivity::Comparing => "Comparing",
        ByteActivity::Installing => "Installing",
    };
    let total = progress.total_bytes.map(|bytes| format!(" of {}", format_size(bytes))).unwrap_or_default();
    let rate = progress.bytes_per_second.map(|rate| format!("{}/s", format_size(rate)));
    let remaining = progress
        .remaining_seconds()
        .map(|seconds| format!("{} left", format_human_duration(seconds.cast_signed())));
    format!(
        "{activity}: {}{total}, {}, {}",
        format_size(progress.done_bytes),
        rate.as_deref().unwrap_or("rate unknown"),
        remaining.as_deref().unwrap_or("time left unknown")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_rate_and_remaining_time() {
        let format = |done_bytes, total_bytes, bytes_per_second| {
            format_progress(&ByteProgress {
                activity: ByteActivity::Saving,
                done_bytes,
                total_bytes,
                bytes_per_second,
            })
        };
        assert_eq!(
            format(30 << 20, Some(90 << 20), Some(3 << 20)),
            "Saving: 30 MiB of 90 MiB, 3.0 MiB/s, 20s left"
        );
        assert_eq!(format(30 << 20, None, Some(3 << 20)), "Saving: 30 MiB, 3.0 MiB/s, time left unknown");
        assert_eq!(format(0, Some(0), None), "Saving: 0 B of 0 B, rate unknown, time left unknown");
    }
}
