//! Creates and verifies service account tokens, from a `TokenRequest` or in a Secret.
//!
//! The signing key is in the store, but no API path leads to it. A token is valid while the objects it is
//! bound to exist: the service account, and the pod, Secret or node that it names.

pub(crate) mod jwt;
mod node_requests;

use crate::authorization::User;
use crate::object::{self, array_at, object_name, str_at};
use crate::status::{Result, Status, describe_error};
use crate::storage::ObjectStorage;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use resources::StatusCause;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::{CommitError, KvWrite, Precondition, Revision, Txn};
use subtle::ConstantTimeEq;
use tokio::sync::watch;

pub(crate) use jwt::SigningKeyError;
use jwt::{JwtError, TokenSigner};
use node_requests::check_node_token_request;

/// Store key of the key that signs tokens of service accounts. The API server creates a new one if it is missing.
pub const SERVICE_ACCOUNT_STORE_KEY: &str = "/bramble/service-account-key";
/// Issuer of tokens in Secrets, which never expire.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";
/// The type of Secrets that contain a service account token.
const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
/// Allowed difference between clocks in seconds.
const CLOCK_SKEW_SECONDS: i64 = 60;
const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_TOKEN_SECONDS: i64 = 1 << 32;
const DEFAULT_TOKEN_SECONDS: i64 = 3600;
/// The lifetime in the token volume that each pod gets. As upstream, the odd number marks the token for an extension.
pub(crate) const POD_TOKEN_SECONDS: i64 = 3607;
/// Many programs read their token only once. The token still ends with its pod.
const EXTENDED_POD_TOKEN_SECONDS: i64 = 365 * 24 * 3600;
const MAX_AUDIENCES: usize = 32;

/// Why a token is rejected. Clients see the message in a TokenReview.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("the token is too long")]
    TooLong,
    #[error(transparent)]
    NotVerified(#[from] JwtError),
    #[error(transparent)]
    NoSigningKey(#[from] SigningKeyError),
    #[error("the token has another issuer")]
    OtherIssuer,
    #[error("the token is not for this audience")]
    OtherAudience,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYetValid,
    #[error("the token is bound to a deleted object: {plural} {name:?}")]
    BoundObjectDeleted { plural: &'static str, name: String },
    #[error("the token's Secret was deleted")]
    SecretDeleted,
    #[error("the token's Secret does not contain it anymore")]
    RemovedFromSecret,
}

impl From<SigningKeyError> for Status {
    fn from(error: SigningKeyError) -> Self {
        Self::service_unavailable(describe_error(&error))
    }
}

/// Signs and verifies the tokens of service accounts.
pub(crate) struct ServiceAccountTokens {
    storage: Arc<ObjectStorage>,
    /// The issuer of tokens, and their audience if a request names none.
    issuer: String,
    /// The CA certificates of the cluster in PEM, for Secrets.
    ca_certificates: watch::Receiver<String>,
    /// The key, which is read from the store when it is first needed, or after it was replaced.
    signer: Mutex<Option<(Revision, Arc<TokenSigner>)>>,
}

impl ServiceAccountTokens {
    pub fn new(
        storage: Arc<ObjectStorage>,
        issuer: String,
        ca_certificates: watch::Receiver<String>,
    ) -> Self {
        Self { storage, issuer, ca_certificates, signer: Mutex::default() }
    }

    /// Creates the signing key if the cluster has none.
    pub async fn ensure_signing_key(&self) -> std::result::Result<(), SigningKeyError> {
        if self.storage.durable().get(SERVICE_ACCOUNT_STORE_KEY).is_some() {
            return Ok(());
        }
        let value = Some(TokenSigner::generate_key()?.into());
        let write =
            KvWrite { key: SERVICE_ACCOUNT_STORE_KEY.into(), precondition: Precondition::Absent, value };
        match self.storage.durable().commit(Txn { writes: vec![write] }).await {
            Ok(_) | Err(CommitError::Conflict { .. }) => Ok(()),
            Err(error) => Err(SigningKeyError::NotStored(error)),
        }
    }

    fn load_signer(&self) -> std::result::Result<Arc<TokenSigner>, SigningKeyError> {
        let record = self.storage.durable().get(SERVICE_ACCOUNT_STORE_KEY).ok_or(SigningKeyError::Missing)?;
        let mut cached_signer = self.signer.lock();
        if let Some((_, signer)) =
            cached_signer.as_ref().filter(|(revision, _)| *revision == record.mod_revision)
        {
            return Ok(Arc::clone(signer));
        }
        let signer = Arc::new(TokenSigner::from_pkcs8(&record.value)?);
        *cached_signer = Some((record.mod_revision, Arc::clone(&signer)));
        Ok(signer)
    }

    /// `/openid/v1/jwks`.
    pub fn jwks(&self) -> Result<Value> {
        Ok(self.load_signer()?.jwks())
    }

    /// `/.well-known/openid-configuration` (OpenID Connect Discovery 1.0).
    pub fn openid_configuration(&self) -> Value {
        let issuer = &self.issuer;
        json!({"issuer": issuer, "jwks_uri": format!("{issuer}/openid/v1/jwks"), "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["ES256"]})
    }

    /// Creates a token for a service account, and returns the TokenRequest with it.
    pub fn create_token(
        &self,
        user: &User,
        service_account: &Value,
        mut token_request: Value,
    ) -> Result<Value> {
        if token_request.is_null() {
            token_request = json!({});
        }
        let account = object_name(service_account);
        let spec = &token_request["spec"];
        let seconds = spec["expirationSeconds"].as_i64().unwrap_or(DEFAULT_TOKEN_SECONDS);
        validate_token_duration(seconds)?;
        let mut audiences = array_at(&token_request, "/spec/audiences").to_vec();
        if audiences.len() > MAX_AUDIENCES || !audiences.iter().all(Value::is_string) {
            return Err(Status::bad_request(format!(
                "spec.audiences: must be at most {MAX_AUDIENCES} strings"
            )));
        }
        if audiences.is_empty() {
            audiences.push(self.issuer.as_str().into());
        }
        let namespace = str_at(service_account, "/metadata/namespace");
        let bound_object = self.find_bound_object(namespace, account, spec.get("boundObjectRef"))?;
        let pod = if let BoundObject::Pod(pod, _) = &bound_object { Some(pod) } else { None };
        check_node_token_request(&self.storage, user, spec, pod, &self.issuer)
            .map_err(|denial| Status::forbidden("", "serviceaccounts", account, &denial.to_string()))?;
        let now = sys::unix_now();
        let mut kubernetes_claims =
            json!({"namespace": namespace, "serviceaccount": name_and_uid(service_account)});
        bound_object.add_claims(&mut kubernetes_claims);
        let mut expiration = now + seconds;
        // Other audiences may not check that the pod exists. The response keeps the requested time, from which kubelets
        // derive the next renewal and the difference between the clocks.
        if pod.is_some() && seconds == POD_TOKEN_SECONDS && audiences.iter().all(|name| *name == self.issuer)
        {
            kubernetes_claims["warnafter"] = expiration.into();
            expiration = now + EXTENDED_POD_TOKEN_SECONDS;
        }
        let claims = json!({"aud": audiences, "exp": expiration, "iat": now, "iss": self.issuer,
            "jti": object::new_uid(), "kubernetes.io": kubernetes_claims, "nbf": now, "sub": service_account_username(namespace, account)});
        let token = self.load_signer()?.sign(&claims)?;
        (token_request["kind"], token_request["apiVersion"]) =
            ("TokenRequest".into(), "authentication.k8s.io/v1".into());
        token_request["metadata"] =
            json!({"name": account, "namespace": namespace, "creationTimestamp": object::timestamp_after(0)});
        token_request["spec"]["audiences"] = audiences.into();
        token_request["spec"]["expirationSeconds"] = seconds.into();
        token_request["status"] =
            json!({"token": token, "expirationTimestamp": object::timestamp_after(seconds)});
        Ok(token_request)
    }

    /// Returns the object to which a new token will be bound.
    fn find_bound_object(
        &self,
        namespace: &str,
        account: &str,
        reference: Option<&Value>,
    ) -> Result<BoundObject> {
        let Some(reference) = reference.filter(|r| r.is_object()) else { return Ok(BoundObject::None) };
        let (kind, version) = (str_at(reference, "/kind"), str_at(reference, "/apiVersion"));
        let plural = match (version, kind) {
            ("v1", "Pod") => "pods",
            ("v1", "Secret") => "secrets",
            ("v1", "Node") => "nodes",
            _ => {
                let message = format!("cannot bind token to object of type {version}, Kind={kind}");
                return Err(Status::bad_request(message));
            }
        };
        let descriptor =
            resources::find_builtin_by_resource("", "v1", plural).ok_or_else(Status::unknown_resource)?;
        let object_namespace = if descriptor.namespaced { namespace } else { "" };
        let object = self.storage.get_object("", plural, object_namespace, reference_name(reference));
        let object = object.ok_or_else(|| Status::not_found(descriptor, reference_name(reference)))?;
        let (expected_uid, uid) = (str_at(reference, "/uid"), str_at(&object, "/metadata/uid"));
        if !expected_uid.is_empty() && expected_uid != uid {
            let message = format!(
                "the UID in the bound object reference ({expected_uid}) does not match the UID in record. The object might have been deleted and then recreated"
            );
            return Err(Status::conflict(descriptor, object_name(&object), &message));
        }
        let pod_account = str_at(&object, "/spec/serviceAccountName");
        if plural == "pods" && pod_account != account {
            return Err(Status::bad_request(format!(
                "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name {pod_account:?}"
            )));
        }
        Ok(match plural {
            "pods" => {
                let node = self.storage.get_object("", "nodes", "", str_at(&object, "/spec/nodeName"));
                BoundObject::Pod(object, node)
            }
            "secrets" => BoundObject::Secret(object),
            _ => BoundObject::Node(object),
        })
    }

    /// Adds a token to a Secret of type `kubernetes.io/service-account-token`, if its service account exists.
    pub fn fill_token_secret(&self, secret: &mut Value) -> std::result::Result<(), SigningKeyError> {
        let account = token_secret_account(secret).to_owned();
        let namespace = str_at(secret, "/metadata/namespace").to_owned();
        let Some(service_account) = self.storage.get_object("", "serviceaccounts", &namespace, &account)
        else {
            return Ok(());
        };
        let uid = str_at(&service_account, "/metadata/uid");
        let claims = json!({"iss": LEGACY_ISSUER, "sub": service_account_username(&namespace, &account),
            "kubernetes.io/serviceaccount/namespace": namespace,
            "kubernetes.io/serviceaccount/secret.name": object_name(secret),
            "kubernetes.io/serviceaccount/service-account.name": account,
            "kubernetes.io/serviceaccount/service-account.uid": uid});
        let token = self.load_signer()?.sign(&claims)?;
        // The Secret is deleted together with the service account.
        let owner = json!({"apiVersion": "v1", "kind": "ServiceAccount", "name": account, "uid": uid});
        let owners = object::metadata_mut(secret).entry("ownerReferences").or_insert_with(|| json!([]));
        if let Some(owners) = owners.as_array_mut().filter(|owners| !owners.contains(&owner)) {
            owners.push(owner);
        }
        object::map_field_mut(object::metadata_mut(secret), "annotations")
            .insert("kubernetes.io/service-account.uid".into(), uid.into());
        let data = object::map_field_mut(object::ensure_map(secret), "data");
        let ca_certificates = self.ca_certificates.borrow().clone();
        for (key, value) in [("ca.crt", &ca_certificates), ("namespace", &namespace), ("token", &token)] {
            data.insert(key.into(), STANDARD.encode(value).into());
        }
        Ok(())
    }

    /// Verifies a token. Returns its service account as a user, and for which of these audiences it is valid.
    pub fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<(User, Vec<String>), TokenError> {
        let claims = self.load_signer()?.verify(token)?;
        if str_at(&claims, "/iss") == LEGACY_ISSUER {
            return self.authenticate_legacy_token(token, &claims, audiences);
        }
        if str_at(&claims, "/iss") != self.issuer {
            return Err(TokenError::OtherIssuer);
        }
        check_token_time(&claims, sys::unix_now())?;
        let valid_audiences: Vec<String> = audiences
            .iter()
            .filter(|a| array_at(&claims, "/aud").iter().any(|aud| aud == *a))
            .cloned()
            .collect();
        if valid_audiences.is_empty() {
            return Err(TokenError::OtherAudience);
        }
        let kubernetes_claims = &claims["kubernetes.io"];
        let namespace = str_at(kubernetes_claims, "/namespace");
        let account =
            self.check_bound_object("serviceaccounts", namespace, &kubernetes_claims["serviceaccount"])?;
        for (kind, plural) in [("pod", "pods"), ("secret", "secrets")] {
            if kubernetes_claims[kind].is_object() {
                self.check_bound_object(plural, namespace, &kubernetes_claims[kind])?;
            }
        }
        // A pod's token also names the pod's node, but does not depend on it.
        if kubernetes_claims["node"].is_object() && !kubernetes_claims["pod"].is_object() {
            self.check_bound_object("nodes", "", &kubernetes_claims["node"])?;
        }
        Ok((service_account_user(namespace, &account, extra_user_fields(&claims)), valid_audiences))
    }

    /// Verifies a token from a Secret. It is valid while the Secret contains it.
    fn authenticate_legacy_token(
        &self,
        token: &str,
        claims: &Value,
        audiences: &[String],
    ) -> std::result::Result<(User, Vec<String>), TokenError> {
        let claim =
            |name: &str| claims[format!("kubernetes.io/serviceaccount/{name}")].as_str().unwrap_or_default();
        let valid_audiences: Vec<String> = audiences.iter().filter(|a| **a == self.issuer).cloned().collect();
        if valid_audiences.is_empty() {
            return Err(TokenError::OtherAudience);
        }
        let namespace = claim("namespace");
        let account_reference =
            json!({"name": claim("service-account.name"), "uid": claim("service-account.uid")});
        let account = self.check_bound_object("serviceaccounts", namespace, &account_reference)?;
        let secret = self
            .storage
            .get_object("", "secrets", namespace, claim("secret.name"))
            .ok_or(TokenError::SecretDeleted)?;
        let is_stored = str_at(&secret, "/data/token").as_bytes().ct_eq(STANDARD.encode(token).as_bytes());
        if object::is_deleting(&secret) || !bool::from(is_stored) {
            return Err(TokenError::RemovedFromSecret);
        }
        Ok((service_account_user(namespace, &account, BTreeMap::new()), valid_audiences))
    }

    /// Returns an object that a token names. Fails if it was deleted, even if a new object has the same name.
    fn check_bound_object(
        &self,
        plural: &'static str,
        namespace: &str,
        reference: &Value,
    ) -> std::result::Result<Value, TokenError> {
        let object = self.storage.get_object("", plural, namespace, reference_name(reference));
        let existing_object = object
            .filter(|f| str_at(f, "/metadata/uid") == str_at(reference, "/uid") && !is_past_deletion(f));
        let name = reference_name(reference);
        existing_object.ok_or_else(|| TokenError::BoundObjectDeleted { plural, name: name.to_owned() })
    }
}

/// The object to which a new token is bound.
enum BoundObject {
    None,
    /// The pod, and its node.
    Pod(Value, Option<Value>),
    Secret(Value),
    Node(Value),
}

impl BoundObject {
    fn add_claims(&self, claims: &mut Value) {
        match self {
            Self::None => {}
            Self::Pod(pod, node) => {
                claims["pod"] = name_and_uid(pod);
                if let Some(node) = node {
                    claims["node"] = name_and_uid(node);
                }
            }
            Self::Secret(secret) => claims["secret"] = name_and_uid(secret),
            Self::Node(node) => claims["node"] = name_and_uid(node),
        }
    }
}

/// Returns the name of the service account to which a token Secret belongs.
fn token_secret_account(secret: &Value) -> &str {
    str_at(secret, "/metadata/annotations/kubernetes.io~1service-account.name")
}

/// Whether this is a token Secret without a token.
pub(crate) fn is_pending_token_secret(secret: &Value) -> bool {
    is_token_secret(secret) && str_at(secret, "/data/token").is_empty()
}

/// Whether this Secret is for a service account token.
pub(crate) fn is_token_secret(secret: &Value) -> bool {
    str_at(secret, "/type") == TOKEN_SECRET_TYPE
}

fn validate_token_duration(seconds: i64) -> Result<()> {
    let message = match seconds {
        ..MIN_TOKEN_SECONDS => "may not specify a duration less than 10 minutes",
        s if s > MAX_TOKEN_SECONDS => "may not specify a duration larger than 2^32 seconds",
        _ => return Ok(()),
    };
    let cause = StatusCause {
        reason: "FieldValueInvalid",
        message: format!("Invalid value: {seconds}: {message}"),
        field: "spec.expirationSeconds".into(),
    };
    Err(Status::invalid_for_kind("authentication.k8s.io", "TokenRequest", "", &[cause]))
}

/// Whether an object's deletion time has passed. Until then, a terminating pod can use its token.
fn is_past_deletion(object: &Value) -> bool {
    let deletion_time = str_at(object, "/metadata/deletionTimestamp");
    !deletion_time.is_empty()
        && resources::values::time::parse_rfc3339(deletion_time)
            .is_none_or(|time| time + CLOCK_SKEW_SECONDS < sys::unix_now())
}

fn check_token_time(claims: &Value, now: i64) -> std::result::Result<(), TokenError> {
    let time_claim = |claim: &str| claims[claim].as_i64();
    if time_claim("exp").is_none_or(|expiration| now > expiration.saturating_add(CLOCK_SKEW_SECONDS)) {
        return Err(TokenError::Expired);
    }
    if time_claim("nbf").is_some_and(|start| now < start.saturating_sub(CLOCK_SKEW_SECONDS)) {
        return Err(TokenError::NotYetValid);
    }
    Ok(())
}

fn name_and_uid(object: &Value) -> Value {
    json!({"name": object_name(object), "uid": str_at(object, "/metadata/uid")})
}

fn reference_name(reference: &Value) -> &str {
    str_at(reference, "/name")
}

fn service_account_username(namespace: &str, account: &str) -> String {
    format!("system:serviceaccount:{namespace}:{account}")
}

fn service_account_user(namespace: &str, account: &Value, extra: BTreeMap<String, Vec<String>>) -> User {
    User {
        name: service_account_username(namespace, object_name(account)),
        groups: vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")],
        uid: Some(str_at(account, "/metadata/uid").to_owned()),
        extra,
    }
}

/// Returns the user's `extra` fields: the ids of the token, pod and node.
fn extra_user_fields(claims: &Value) -> BTreeMap<String, Vec<String>> {
    let mut extra = BTreeMap::new();
    let mut add_field = |key: &str, value: String| {
        extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value]);
    };
    add_field("credential-id", format!("JTI={}", str_at(claims, "/jti")));
    for kind in ["node", "pod"] {
        let reference = &claims["kubernetes.io"][kind];
        if reference.is_object() {
            add_field(&format!("{kind}-name"), reference_name(reference).to_owned());
            add_field(&format!("{kind}-uid"), str_at(reference, "/uid").to_owned());
        }
    }
    extra
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_refused_before_and_after_its_time() {
        let claims = json!({"nbf": 1000, "exp": 2000});
        assert!(
            check_token_time(&claims, 1500).is_ok()
                && check_token_time(&claims, 950).is_ok()
                && check_token_time(&claims, 2050).is_ok()
        );
        assert!(check_token_time(&claims, 900).is_err() && check_token_time(&claims, 2100).is_err());
        assert!(check_token_time(&json!({}), 0).is_err());
    }
}
