//! Tells the owner of a cluster about its problems, through ntfy or a webhook.
//!
//! Two state machines decide what is sent and when. They do no I/O, and their time is that of a monotonic clock with any
//! origin. The leader runs [`ProblemNotifier`] on its ledger of problems. Each node that stores the cluster's state
//! runs [`OutageNotifier`], which reports that there is no leader.
//!
//! The agent saves what was sent after it was sent. A power loss between these steps repeats a message, and loses none.

mod command;
mod delivery;
mod message;
mod mute;
mod outage_notifier;
mod problem_notifier;
mod secret_url;
mod settings;
#[cfg(test)]
mod simulation;

pub use command::run_notify_command;
pub use delivery::{DeliveryError, send_heartbeat, send_notification};
pub use message::Notification;
pub use mute::{MessageFilter, MuteError, run_mute_command};
pub use outage_notifier::{OutageNotifier, OutageReport};
pub use problem_notifier::{NotificationRecord, ProblemNotifier, StoredNotificationRecord};
pub use secret_url::{InvalidUrlError, SecretUrl};
pub use settings::{
    NotificationDestination, NotificationSection, NotificationSettings, NotifyError, SETTINGS_STORE_KEY,
};
