//! The protocol of the agent's local socket: HTTP/1.1 requests with a JSON body, and responses of JSON lines.
//!
//! `bramble` serves the socket with a [`CommandServer`], and only root can open it.
//! `kube-config` sends requests with [`call_agent`].
//! Messages of both tell users what to type next, and [`command_as_root`] adapts that to the installation.

mod agent_defaults;
mod byte_progress;
mod client;
mod faults;
mod manifest_report;
mod messages;
mod response;
mod routes;
mod server;
mod sudo_command;

pub use agent_defaults::{
    AGENT_CONFIG_FILE, AGENT_CONFIG_PATH, DEFAULT_API_PORT, DEFAULT_DATA_DIR, DEFAULT_KUBELET_PORT,
    DEFAULT_STATUS_PORT, NODE_STATE_FILE, PUBLIC_FAILURE_FILE, PUBLIC_MISTAKES_FILE, node_name_or_hostname,
};
pub use byte_progress::{ByteActivity, ByteMeter, ByteProgress};
pub use client::{AGENT_SOCKET, AgentRequestError, call_agent, call_agent_with_progress, request_agent_info};
pub use faults::no_leader_fault;
pub use manifest_report::{FindingStatus, ManifestFinding, ManifestReport, ManifestText};
pub use messages::addon::{AddonInfo, AddonLossQuery, AddonLosses, AddonQuery, AddonRequest, AddonWorkload};
pub use messages::address::{FloatingAddressInfo, FloatingAddressList, FloatingAddressRequest};
pub use messages::auto_backup::{
    AutoBackupChanges, AutoBackupRequest, AutoBackupResponse, AutoBackupStatus, AutoRestoreRequest,
    BackupLineage, BackupLosses, BackupRetention, BackupSnapshot, ClaimBackupStatus, HistoryRelation,
};
pub use messages::backup::{BackupRequest, RestoreRequest, describe_age};
pub use messages::backup_contents::{
    BackupListQuery, BackupObjectQuery, NamespacePlanQuery, NamespacePlanStep, NamespacePlanSummary,
    NamespaceRestoreRequest,
};
pub use messages::catch_up::{CatchUpReport, CatchUpRequest, PartProgress};
pub use messages::image::{ImageCommand, ImageQuery, NodeImage};
pub use messages::key_command::KeyCommand;
pub use messages::node::{
    AdministratorAccessRequest, AgentInfo, AgentRole, DisableNodeRequest, EnableMasterRequest,
    EnableWorkerRequest, InfoQuery, JoinTokenRequest, KubeconfigRequest, LoadImagesRequest, PodPathQuery,
    ProblemQuery, ReleaseDataRequest, ServiceQuery, SignInRequest, UserKubeconfigRequest,
};
pub use messages::notify::{NotificationFormat, NotifyRequest, NotifyStatus};
pub use messages::pod_path::{PodPath, PodPathProbe, PodPathResult, PodTransport};
pub use messages::problem::{
    HistoryEntry, HistoryEntryKind, ListedProblem, MuteRequest, NodeOverview, ProblemKey, ProblemList,
    ProblemObject,
};
pub use messages::range_change::RangeChange;
pub use messages::service::{ServiceEndpoint, ServiceListener};
pub use messages::volume::{
    ClaimName, DeletedVolumeSummary, DiskSpaceRequest, OtherVolumeData, VolumeCopySummary,
    VolumeErasureQuery, VolumeList, VolumeQuery, VolumeRequest, VolumeRestoreRequest, VolumeSummary,
};
pub use response::{
    BYTE_PROGRESS_INTERVAL, CommandError, CommandErrorCode, ProgressMessage, ProgressReporter,
};
pub use routes::AgentCommand;
pub use server::CommandServer;
pub use sudo_command::{command_as_root, is_in_sudo_path};
