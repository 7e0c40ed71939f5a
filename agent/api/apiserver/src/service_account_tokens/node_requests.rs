//! Limits the tokens that a node can request to those that its pods get anyway. Otherwise a node could sign in as one of
//! its pods at any service that trusts the cluster, such as a vault.

use resources::rules::storage::ephemeral_volume_claim;
use serde_json::Value;

use crate::authorization::{AuthorizationDecision, RequestAttributes, User, authorize};
use crate::object::{array_at, object_name, str_at};
use crate::storage::ObjectStorage;

/// A role with this verb lets nodes request further audiences, which it names as its resources.
const AUDIENCE_VERB: &str = "request-serviceaccounts-token-audience";

/// Why a node gets no token, in upstream's words.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeTokenDenial {
    #[error("node requested token not bound to a pod")]
    NotBoundToPod,
    #[error("node requested token with a pod binding without a uid")]
    MissingUid,
    #[error("node requested token bound to a pod scheduled on a different node")]
    PodOfOtherNode,
    #[error("node may only request 0 or 1 audiences")]
    SeveralAudiences,
    #[error("{user} is not authorized to request tokens for audience {audience:?}")]
    OtherAudience { user: String, audience: String },
}

/// Checks the `spec` of a TokenRequest if its user is a node. `pod` is the pod to which it binds the token.
pub(super) fn check_node_token_request(
    storage: &ObjectStorage,
    user: &User,
    spec: &Value,
    pod: Option<&Value>,
    default_audience: &str,
) -> Result<(), NodeTokenDenial> {
    let Some(node) = user.node_name() else { return Ok(()) };
    let pod = pod.ok_or(NodeTokenDenial::NotBoundToPod)?;
    if str_at(spec, "/boundObjectRef/uid").is_empty() {
        return Err(NodeTokenDenial::MissingUid);
    }
    if str_at(pod, "/spec/nodeName") != node {
        return Err(NodeTokenDenial::PodOfOtherNode);
    }
    let audience = match array_at(spec, "/audiences") {
        [] => "",
        [audience] => audience.as_str().unwrap_or_default(),
        _ => return Err(NodeTokenDenial::SeveralAudiences),
    };
    if array_at(pod, "/spec/volumes")
        .iter()
        .any(|volume| volume_uses_audience(storage, pod, volume, audience))
    {
        return Ok(());
    }
    let attributes = RequestAttributes {
        verb: AUDIENCE_VERB,
        plural: if audience.is_empty() { default_audience } else { audience },
        namespace: str_at(pod, "/metadata/namespace"),
        name: str_at(pod, "/spec/serviceAccountName"),
        ..RequestAttributes::default()
    };
    match authorize(user, &attributes, storage) {
        AuthorizationDecision::Allow(_) => Ok(()),
        AuthorizationDecision::Deny(_) => {
            Err(NodeTokenDenial::OtherAudience { user: user.name.clone(), audience: audience.to_owned() })
        }
    }
}

/// Whether a volume projects a token for this audience, or has a CSI driver that asks for one.
fn volume_uses_audience(storage: &ObjectStorage, pod: &Value, volume: &Value, audience: &str) -> bool {
    let has_audience = |request: &Value| request.is_object() && str_at(request, "/audience") == audience;
    array_at(volume, "/projected/sources").iter().any(|source| has_audience(&source["serviceAccountToken"]))
        || find_csi_driver(storage, pod, volume)
            .is_some_and(|driver| array_at(&driver, "/spec/tokenRequests").iter().any(has_audience))
}

fn find_csi_driver(storage: &ObjectStorage, pod: &Value, volume: &Value) -> Option<Value> {
    let get_driver = |name: &Value| storage.get_object("storage.k8s.io", "csidrivers", "", name.as_str()?);
    let claim_name = if volume["ephemeral"].is_object() {
        ephemeral_volume_claim(object_name(pod), str_at(volume, "/name")).claim_name
    } else if let Some(name) = volume["persistentVolumeClaim"]["claimName"].as_str() {
        name.to_owned()
    } else {
        return get_driver(&volume["csi"]["driver"]);
    };
    let namespace = str_at(pod, "/metadata/namespace");
    let claim = storage.get_object("", "persistentvolumeclaims", namespace, &claim_name)?;
    let bound_volume =
        storage.get_object("", "persistentvolumes", "", claim["spec"]["volumeName"].as_str()?)?;
    get_driver(&bound_volume["spec"]["csi"]["driver"])
}
