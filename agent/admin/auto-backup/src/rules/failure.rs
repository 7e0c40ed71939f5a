//! A failure in the form in which nodes exchange and store it, with its remedy.

use std::fmt;

use machine_monitor::ObjectFault;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FailureCause {
    TargetUnreachable,
    SshKeyRefused,
    RepositoryMissing,
    TargetNodeSilent,
    OwnStorage,
    TargetFull,
    WrongPassword,
    Locked,
    Damaged,
    ResticMissing,
    NoMemory,
    NodeSilent,
    NodeDiskFull,
    NodeWithoutVote,
    TooManyChanges,
    UnsupportedVolume,
    InvalidAnnotation,
    InvalidSettings,
    #[serde(other)]
    Other,
}

impl FailureCause {
    pub(crate) fn with_detail(self, detail: impl Into<String>) -> BackupFailure {
        BackupFailure { cause: self, detail: detail.into() }
    }

    /// Whether another attempt is useless until the user changes a claim.
    pub(crate) fn is_permanent(self) -> bool {
        matches!(self, Self::NodeWithoutVote | Self::UnsupportedVolume | Self::InvalidAnnotation)
    }

    /// Returns a clause that says what is wrong, and sentences that say what to do.
    fn explain(self) -> (&'static str, &'static str) {
        match self {
            Self::TargetUnreachable => (
                "the target is absent or refuses access",
                "Connect the disk or start the server, and check the credentials.",
            ),
            Self::SshKeyRefused => (
                "the server does not accept the SSH key of the backups",
                "Type `kube-config auto-backup enable TARGET`, which shows how to give the key to the server.",
            ),
            Self::RepositoryMissing => (
                "the target has no repository",
                "Mount the share, or create a repository with `kube-config auto-backup enable TARGET`.",
            ),
            Self::TargetNodeSilent => (
                "the node that has the target does not respond",
                "Start that node. If it is lost, connect the disk to another node, and type `kube-config auto-backup enable TARGET` there.",
            ),
            Self::OwnStorage => (
                "the target is on the node's own storage, and would be lost with it",
                "Mount the share, or choose another disk.",
            ),
            Self::TargetFull => (
                "the target is full",
                "Free some space there, or keep fewer backups: `kube-config auto-backup enable --keep-monthly 1`, and then `kube-config auto-backup check`.",
            ),
            Self::WrongPassword => {
                ("the password does not open the repository", "Use the recovery key of this repository.")
            }
            Self::Locked => (
                "another program has locked the repository",
                "Wait until that program has ended. The lock of a machine that has lost its power expires after 30 minutes.",
            ),
            Self::Damaged => (
                "the repository is damaged",
                "Start a new repository with `kube-config auto-backup enable TARGET`, and keep the old one until the first backup is complete.",
            ),
            Self::ResticMissing => {
                ("the node lacks restic 0.17 or newer", "Upgrade its card, or install restic from Debian 13.")
            }
            Self::NoMemory => (
                "the node has too little free memory",
                "Stop a pod on the node, or move a pod to another node.",
            ),
            Self::NodeSilent => ("a node did not respond", "Start the node if it is off."),
            Self::NodeDiskFull => {
                ("the node's disk has no room for the files", "Free some space on the node.")
            }
            Self::NodeWithoutVote => (
                "the node joined with --no-vote, so it does not get the key of the backups",
                "Use another node for commands and for volumes.",
            ),
            Self::TooManyChanges => (
                "the files change too fast to be saved at one instant",
                "Choose a quieter time with `kube-config auto-backup enable --at HH:MM`.",
            ),
            Self::UnsupportedVolume => (
                "its PersistentVolume was created by hand",
                "Put the data into a claim of the class local-path, or back it up yourself.",
            ),
            Self::InvalidAnnotation => (
                "it has an invalid annotation that begins with bramble.io/backup",
                "The annotation bramble.io/backup takes `on` or `off`.",
            ),
            Self::InvalidSettings => (
                "the Secret kube-system/bramble-backups is invalid",
                "Type `kube-config auto-backup enable --key FILE` with your recovery key.",
            ),
            Self::Other => ("an error has occurred", "`kube-config auto-backup` shows the error."),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct BackupFailure {
    pub(crate) cause: FailureCause,
    /// Can contain the names of files and servers.
    pub(crate) detail: String,
}

impl fmt::Display for BackupFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (reason, remedy) = self.cause.explain();
        match self.detail.as_str() {
            detail if self.cause == FailureCause::Other => formatter.write_str(detail),
            "" => write!(formatter, "{reason}. {remedy}"),
            detail => write!(formatter, "{reason} ({detail}). {remedy}"),
        }
    }
}

impl BackupFailure {
    /// Appends the cause to the fault's explanation, and puts the remedy before its next step.
    pub(crate) fn complete_fault(&self, fault: ObjectFault) -> ObjectFault {
        let (reason, remedy) = self.cause.explain();
        ObjectFault {
            explanation: format!("{}: {reason}.", fault.explanation),
            next_step: format!("{remedy} {}", fault.next_step),
            detail: self.detail.clone(),
            ..fault
        }
    }
}
