//! Tests that run a control plane in this process.

mod api_outage;
mod damaged_files;
