//! Writes and reads the kernel's log, which appears on all consoles and later in the journal.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;

pub fn log_notice(text: &str) {
    write_kmsg(5, text);
}

pub fn log_error(text: &str) {
    write_kmsg(3, text);
}

fn write_kmsg(level: u8, text: &str) {
    // Before /dev is mounted there is no kernel log.
    match OpenOptions::new().write(true).open("/dev/kmsg") {
        Ok(mut log) => drop(log.write_all(format!("<{level}>bramble-init: {text}\n").as_bytes())),
        Err(_) => eprintln!("bramble-init: {text}"),
    }
}

/// Returns the messages of this boot, as dmesg(1) prints them.
pub fn read_messages() -> Vec<String> {
    let mut messages = Vec::new();
    let log = OpenOptions::new().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open("/dev/kmsg");
    let Ok(mut log) = log else { return messages };
    // Each read returns one record, and fails if the buffer is too small for it.
    let mut record = [0; 8192];
    loop {
        match log.read(&mut record) {
            Ok(length @ 1..) => messages.extend(format_record(&String::from_utf8_lossy(&record[..length]))),
            // EPIPE: the kernel has overwritten the next record. The next read returns the oldest one.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            _ => return messages,
        }
    }
}

/// A record is `PRIORITY,SEQUENCE,MICROSECONDS,FLAGS;TEXT`, and can have further lines with properties.
fn format_record(record: &str) -> Option<String> {
    let (fields, text) = record.lines().next()?.split_once(';')?;
    let microseconds: u64 = fields.split(',').nth(2)?.parse().ok()?;
    Some(format!("[{:5}.{:06}] {text}", microseconds / 1_000_000, microseconds % 1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_formatted_with_its_time() {
        let record = "3,412,2004567,-;mmc0: error -110; retrying\n SUBSYSTEM=mmc\n";
        assert_eq!(format_record(record).unwrap(), "[    2.004567] mmc0: error -110; retrying");
        assert_eq!(format_record("no record"), None);
    }
}
