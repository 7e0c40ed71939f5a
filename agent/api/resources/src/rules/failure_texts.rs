//! The parts of messages by which the list of problems recognizes a cause. Kubernetes has no field for these causes, so the
//! component that writes a message and the rule that reads it use the same constant. Most texts are those of upstream.

// The API server
pub const WEBHOOK_FAILED: &str = "failed calling webhook";
pub const SERVICE_ACCOUNT_MISSING: &str = "error looking up service account";
/// The name of the ResourceQuota that keeps pods from starting during the restore of a namespace.
pub const UNFINISHED_RESTORE: &str = "bramble-unfinished-restore";

// The kubelet
pub const NON_ROOT_REQUIRED: &str = "container has runAsNonRoot";
pub const NON_ROOT_VIOLATED: &str = "container's runAsUser breaks non-root policy";
pub const KEY_MISSING: &str = "couldn't find key";
pub const HOST_PATH_MISMATCH: &str = "hostPath type check failed";
pub const NFS: &str = "NFS";
/// The start of the name of a Node's annotation.
pub const AWAITED_DATA_PREFIX: &str = "bramble.io/awaited-data-";
pub const HTTP_PROBE_STATUS: &str = "HTTP probe failed with statuscode:";
/// The name of the resource follows.
pub const EVICTED_FOR_RESOURCE: &str = "The node was low on resource:";
pub const EMPTY_DIR_EXCEEDED: &str = "Usage of EmptyDir volume";
pub const POD_STORAGE_EXCEEDED: &str = "Pod ephemeral local storage usage exceeds the total limit";
pub const CONTAINER_STORAGE_EXCEEDED: &str = "exceeded its local ephemeral storage limit";

// The runtime
pub const PROGRAM_MISSING: &str = "executable file not found";
pub const WRONG_PROGRAM_FORMAT: &str = "exec format error";
pub const PULLS_LIMITED: &str = "accepts no requests for";
/// Follows the host of a registry or mirror.
pub const SOURCE_LACKS_IMAGE: &str = ": not found";

/// `probe` is `liveness` or `startup`.
pub fn describe_probe_restart(container: &str, probe: &str) -> String {
    format!("Container {container} failed {probe} probe, will be restarted")
}
