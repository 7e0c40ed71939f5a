//! Connects the ledger and the notifiers, which do no I/O, to this node's replica, to the other nodes and to the internet.

mod down_times;
mod ledger;
mod notifier;
mod store_records;

pub use ledger::LedgerService;
pub use notifier::{NotifierTask, OwnOutageReport, is_notifier_problem};
