//! The subcommands of `kube-config`.

pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod completion;
pub(crate) mod install;
pub(crate) mod machine;
pub(crate) mod uninstall;
