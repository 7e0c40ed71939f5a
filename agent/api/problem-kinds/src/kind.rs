//! All kinds of problems. Reports carry a kind as its reason, so that the kinds of a newer agent pass through an older agent.

use serde::{Deserialize, Serialize};

/// The most serious severity sorts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProblemSeverity {
    /// Something does not work now.
    Down = 0,
    /// Everything works, and nothing is about to fail.
    Advice = 2,
    /// Time or another fault can stop something or lose data. Unknown severities count as this variant, which serde
    /// requires to be the last.
    #[default]
    #[serde(other)]
    AtRisk = 1,
}

impl std::fmt::Display for ProblemSeverity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Down => "down",
            Self::AtRisk => "at risk",
            Self::Advice => "advice",
        })
    }
}

const COMMAND: bool = true;
const NO_COMMAND: bool = false;

macro_rules! problem_kinds {
    ($($kind:ident = $reason:literal, $severity:ident, $has_command:ident;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum ProblemKind {
            $($kind,)*
        }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The last part of a problem's id. Users store and scrape it, so it never changes.
            pub const fn reason(self) -> &'static str {
                match self {
                    $(Self::$kind => $reason,)*
                }
            }

            /// The severity of a problem whose reporter sets no other.
            pub const fn severity(self) -> ProblemSeverity {
                match self {
                    $(Self::$kind => ProblemSeverity::$severity,)*
                }
            }

            /// Whether the remedy can have a command that repairs. Each such kind needs a drill.
            pub const fn has_command(self) -> bool {
                match self {
                    $(Self::$kind => $has_command,)*
                }
            }
        }
    };
}

problem_kinds! {
    // The cluster and its nodes
    NoLeader = "NoLeader", Down, COMMAND;
    NoSpareVoter = "NoSpareVoter", AtRisk, NO_COMMAND;
    NodeLost = "Lost", Down, COMMAND;
    NodeNotReady = "NotReady", Down, NO_COMMAND;
    NodeCordoned = "Cordoned", Down, COMMAND;
    MemoryPressure = "MemoryPressure", AtRisk, NO_COMMAND;
    PidPressure = "PIDPressure", AtRisk, NO_COMMAND;
    DiskFillsUp = "DiskFillsUp", AtRisk, NO_COMMAND;
    CardWearsOut = "CardWearsOut", AtRisk, COMMAND;
    ProcessRestarts = "ProcessRestarts", AtRisk, NO_COMMAND;
    OutsideNamesFail = "OutsideNamesFail", AtRisk, NO_COMMAND;
    PodsUnreachable = "PodsUnreachable", Down, NO_COMMAND;
    PacketLoss = "PacketLoss", AtRisk, NO_COMMAND;
    CertificateNotRenewed = "CertificateNotRenewed", AtRisk, NO_COMMAND;

    // Workloads and other objects
    PodsFail = "PodsFail", Down, COMMAND;
    Suspended = "Suspended", Advice, COMMAND;
    NoMatchingNode = "NoMatchingNode", Advice, NO_COMMAND;
    ReplicasShareNode = "ReplicasShareNode", Advice, COMMAND;
    FailedCreate = "FailedCreate", Down, NO_COMMAND;
    StaysTerminating = "StaysTerminating", AtRisk, NO_COMMAND;
    WebhookFails = "WebhookFails", Down, NO_COMMAND;
    MountFails = "MountFails", Down, COMMAND;
    KeepsWarning = "KeepsWarning", AtRisk, NO_COMMAND;
    InvalidManifest = "InvalidManifest", AtRisk, NO_COMMAND;
    ResourceNotReady = "NotReady", AtRisk, NO_COMMAND;

    // Services and sites
    RequestsFail = "RequestsFail", Down, NO_COMMAND;
    ExternalServerSilent = "ExternalServerSilent", Advice, NO_COMMAND;
    PortUnavailable = "PortUnavailable", Down, NO_COMMAND;
    NoEndpoints = "NoEndpoints", Down, NO_COMMAND;
    NoAddress = "NoAddress", Down, COMMAND;
    TargetPortClosed = "TargetPortClosed", Down, NO_COMMAND;
    WrongTargetPort = "WrongTargetPort", Down, NO_COMMAND;
    BackendNotFound = "BackendNotFound", Down, NO_COMMAND;
    InvalidBackend = "InvalidBackend", Down, NO_COMMAND;
    InvalidRule = "InvalidRule", Down, NO_COMMAND;
    InvalidSecret = "InvalidSecret", Down, NO_COMMAND;
    LocalNameTaken = "LocalNameTaken", AtRisk, NO_COMMAND;
    LocalNameNotAnnounced = "LocalNameNotAnnounced", Advice, NO_COMMAND;
    SiteRefused = "Refused", Down, NO_COMMAND;
    CertificateExpired = "CertificateExpired", Down, COMMAND;
    CertificateExpiresSoon = "CertificateExpiresSoon", AtRisk, COMMAND;
    CertificateNotIssued = "CertificateNotIssued", AtRisk, COMMAND;

    // Volumes
    VolumeFillsUp = "VolumeFillsUp", AtRisk, NO_COMMAND;
    VolumeExceedsClaim = "VolumeExceedsClaim", Down, COMMAND;
    VolumeErased = "VolumeErased", AtRisk, NO_COMMAND;
    VolumesUnprotected = "VolumesUnprotected", AtRisk, COMMAND;
    ClaimUnbound = "Unbound", Down, COMMAND;
    CopyDamaged = "CopyDamaged", AtRisk, COMMAND;
    CopyFailed = "CopyFailed", AtRisk, NO_COMMAND;
    CopyHasNoNode = "CopyHasNoNode", AtRisk, COMMAND;
    CopyOverdue = "CopyOverdue", AtRisk, NO_COMMAND;
    DataNotConfirmed = "DataNotConfirmed", AtRisk, NO_COMMAND;
    InvalidCopySettings = "InvalidCopySettings", AtRisk, NO_COMMAND;
    DeletionPending = "DeletionPending", AtRisk, COMMAND;
    EarlierDataExists = "EarlierDataExists", AtRisk, COMMAND;

    // Backups
    BackupFailed = "BackupFailed", AtRisk, COMMAND;
    BackupOverdue = "BackupOverdue", AtRisk, COMMAND;
    BackupCheckFailed = "BackupCheckFailed", AtRisk, COMMAND;
    BackupTargetShared = "BackupTargetShared", AtRisk, COMMAND;
    BackupsRepaired = "BackupsRepaired", AtRisk, COMMAND;
    HostPathNotSaved = "HostPathNotSaved", AtRisk, COMMAND;
    ImagesNotSaved = "ImagesNotSaved", Advice, COMMAND;
    NodeFilesNotSaved = "NodeFilesNotSaved", AtRisk, COMMAND;
    RestoreUnfinished = "RestoreUnfinished", Down, COMMAND;

    // Settings
    SettingsEditUndone = "SettingsEditUndone", Advice, NO_COMMAND;
    EncryptionWaits = "EncryptionWaits", Advice, NO_COMMAND;
    SettingsNotApplied = "SettingsNotApplied", AtRisk, NO_COMMAND;

    // Notifications
    HeartbeatFailing = "HeartbeatFailing", AtRisk, COMMAND;
    NotificationSettingsInvalid = "NotificationSettingsInvalid", AtRisk, COMMAND;
    NotificationsFailing = "NotificationsFailing", AtRisk, COMMAND;

    // Updates
    UpdateFailed = "UpdateFailed", AtRisk, COMMAND;
    UpdateHeldBack = "UpdateHeldBack", AtRisk, COMMAND;
    UpdateRolledBack = "UpdateRolledBack", AtRisk, COMMAND;
    UpdateWindowFailing = "UpdateWindowFailing", AtRisk, COMMAND;

    // The hardware of a node
    TooHot = "temperature", AtRisk, NO_COMMAND;
    UnderVoltage = "voltage", AtRisk, NO_COMMAND;
    NoTimeServer = "time-server", Advice, NO_COMMAND;
    ReadOnlyDisk = "read-only-disk", Down, COMMAND;
    FileSystemErrors = "file-system-errors", AtRisk, COMMAND;
    EmmcWear = "emmc-wear", AtRisk, NO_COMMAND;

    // The store of a node
    DiskFull = "disk-full", AtRisk, COMMAND;
    DiskStalled = "disk-stalled", AtRisk, NO_COMMAND;
    DiskWriteFailed = "disk", Down, NO_COMMAND;
    CommitFailed = "commit", Down, NO_COMMAND;
    ReplicaHalted = "replica", Down, NO_COMMAND;
    StoreQuota = "store-quota", AtRisk, NO_COMMAND;
    StorageKeysLost = "storage-keys", Down, COMMAND;
    NodeFilesDamaged = "node-files", AtRisk, COMMAND;

    // The agent of a node
    AgentFailed = "agent", Down, NO_COMMAND;
    StartFailed = "start", Down, NO_COMMAND;
    Starting = "starting", AtRisk, NO_COMMAND;
    ApiUnreachable = "api", Down, NO_COMMAND;
    ApiNotReady = "readyz", Down, NO_COMMAND;
    ApiOverload = "api-overload", AtRisk, NO_COMMAND;
    OwnNodeNotReady = "node-ready", Down, NO_COMMAND;
    OwnNodePressure = "pressure", AtRisk, NO_COMMAND;
    PodStartFails = "pod-start", Down, COMMAND;
    ContainersUnsupported = "containers", Down, NO_COMMAND;
    DataDirectory = "data-directory", AtRisk, COMMAND;
    MembershipLost = "membership", Down, COMMAND;
    NodeDeleted = "node-deleted", Down, COMMAND;

    // The network of a node
    NodeAddressMissing = "address", Down, NO_COMMAND;
    FloatingAddresses = "floating-addresses", AtRisk, NO_COMMAND;
    FloatingAddressHolder = "floating-address-holder", Down, COMMAND;
    DuplicateNodeAddress = "duplicate-address", Down, NO_COMMAND;
    RangeOverlap = "range-overlap", AtRisk, COMMAND;
    IngressRules = "ingress-rules", AtRisk, NO_COMMAND;
    NetworkPolicy = "network-policy", AtRisk, NO_COMMAND;
    PodEncryption = "pod-encryption", AtRisk, COMMAND;
    PodNetwork = "pod-network", Down, NO_COMMAND;
    ServicesBehind = "services", Down, NO_COMMAND;
}

impl ProblemKind {
    /// Looks up a reported reason. `NotReady` is the kind of custom resources, because nodes do not report it for nodes.
    pub fn from_reason(reason: &str) -> Option<Self> {
        Self::ALL.iter().copied().rfind(|kind| kind.reason() == reason)
    }
}

impl AsRef<str> for ProblemKind {
    fn as_ref(&self) -> &str {
        self.reason()
    }
}

#[cfg(test)]
mod tests {
    use super::ProblemSeverity::{self, Advice, AtRisk, Down};

    #[test]
    fn unknown_severity_sorts_between_the_others() {
        let mut severities: [ProblemSeverity; 3] =
            serde_json::from_str(r#"["advice", "later", "down"]"#).unwrap();
        severities.sort();
        assert_eq!(severities, [Down, AtRisk, Advice]);
    }
}
