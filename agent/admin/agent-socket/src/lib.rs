//! The protocol of the agent's local socket: HTTP/1.1 requests with a JSON body, and responses of JSON lines.
//!
//! `bramble` serves the socket with a [`CommandServer`], and only root can open it.
//! `kube-config` sends requests with [`call_agent`].
//! Messages of both tell users what to type next, and [`command_as_root`] adapts that to the installation.

mod addon_messages;
mod address_messages;
mod agent_defaults;
mod auto_backup_messages;
mod backup_messages;
mod catch_up_messages;
mod client;
mod faults;
mod image_messages;
mod manifest_report;
mod messages;
mod notify_messages;
mod pod_path_messages;
mod problem_messages;
mod response;
mod routes;
mod server;
mod service_messages;
mod sudo_command;
mod volume_messages;

pub use addon_messages::{AddonInfo, AddonLossQuery, AddonLosses, AddonQuery, AddonRequest, AddonWorkload};
pub use address_messages::{FloatingAddressInfo, FloatingAddressList, FloatingAddressRequest};
pub use agent_defaults::{
    AGENT_CONFIG_FILE, AGENT_CONFIG_PATH, DEFAULT_API_PORT, DEFAULT_DATA_DIR, DEFAULT_KUBELET_PORT,
    DEFAULT_STATUS_PORT, NODE_STATE_FILE, node_name_or_hostname,
};
pub use auto_backup_messages::{
    AutoBackupChanges, AutoBackupRequest, AutoBackupResponse, AutoBackupStatus, AutoRestoreRequest,
    BackupRetention, BackupSnapshot, ClaimBackupStatus,
};
pub use backup_messages::{BackupRequest, RestoreRequest, describe_age};
pub use catch_up_messages::{CatchUpReport, CatchUpRequest, PartProgress};
pub use client::{AGENT_SOCKET, AgentRequestError, call_agent, request_agent_info};
pub use faults::no_leader_fault;
pub use image_messages::{ImageCommand, ImageQuery, NodeImage};
pub use manifest_report::{FindingStatus, ManifestFinding, ManifestReport, ManifestText};
pub use messages::{
    AdministratorAccessRequest, AgentInfo, AgentRole, DisableNodeRequest, EnableMasterRequest,
    EnableWorkerRequest, InfoQuery, JoinTokenRequest, KubeconfigRequest, LoadImagesRequest, PodPathQuery,
    ProblemQuery, ReleaseDataRequest, ServiceQuery,
};
pub use notify_messages::{NotificationFormat, NotifyRequest, NotifyStatus};
pub use pod_path_messages::{PodPath, PodPathProbe, PodPathResult, PodTransport};
pub use problem_messages::{ListedProblem, ProblemKey, ProblemList};
pub use response::{CommandError, CommandErrorCode, ProgressReporter};
pub use routes::AgentCommand;
pub use server::CommandServer;
pub use service_messages::{ServiceEndpoint, ServiceListener};
pub use sudo_command::{command_as_root, is_in_sudo_path};
pub use volume_messages::{
    ClaimName, DeletedVolumeSummary, OtherVolumeData, OwnVolumeQuery, VolumeCopySummary, VolumeErasureQuery,
    VolumeList, VolumeQuery, VolumeRequest, VolumeRestoreRequest, VolumeSummary,
};
