//! A failure in the form in which nodes exchange and store it, with its remedy.

use std::fmt;

use cluster_settings::{KIND, OBJECT_NAME};
use problem_kinds::{ObjectFault, OwnerInput, PhysicalTask, Remedy, RemedyCommand};
use serde::{Deserialize, Serialize};

pub(crate) const RUN_COMMAND: &str = "kube-config auto-backup run";
pub(crate) const CHECK_COMMAND: &str = "kube-config auto-backup check";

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
    /// The detail is the name of the PersistentVolume. Older agents leave it empty.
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

    /// Returns a clause that says what is wrong.
    fn explain(self) -> &'static str {
        match self {
            Self::TargetUnreachable => "the target is absent or refuses access",
            Self::SshKeyRefused => "the server does not accept the SSH key of the backups",
            Self::RepositoryMissing => "the target has no repository",
            Self::TargetNodeSilent => "the node that has the target does not respond",
            Self::TargetSilent => "the target does not answer",
            Self::TargetReadOnly => "the node may not write to the target",
            Self::DiskUnusable => "the disk is connected, but cannot be mounted",
            Self::DiskDamaged => "the disk's file system needs a check or a repair that the node cannot do",
            Self::ShareUnusable => "the share cannot be mounted",
            Self::MountHelperMissing => "the node lacks the program that mounts the target",
            Self::OwnStorage => "the target is on the node's own storage, and would be lost with it",
            Self::TargetFull => "the target is full",
            Self::WrongPassword => "the password does not open the repository",
            Self::Locked => "another program has locked the repository",
            Self::Damaged => "the repository is damaged",
            Self::Unrepaired => "the repository is damaged, and the cluster cannot complete the repair",
            Self::DataLost => "earlier backups have lost data",
            Self::Unreadable => "a part of the repository could not be read, so its condition is unknown",
            Self::DeletionRefused => {
                "the repository needs a repair or more space, but the server allows no deletion"
            }
            Self::UntrustedCertificate => "the server's certificate is from an unknown CA",
            Self::ResticMissing => "the node lacks restic 0.17 or newer",
            Self::NoMemory => "the node has too little free memory",
            Self::NodeSilent => "a node did not respond",
            Self::NodeDiskFull => "the node's disk has no room for the files",
            Self::NodeWithoutVote => {
                "the node joined with --no-vote, so it does not get the key of the backups"
            }
            Self::TooManyChanges => "the files change too fast to be saved at one instant",
            Self::UnsupportedVolume => "its PersistentVolume was created by hand",
            Self::SystemPath => "the path of its PersistentVolume belongs to the node's system",
            Self::EmptyHostVolume => "its directory had files, and is now empty or missing",
            Self::AmbiguousHostVolume => "several nodes may have files in its directory",
            Self::InvalidAnnotation => "it has an invalid annotation that begins with bramble.io/backup",
            Self::InvalidSettings => "the Secret kube-system/bramble-backups is invalid",
            Self::Superseded => "a restored cluster has replaced this cluster",
            Self::Other => "an error has occurred",
        }
    }

    /// Returns the steps that come before another attempt.
    fn first_steps(self) -> Remedy {
        let remedy = Remedy::new();
        match self {
            Self::TargetUnreachable => remedy.physical(
                "Connect the disk or start the server, and check the credentials.",
                PhysicalTask::CheckServer,
            ),
            Self::SshKeyRefused => remedy.run(
                "Set the same target again, which shows how to give the key to the server",
                set_target_command(),
            ),
            Self::RepositoryMissing => remedy.physical(
                "Connect the disk or mount the share that has the backups.",
                PhysicalTask::CheckServer,
            ),
            Self::TargetNodeSilent => remedy.physical("Start that node.", PhysicalTask::PowerOn),
            Self::TargetSilent => remedy.physical(
                "Start the server, or check the disk's cable and power supply.",
                PhysicalTask::CheckServer,
            ),
            Self::TargetReadOnly => remedy.physical(
                "Allow writing in the settings of the share. For NFS, map root to a user who may write \
                 there. Check a disk on your computer.",
                PhysicalTask::CheckServer,
            ),
            Self::DiskUnusable => remedy.physical(
                "Check the disk on your computer, and eject it there before you unplug it. A card can \
                 use ext4, exFAT, FAT, NTFS, XFS and Btrfs.",
                PhysicalTask::ReconnectDisk,
            ),
            Self::DiskDamaged => remedy.physical(
                "Repair the disk on your computer, with `chkdsk /f` on Windows or First Aid on a Mac, \
                 and eject it there.",
                PhysicalTask::ReconnectDisk,
            ),
            Self::ShareUnusable => remedy.physical(
                "Start the server, and check the address. NFS needs an export for the node's address, \
                 and SMB needs the right user and password.",
                PhysicalTask::CheckServer,
            ),
            Self::MountHelperMissing => {
                remedy.advise("Install the package nfs-common for NFS, or the package cifs-utils for SMB.")
            }
            Self::OwnStorage => {
                remedy.physical("If the target is a share, mount the share.", PhysicalTask::CheckServer)
            }
            Self::TargetFull => remedy.run(
                "Do not delete files within the repository. Let the cluster delete unfinished uploads \
                 and expired backups",
                CHECK_COMMAND,
            ),
            Self::WrongPassword => remedy.advise("Use the recovery key of this repository."),
            Self::Locked => remedy.advise(
                "Wait until that program has ended. The lock of a machine that has lost its power \
                 expires after 30 minutes.",
            ),
            Self::Damaged => remedy
                .advise("For a restore, `--at` selects an earlier backup.")
                .run("Repair the repository, which also makes a new backup", CHECK_COMMAND),
            Self::Unrepaired => remedy.physical(
                "Check the target, and give it more space if it is full.",
                PhysicalTask::CheckServer,
            ),
            Self::DataLost => remedy
                .physical(
                    "If files of the repository were moved or deleted, first put them back.",
                    PhysicalTask::CheckServer,
                )
                .then_run(
                    "Then repeat the check, which permanently removes from those backups what is still \
                 missing",
                    CHECK_COMMAND,
                ),
            Self::Unreadable => remedy
                .physical("Check the connection and the provider's daily limits.", PhysicalTask::CheckServer),
            Self::DeletionRefused => remedy
                .physical("Allow deletions on the server for one check.", PhysicalTask::CheckServer)
                .then_run("Then start the check", CHECK_COMMAND),
            Self::UntrustedCertificate => remedy.run(
                "If the CA is yours, set the target again with the certificate of the CA",
                RemedyCommand::new("env")
                    .prefixed_input("RESTIC_CACERT=", OwnerInput::CertificateFile)
                    .words("kube-config auto-backup enable")
                    .input(OwnerInput::BackupTarget),
            ),
            Self::ResticMissing => remedy.advise("Upgrade its card, or install restic from Debian 13."),
            Self::NoMemory => remedy.advise("Stop a pod on the node, or move a pod to another node."),
            Self::NodeSilent => remedy.physical("Start the node if it is off.", PhysicalTask::PowerOn),
            Self::NodeDiskFull => {
                remedy.physical("Free some space on the node.", PhysicalTask::FreeDiskSpace)
            }
            Self::NodeWithoutVote => remedy.advise("Use another node for commands and for volumes."),
            Self::TooManyChanges => remedy.correct_object(
                "Set a quieter time in spec.backups.time of the ClusterSettings.",
                KIND,
                "",
                OBJECT_NAME,
            ),
            Self::UnsupportedVolume => remedy
                .advise("To include the volume, annotate the PersistentVolume with `bramble.io/backup=on`."),
            Self::SystemPath => {
                remedy.advise("Put the data into a claim of the class local-path, or back it up yourself.")
            }
            Self::EmptyHostVolume => remedy.physical(
                "Mount its disk. If the files are lost, restore the claim on its node.",
                PhysicalTask::ReconnectDisk,
            ),
            Self::AmbiguousHostVolume => remedy.advise("Run its pods on one node."),
            Self::InvalidAnnotation => remedy.advise("The annotation bramble.io/backup takes `on` or `off`."),
            Self::InvalidSettings => remedy.run(
                "Set up the backups again with your recovery key",
                RemedyCommand::new("kube-config auto-backup enable --key").input(OwnerInput::KeyFile),
            ),
            Self::Superseded => remedy.advise("If the restore was a rehearsal, turn off the rehearsal."),
            Self::Other => remedy.inspect("Read the error", "kube-config auto-backup"),
        }
    }

    /// Returns the steps that give up backups or the target, and so come only after another attempt has failed.
    fn last_resort(self) -> Remedy {
        let change_target = |text| Remedy::new().run(text, set_target_command());
        match self {
            Self::TargetFull => Remedy::new()
                .physical("If the target stays full, give it more space.", PhysicalTask::CheckServer)
                .run(
                    "Otherwise give up the older monthly backups",
                    "kube-config auto-backup enable --keep-monthly 1",
                )
                .then_run("Then delete them", CHECK_COMMAND),
            Self::RepositoryMissing => change_target("If the backups are lost, create a new repository"),
            Self::TargetNodeSilent => change_target(
                "If the node is lost, connect the disk to another node, and set the target there",
            ),
            Self::Superseded => Remedy::new()
                .run(
                    "Only if the restored cluster is the real cluster, take each old node out",
                    "kube-config disable-node --force",
                )
                .then_run(
                    "Then join each old node to the restored cluster",
                    RemedyCommand::new("kube-config enable-worker").input(OwnerInput::NodeAddress),
                ),
            Self::OwnStorage => change_target("Otherwise choose another disk"),
            Self::Unrepaired | Self::Unreadable => change_target(
                "If the target keeps failing, keep it and its recovery key, and choose another target",
            ),
            _ => Remedy::new(),
        }
    }
}

fn set_target_command() -> RemedyCommand {
    RemedyCommand::new("kube-config auto-backup enable").input(OwnerInput::BackupTarget)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct BackupFailure {
    pub(crate) cause: FailureCause,
    /// Can contain the names of files and servers.
    pub(crate) detail: String,
}

impl fmt::Display for BackupFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (reason, remedy) =
            (self.cause.explain(), self.first_steps().followed_by(self.cause.last_resort()));
        match self.detail.as_str() {
            detail if self.cause == FailureCause::Other => formatter.write_str(detail),
            "" => write!(formatter, "{reason}. {remedy}"),
            detail => write!(formatter, "{reason} ({detail}). {remedy}"),
        }
    }
}

impl BackupFailure {
    fn first_steps(&self) -> Remedy {
        match (self.cause, self.detail.as_str()) {
            (FailureCause::UnsupportedVolume, volume) if !volume.is_empty() => Remedy::new().run(
                "Include the volume in the backups",
                RemedyCommand::new("kubectl annotate --overwrite pv").arg(volume).arg("bramble.io/backup=on"),
            ),
            (cause, _) => cause.first_steps(),
        }
    }

    /// Appends the cause to the fault's explanation, and puts the remedy before the fault's own steps.
    pub(crate) fn complete_fault(&self, fault: ObjectFault, retry_command: &'static str) -> ObjectFault {
        let (mut remedy, retry) = (self.first_steps(), RemedyCommand::new(retry_command));
        // A second check accepts the loss of data that the first check has only reported.
        if remedy.steps.iter().all(|step| step.command() != Some(&retry)) {
            remedy = remedy.then_run("Then try again", retry);
        }
        let remedy = remedy.followed_by(self.cause.last_resort()).followed_by(fault.remedy());
        let explanation = format!("{}: {}.", fault.explanation, self.cause.explain());
        fault.with_explanation(explanation).with_remedy(remedy).with_detail(&self.detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_commands(cause: FailureCause, retry_command: &'static str) -> Vec<String> {
        let remedy = cause.with_detail("").complete_fault(ObjectFault::default(), retry_command).remedy();
        remedy.steps.iter().filter_map(|step| step.command().map(ToString::to_string)).collect()
    }

    #[test]
    fn damaged_repository_is_not_checked_twice() {
        assert_eq!(list_commands(FailureCause::Damaged, CHECK_COMMAND), [CHECK_COMMAND]);
    }

    #[test]
    fn target_is_given_up_only_after_another_attempt() {
        let commands = list_commands(FailureCause::RepositoryMissing, RUN_COMMAND);
        assert_eq!(commands, [RUN_COMMAND, "kube-config auto-backup enable TARGET"]);
    }
}
