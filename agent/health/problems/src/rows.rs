//! The rows of the tables on the page. Each API object is reduced to a row when it arrives. Environment
//! variables, volumes and annotations are dropped, so the page cannot show them by mistake.

mod cron_job;
mod endpoint_slice;
mod event;
mod gateway;
mod ingress;
mod node;
mod pod;
mod pod_health;
mod pod_resources;
mod service;
mod site_address;
mod volume;
mod workload;

pub use cron_job::CronJobRow;
pub use endpoint_slice::EndpointSliceRow;
pub use event::EventRow;
pub use gateway::{GatewayRow, HttpListener, HttpRouteRow};
pub use ingress::IngressRow;
pub use node::NodeRow;
pub use pod::{PodOwner, PodRow};
pub(crate) use pod_health::RepeatedCrash;
pub use service::ServiceRow;
use site_address::valid_port;
pub use site_address::{SiteAddress, SiteHost, SiteScheme, matches_host_pattern};
pub use volume::{ClaimRow, VolumeRow};
pub(crate) use workload::RolloutState;
pub use workload::{
    DaemonSetRow, DeploymentRow, JobProgress, JobRow, JobState, ReplicatedWorkload, StatefulSetRow,
};

use kube_core::Resource;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// The color of a status on the page. The text shows the status too, so color is never the only information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusStyle {
    Healthy,
    /// Changing, or only partly ready.
    InProgress,
    /// Needs the attention of an administrator.
    Problem,
    /// Finished, or purely informational.
    Inactive,
}

impl StatusStyle {
    /// The class in `style.css`.
    pub fn css_class(self) -> &'static str {
        match self {
            Self::Healthy => "good",
            Self::InProgress => "busy",
            Self::Problem => "bad",
            Self::Inactive => "quiet",
        }
    }
}

/// Whether a working API can refuse to list a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KindAvailability {
    Always,
    /// The cluster may not have the definition of the kind. It then has no objects.
    MayBeMissing,
}

/// A row of a table, made from one API object.
pub trait TableRow: Clone + PartialEq + Send + Sync + 'static {
    type Object: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + 'static;
    const AVAILABILITY: KindAvailability = KindAvailability::Always;

    /// Extracts everything that the page shows of the object.
    fn new(object: &Self::Object) -> Self;
}
