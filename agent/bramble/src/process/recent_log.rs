//! Keeps the end of the agent's log in memory, for the status pages. It needs no journal, and no access to the card.

use std::collections::VecDeque;
use std::io;

use parking_lot::Mutex;

const MAX_LOG_BYTES: usize = 32 << 10;

/// The log of this process.
pub(crate) static RECENT_LOG: RecentLog = RecentLog(Mutex::new(VecDeque::new()));

#[derive(Default)]
pub(crate) struct RecentLog(Mutex<VecDeque<u8>>);

impl RecentLog {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(self.0.lock().make_contiguous()).into_owned()
    }
}

impl io::Write for &RecentLog {
    /// Drops whole lines from the beginning until the message fits.
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let tail = &message[message.len().saturating_sub(MAX_LOG_BYTES)..];
        let mut log = self.0.lock();
        while log.len() + tail.len() > MAX_LOG_BYTES {
            let line_length = log.iter().position(|byte| *byte == b'\n').map_or(log.len(), |end| end + 1);
            log.drain(..line_length);
        }
        log.extend(tail);
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_the_newest_whole_lines_are_kept() {
        let log = RecentLog::default();
        for number in 0..10_000 {
            (&log).write_all(format!("line {number}\n").as_bytes()).unwrap();
        }
        let text = log.text();
        assert!((MAX_LOG_BYTES - 20..=MAX_LOG_BYTES).contains(&text.len()), "{}", text.len());
        assert!(text.starts_with("line ") && text.ends_with("line 9999\n"));
        (&log).write_all(&vec![b'x'; 2 * MAX_LOG_BYTES]).unwrap();
        assert_eq!(log.text().len(), MAX_LOG_BYTES);
    }
}
