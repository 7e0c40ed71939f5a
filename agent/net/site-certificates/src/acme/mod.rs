//! Executes the steps of the `AcmeMachine`, one at a time.

mod causes;
mod connection;
mod dns_records;
mod http_answers;
mod order;
mod record;
mod saved_copies;
mod state;
mod worker;

pub(crate) use state::{AcmeInputs, AcmeProgress, read_clock};
pub(crate) use worker::AcmeWorker;
