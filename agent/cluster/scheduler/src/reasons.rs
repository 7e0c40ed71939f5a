//! Why a node is rejected for a pod. Most texts are those of upstream. The list of problems looks for them in the pod's status.

pub const AFFINITY_NOT_MATCHED: &str = "node(s) didn't match pod affinity rules";
pub const ANTI_AFFINITY_NOT_MATCHED: &str = "node(s) didn't match pod anti-affinity rules";
pub const BIND_CONFLICT: &str = "node(s) didn't find available persistent volumes to bind";
pub const CLAIM: &str = "persistentvolumeclaim";
pub const CLAIM_IN_USE: &str = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
pub const CONSTRAINTS_NOT_MATCHED: &str = "node(s) didn't match pod topology spread constraints";
pub const EXISTING_ANTI_AFFINITY_NOT_MATCHED: &str =
    "node(s) didn't satisfy existing pods anti-affinity rules";
pub const INSUFFICIENT: &str = "Insufficient";
pub const LABELS_NOT_MATCHED: &str = "node(s) didn't match Pod's node affinity/selector";
pub const NODE_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
pub const NOT_ENOUGH_SPACE: &str = "node(s) did not have enough free storage";
pub const PORTS_IN_USE: &str = "node(s) didn't have free ports for the requested pod ports";
pub const PROVISIONING_FAILED: &str = "node(s) where the provisioner could not create a volume";
pub const TOO_MANY_PODS: &str = "Too many pods";
pub const TOPOLOGY_LABEL_MISSING: &str =
    "node(s) didn't match pod topology spread constraints (missing required label)";
pub const UNBOUND_CLAIMS: &str = "pod has unbound immediate PersistentVolumeClaims";
pub const UNSCHEDULABLE: &str = "node(s) were unschedulable";
pub const UNTOLERATED_TAINT: &str = "node(s) had untolerated taint";
pub const VOLUME_MOVING: &str = "node(s) had to wait for a volume that is being moved";
pub const WRONG_ARCHITECTURE: &str = "node(s) had architecture";
