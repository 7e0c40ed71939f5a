//! What a cluster does for its owner: notifications, backups, certificates and updates.

pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod kubeconfig_expiry;
pub(crate) mod ledger;
pub(crate) mod notifier;
pub(crate) mod settings;
mod store_records;
mod store_waits;
pub(crate) mod update_window;
pub(crate) mod volume_secrets;
