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
    TargetSilent,
    TargetReadOnly,
    DiskUnusable,
    DiskDamaged,
    ShareUnusable,
    MountHelperMissing,
    TargetFull,
    WrongPassword,
    Locked,
    Damaged,
    Unrepaired,
    DataLost,
    Unreadable,
    DeletionRefused,
    UntrustedCertificate,
    ResticMissing,
    NoMemory,
    NodeSilent,
    NodeDiskFull,
    NodeWithoutVote,
    TooManyChanges,
    UnsupportedVolume,
    SystemPath,
    EmptyHostVolume,
    AmbiguousHostVolume,
    InvalidAnnotation,
    InvalidSettings,
    Superseded,
    #[serde(other)]
    Other,
}

impl FailureCause {
    pub(crate) fn with_detail(self, detail: impl Into<String>) -> BackupFailure {
        BackupFailure { cause: self, detail: detail.into() }
    }

    /// Whether another attempt is useless until the user changes a claim.
    pub(crate) fn is_permanent(self) -> bool {
        matches!(
            self,
            Self::NodeWithoutVote | Self::UnsupportedVolume | Self::SystemPath | Self::InvalidAnnotation
        )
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
            Self::TargetSilent => (
                "the target does not answer",
                "Start the server, or check the disk's cable and power supply.",
            ),
            Self::TargetReadOnly => (
                "the node may not write to the target",
                "Allow writing in the settings of the share. For NFS, map root to a user who may write there. Check a disk on your computer.",
            ),
            Self::DiskUnusable => (
                "the disk is connected, but cannot be mounted",
                "Check the disk on your computer, and eject it there before you unplug it. A card can use ext4, exFAT, FAT, NTFS, XFS and Btrfs.",
            ),
            Self::DiskDamaged => (
                "the disk's file system needs a check or a repair that the node cannot do",
                "Repair the disk on your computer, with `chkdsk /f` on Windows or First Aid on a Mac, and eject it there.",
            ),
            Self::ShareUnusable => (
                "the share cannot be mounted",
                "Start the server, and check the address. NFS needs an export for the node's address, and SMB needs the right user and password.",
            ),
            Self::MountHelperMissing => (
                "the node lacks the program that mounts the target",
                "Install the package nfs-common for NFS, or the package cifs-utils for SMB.",
            ),
            Self::OwnStorage => (
                "the target is on the node's own storage, and would be lost with it",
                "Mount the share, or choose another disk.",
            ),
            Self::TargetFull => (
                "the target is full",
                "`kube-config auto-backup check` deletes unfinished uploads and old backups. If the target stays full, keep fewer backups with `kube-config auto-backup enable --keep-monthly 1` and repeat the check, or give the target more space. Do not delete files within the repository.",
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
                "`kube-config auto-backup check` repairs the repository and makes a new backup. For a restore, `--at` selects an earlier backup.",
            ),
            Self::Unrepaired => (
                "the repository is damaged, and the cluster cannot complete the repair",
                "If the damage remains, choose another disk or directory with `kube-config auto-backup enable TARGET`. Keep the old repository and its recovery key.",
            ),
            Self::DataLost => (
                "earlier backups have lost data",
                "If files of the repository were moved or deleted, first put them back. Then type `kube-config auto-backup check`, which permanently removes from those backups what is still missing.",
            ),
            Self::Unreadable => (
                "a part of the repository could not be read, so its condition is unknown",
                "Check the connection and the provider's daily limits, and try again. If a disk keeps failing, choose another target and keep the old disk.",
            ),
            Self::DeletionRefused => (
                "the repository needs a repair or more space, but the server allows no deletion",
                "Allow deletions on the server for one run of `kube-config auto-backup check`.",
            ),
            Self::UntrustedCertificate => (
                "the server's certificate is from an unknown CA",
                "Type `RESTIC_CACERT=FILE kube-config auto-backup enable TARGET` with the certificate of that CA.",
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
                "To include the volume, an administrator types `kubectl annotate pv VOLUME bramble.io/backup=on`.",
            ),
            Self::SystemPath => (
                "the path of its PersistentVolume belongs to the node's system",
                "Put the data into a claim of the class local-path, or back it up yourself.",
            ),
            Self::EmptyHostVolume => (
                "its directory had files, and is now empty or missing",
                "Mount its disk, or type `kube-config volume restore CLAIM` on its node.",
            ),
            Self::AmbiguousHostVolume => {
                ("several nodes may have files in its directory", "Run its pods on one node.")
            }
            Self::InvalidAnnotation => (
                "it has an invalid annotation that begins with bramble.io/backup",
                "The annotation bramble.io/backup takes `on` or `off`.",
            ),
            Self::InvalidSettings => (
                "the Secret kube-system/bramble-backups is invalid",
                "Type `kube-config auto-backup enable --key FILE` with your recovery key.",
            ),
            Self::Superseded => (
                "a restored cluster has replaced this cluster",
                "To join the restored cluster, type `kube-config disable-node --force` and `kube-config enable-worker ADDRESS` on each old node. If the restore was a rehearsal, turn off the rehearsal instead.",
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
