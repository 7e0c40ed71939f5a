//! The annotations with which nodes agree to encrypt the packets of pods.

/// Agents of 25db34d3 obey it too, whatever its value is.
pub const REQUIRED_ANNOTATION: &str = "bramble.io/encrypt-pod-traffic";
/// The value of a node that has `encrypt_pod_traffic` in its configuration.
pub const REQUIRED_BY_FILE: &str = "true";
/// The value of the other nodes after the cluster has begun to encrypt.
pub const REQUIRED_BY_DEFAULT: &str = "default";
/// The public key in base64, as `wg` prints it.
pub const PUBLIC_KEY_ANNOTATION: &str = "bramble.io/wireguard-public-key";
/// Says whether all other nodes have answered through WireGuard, until the cluster encrypts.
pub const TRIAL_ANNOTATION: &str = "bramble.io/wireguard-trial";
pub const ENCRYPTION_ANNOTATIONS: [&str; 3] = [REQUIRED_ANNOTATION, PUBLIC_KEY_ANNOTATION, TRIAL_ANNOTATION];

/// Tells owners how a cluster stops to encrypt, in a sentence without a full stop.
pub const TURN_OFF_ADVICE: &str = "set `podNetwork.encryption` to false with `kubectl edit clustersettings`";
