//! The annotation with which a node tells all others to encrypt the packets of pods.

/// Agents of 25db34d3 obey it too, whatever its value is.
pub const REQUIRED_ANNOTATION: &str = "bramble.io/encrypt-pod-traffic";
/// The value of a node that has `encrypt_pod_traffic` in its configuration.
pub const REQUIRED_BY_FILE: &str = "true";
/// The value of the other nodes after the cluster has begun to encrypt.
pub const REQUIRED_BY_DEFAULT: &str = "default";

/// Tells owners how a cluster stops to encrypt, in a sentence without a full stop.
pub const TURN_OFF_ADVICE: &str = "set `podNetwork.encryption` to false with `kubectl edit clustersettings`";
