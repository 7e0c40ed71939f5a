//! Compiles the serde code of common Kubernetes types once, in this crate.
//!
//! The serde code of a Kubernetes type is generic: a pod alone needs thousands of functions. Dependent crates
//! reuse what is compiled here. Otherwise each of them would compile it again, and the agent would contain
//! each copy. rustc shares generic code in this way at all opt-levels except 2 and 3.

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet},
    batch::v1::{CronJob, Job},
    coordination::v1::Lease,
    core::v1::{
        ConfigMap, Endpoints, Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
        ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
    },
    discovery::v1::EndpointSlice,
    policy::v1::PodDisruptionBudget,
    storage::v1::StorageClass,
};
use kube_core::object::ObjectList;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Error, Value};

/// Never called. It is public because the compiler skips private functions that nothing calls.
#[doc(hidden)]
pub fn compile_json_code() {
    macro_rules! kinds { ($($kind:ident)*) => { $(let _ = instantiate_json_code::<$kind>();)* } }
    kinds! {
        ConfigMap ControllerRevision CronJob DaemonSet Deployment Endpoints EndpointSlice Event Job Lease Namespace Node
        PersistentVolume PersistentVolumeClaim Pod PodDisruptionBudget ReplicaSet ReplicationController ResourceQuota Secret
        Service ServiceAccount StatefulSet StorageClass
    }
}

fn instantiate_json_code<T: Clone + DeserializeOwned + Serialize>() -> Result<(Value, Vec<u8>), Error> {
    let object: T = serde_json::from_value(Value::Null)?;
    let _: T = serde_json::from_slice(b"")?;
    let _: ObjectList<T> = serde_json::from_slice(b"")?;
    Ok((serde_json::to_value(&object)?, serde_json::to_vec(&object)?))
}
