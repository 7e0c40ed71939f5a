//! The route and the response of each request.

use crate::{KeyCommand, RangeChange};
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::*;

/// A request to the agent. Several types can share a route if their JSON differs.
pub trait AgentCommand: Serialize + DeserializeOwned + Send + Sync + 'static {
    const ROUTE: &'static str;
    const METHOD: Method = Method::POST;
    type Response: Serialize + DeserializeOwned;
}

impl AgentCommand for InfoQuery {
    const ROUTE: &'static str = "/info";
    const METHOD: Method = Method::GET;
    type Response = AgentInfo;
}

macro_rules! routes {
    ($($request:ty => $route:literal -> $response:ty,)*) => {$(
        impl AgentCommand for $request {
            const ROUTE: &'static str = $route;
            type Response = $response;
        }
    )*};
}

// A `String` is text for the user, unless the request describes another response.
routes! {
    AddonLossQuery => "/addons/losses" -> AddonLosses,
    AddonQuery => "/addons" -> Vec<AddonInfo>,
    AddonRequest => "/addons" -> (),
    AdministratorAccessRequest => "/administrator-access" -> String,
    AutoBackupRequest => "/auto-backup" -> AutoBackupResponse,
    AutoRestoreRequest => "/auto-backup/restore" -> (),
    BackupListQuery => "/auto-backup/list" -> Vec<BackupSnapshot>,
    BackupObjectQuery => "/auto-backup/objects" -> String,
    BackupRequest => "/backup" -> String,
    CatchUpRequest => "/catch-up" -> CatchUpReport,
    DisableNodeRequest => "/disable-node" -> String,
    DiskSpaceRequest => "/disk-space" -> (),
    EnableMasterRequest => "/enable-master" -> String,
    EnableWorkerRequest => "/enable-worker" -> String,
    FloatingAddressRequest => "/floating-addresses" -> FloatingAddressList,
    ImageCommand => "/image-command" -> (),
    ImageQuery => "/image-command" -> Vec<NodeImage>,
    KeyCommand => "/key-command" -> Vec<String>,
    KubeconfigRequest => "/kubeconfig" -> String,
    LoadImagesRequest => "/load" -> Vec<String>,
    MuteRequest => "/problems/mute" -> Vec<String>,
    NamespacePlanQuery => "/auto-backup/namespace-plan" -> NamespacePlanSummary,
    NamespaceRestoreRequest => "/auto-backup/namespace" -> (),
    NotifyRequest => "/notify" -> NotifyStatus,
    PodPathQuery => "/pod-paths" -> Vec<PodPath>,
    ProblemQuery => "/problems" -> ProblemList,
    RangeChange => "/ranges" -> String,
    ReleaseDataRequest => "/release-data" -> (),
    RestoreRequest => "/restore" -> String,
    ServiceQuery => "/services" -> Vec<ServiceListener>,
    SignInRequest => "/sign-in" -> String,
    UserKubeconfigRequest => "/user-kubeconfig" -> String,
    JoinTokenRequest => "/token" -> String,
    VolumeErasureQuery => "/volumes" -> Vec<DeletedVolumeSummary>,
    VolumeQuery => "/volumes" -> VolumeList,
    VolumeRequest => "/volumes" -> (),
    VolumeRestoreRequest => "/volumes" -> (),
}
