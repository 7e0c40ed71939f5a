//! What a cluster does for its owner: backups, certificates and updates.

pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod kubeconfig_expiry;
pub(crate) mod settings;
pub(crate) mod update_window;
pub(crate) mod volume_secrets;
