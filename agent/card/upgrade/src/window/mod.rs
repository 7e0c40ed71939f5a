//! Installs new releases in a weekly window: a backup first, and then one node after the other.
//!
//! The leader calls [`UpdateDirector::run_step`] repeatedly. A ConfigMap has the setting and the bundles of the running
//! update, and the Nodes have their progress. So after a reboot or a power cut, any leader continues the same update.

mod automatic;
pub(crate) mod decisions;
pub(crate) mod director;
mod fall_back;
pub(crate) mod record;
pub(crate) mod result;
mod schedule;
mod settings_section;
#[cfg(test)]
mod tests;

pub use automatic::find_node_updates;
pub use director::{HostError, UpdateDirector, UpdateHost, list_all_problems};
pub use record::{
    NodeUpdate, RunningUpdate, StoppedUpdate, UPDATE_WINDOW_STORE_KEY, UpdateWindowError, UpdateWindowRecord,
    UpdateWindowSettings, UpdateWindowState, invalid_record_fault,
};
pub use result::{UpdateBackup, UpdateOutcome, UpdateResult, failing_window_fault};
pub use schedule::{InvalidWindowError, WeeklyWindow};
pub use settings_section::{UpdateSection, change_window};
