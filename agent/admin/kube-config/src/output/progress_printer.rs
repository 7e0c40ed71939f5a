//! Prints the progress of an update to a terminal or a log.

use std::io::{IsTerminal, Write};
use std::time::Instant;

const PRINT_INTERVAL_MS: u128 = 500;

#[derive(Debug)]
pub(crate) struct ProgressPrinter {
    started: Instant,
    last_printed: Option<Instant>,
    is_terminal: bool,
    logged_tenths: u64,
}

impl ProgressPrinter {
    pub(crate) fn start() -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        Self { started: Instant::now(), last_printed: None, is_terminal, logged_tenths: 0 }
    }

    pub(crate) fn print(&mut self, done_bytes: u64, total_bytes: u64) {
        let line = format_progress(done_bytes, total_bytes, self.started.elapsed().as_secs_f64());
        if !self.is_terminal {
            // If the output is not a terminal, print only one line per 10 % of progress.
            let tenth = done_bytes * 10 / total_bytes.max(1);
            if tenth > self.logged_tenths {
                self.logged_tenths = tenth;
                println!("{line}");
            }
            return;
        }
        let now = Instant::now();
        if done_bytes < total_bytes
            && self
                .last_printed
                .is_some_and(|last_time| now.duration_since(last_time).as_millis() < PRINT_INTERVAL_MS)
        {
            return;
        }
        self.last_printed = Some(now);
        print!("\r{line:<60}{}", if done_bytes >= total_bytes { "\n" } else { "" });
        // An update continues even if its terminal is closed.
        let _ = std::io::stdout().flush();
    }
}

fn format_progress(done_bytes: u64, total_bytes: u64, seconds: f64) -> String {
    let mb = |bytes: u64| bytes as f64 / 1e6;
    let rate = mb(done_bytes) / seconds.max(0.001);
    let seconds_left =
        if rate > 0.0 { (mb(total_bytes.saturating_sub(done_bytes)) / rate).ceil() } else { 0.0 };
    format!("{:.0} of {:.0} MB, {rate:.1} MB/s, {seconds_left:.0} s left", mb(done_bytes), mb(total_bytes))
}

#[cfg(test)]
mod tests {
    #[test]
    fn progress_has_rate_and_remaining_time() {
        assert_eq!(super::format_progress(30_000_000, 90_000_000, 10.0), "30 of 90 MB, 3.0 MB/s, 20 s left");
        assert_eq!(super::format_progress(0, 0, 0.0), "0 of 0 MB, 0.0 MB/s, 0 s left");
    }
}
