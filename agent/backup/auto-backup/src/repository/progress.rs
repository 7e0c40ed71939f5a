//! Reads the status lines of `restic backup` and `restic restore`.

use std::io::{self, BufRead};
use std::sync::{Arc, Weak};

use agent_socket::{ByteActivity, ByteMeter, ByteProgress};
use parking_lot::Mutex;
use serde::Deserialize;

/// A node runs only one restic at a time.
static RUNNING_METER: Mutex<Weak<ByteMeter>> = Mutex::new(Weak::new());

/// restic leaves out most fields that are zero.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StatusLine {
    message_type: String,
    bytes_done: u64,
    bytes_restored: u64,
    total_bytes: u64,
    snapshot_id: Option<String>,
}

/// Returns `None` unless restic saves or downloads files on this node.
pub(crate) fn read_restic_progress() -> Option<ByteProgress> {
    RUNNING_METER.lock().upgrade()?.read()
}

fn start_meter(activity: ByteActivity) -> Arc<ByteMeter> {
    let meter = Arc::new(ByteMeter::new(activity));
    *RUNNING_METER.lock() = Arc::downgrade(&meter);
    meter
}

fn parse_lines(output: &mut dyn BufRead) -> impl Iterator<Item = StatusLine> {
    output.split(b'\n').map_while(io::Result::ok).filter_map(|line| serde_json::from_slice(&line).ok())
}

/// Returns the ID of the new snapshot. restic does not know the total, because it is told not to scan the files twice.
pub(super) fn follow_backup(output: &mut dyn BufRead, total_bytes: Option<u64>) -> Option<String> {
    let (meter, mut snapshot_id) = (start_meter(ByteActivity::Saving), None);
    for line in parse_lines(output) {
        if line.message_type == "status" {
            meter.update(line.bytes_done, total_bytes);
        }
        snapshot_id = line.snapshot_id.or(snapshot_id);
    }
    snapshot_id
}

pub(super) fn follow_restore(output: &mut dyn BufRead) {
    let meter = start_meter(ByteActivity::Downloading);
    for line in parse_lines(output).filter(|line| line.message_type == "status") {
        // The total grows while restic lists the files, and is complete when the download begins.
        meter.update(line.bytes_restored, (line.bytes_restored > 0).then_some(line.total_bytes));
    }
}
