//! Signs approved CertificateSigningRequests and deletes old ones. This runs on the leader, because it needs
//! the CA.

use std::sync::Arc;

use api_client::watch::ListWatch;
use api_client::{ApiClient, ApiError, ResourceApi};
use apiserver::csr_storage_key;
use cluster::pki::{
    CertificatePurpose, MASTERS_GROUP, NODE_USER_PREFIX, NODES_GROUP, PkiError, SigningRequest,
};
use futures::{StreamExt, pin_mut};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition, CertificateSigningRequestSpec,
    CertificateSigningRequestStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::params::{DeleteParams, ListParams, Preconditions};
use store::Kv;

use crate::keys::ca_rotation::ClusterCas;

/// The maximum and default lifetime of a certificate in seconds. Upstream has the same.
const MAX_CERTIFICATE_LIFETIME: i64 = 365 * 24 * 3600;

/// How long requests are kept after they were approved, denied or failed. All requests are also checked at
/// this interval. Both are as in upstream.
const DECIDED_REQUEST_EXPIRATION: SignedDuration = SignedDuration::from_hours(1);
/// How long requests without a decision are kept, as in upstream.
const PENDING_REQUEST_EXPIRATION: SignedDuration = SignedDuration::from_hours(24);

pub async fn run_csr_signer(kv: Arc<dyn Kv>, client: ApiClient) {
    let requests: ResourceApi<CertificateSigningRequest> = ResourceApi::all(client);
    let request_changes = ListWatch::new(requests.clone()).applied_objects();
    pin_mut!(request_changes);
    let mut cleanup_interval = tokio::time::interval(DECIDED_REQUEST_EXPIRATION.unsigned_abs());
    loop {
        tokio::select! {
            Some(request) = request_changes.next() => sign_if_approved(&*kv, &requests, request).await,
            _ = cleanup_interval.tick() => {
                if let Err(error) = delete_expired_requests(&requests).await {
                    tracing::debug!(%error, "cannot delete old certificate signing requests yet");
                }
            }
        }
    }
}

async fn delete_expired_requests(requests: &ResourceApi<CertificateSigningRequest>) -> Result<(), ApiError> {
    for request in requests.list(&ListParams::default()).await?.items {
        if !is_expired(&request, Timestamp::now()) {
            continue;
        }
        let meta = request.metadata;
        let preconditions = Preconditions { uid: meta.uid, resource_version: meta.resource_version };
        let params = DeleteParams::default().preconditions(preconditions);
        match requests.delete(&meta.name.unwrap_or_default(), &params).await {
            Err(ApiError::Status(status)) if [404, 409].contains(&status.code) => {}
            result => drop(result?),
        }
    }
    Ok(())
}

/// Whether a request was approved, denied or failed an hour ago, or has waited for a day.
fn is_expired(request: &CertificateSigningRequest, now: Timestamp) -> bool {
    let is_older_than =
        |time: &Option<Time>, max_age| time.as_ref().is_some_and(|time| now.duration_since(time.0) > max_age);
    let decisions = request.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut decisions =
        decisions.filter(|c| ["Approved", "Denied", "Failed"].contains(&c.type_.as_str())).peekable();
    if decisions.peek().is_none() {
        return is_older_than(&request.metadata.creation_timestamp, PENDING_REQUEST_EXPIRATION);
    }
    decisions.any(|condition| is_older_than(&condition.last_update_time, DECIDED_REQUEST_EXPIRATION))
}

/// Signs a request if it is approved and belongs to one of the [`SUPPORTED_SIGNERS`].
async fn sign_if_approved(
    kv: &dyn Kv,
    requests: &ResourceApi<CertificateSigningRequest>,
    mut request: CertificateSigningRequest,
) {
    if !is_ready_to_sign(&request) {
        return;
    }
    let name = request.metadata.name.clone().unwrap_or_default();
    let status = request.status.get_or_insert_with(Default::default);
    match sign_request(kv, &name, &request.spec) {
        Ok(certificate) => status.certificate = Some(ByteString(certificate.into_bytes())),
        Err(error) => {
            tracing::debug!(request = %name, error = format_args!("{error:#}"), "refused to sign certificate");
            set_failed_condition(status, format!("{error:#}"));
        }
    }
    if let Err(error) = requests.replace_status(&name, &request).await {
        // On a conflict, the watch delivers the changed request again.
        tracing::debug!(request = %name, %error, "cannot store certificate yet");
    }
}

fn is_ready_to_sign(request: &CertificateSigningRequest) -> bool {
    let status = request.status.as_ref();
    let has_condition =
        |kind: &str| status.iter().flat_map(|s| s.conditions.iter().flatten()).any(|c| c.type_ == kind);
    let is_issued = status.and_then(|s| s.certificate.as_ref()).is_some_and(|c| !c.0.is_empty());
    SUPPORTED_SIGNERS.contains(&request.spec.signer_name.as_str())
        && has_condition("Approved")
        && !has_condition("Denied")
        && !has_condition("Failed")
        && !is_issued
}

fn set_failed_condition(status: &mut CertificateSigningRequestStatus, message: String) {
    status.conditions.get_or_insert_default().push(CertificateSigningRequestCondition {
        type_: "Failed".into(),
        status: "True".into(),
        reason: Some("SignerValidationFailure".into()),
        message: Some(message),
        ..CertificateSigningRequestCondition::default()
    });
}

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
const SUPPORTED_SIGNERS: [&str; 3] = [CLIENT_SIGNER, KUBELET_CLIENT_SIGNER, KUBELET_SERVING_SIGNER];

/// Why no certificate is signed for an approved request. Users see the text in the request's status.
#[derive(Debug, thiserror::Error)]
enum CsrSigningError {
    #[error("the request is not PEM")]
    NotPem(#[from] std::str::Utf8Error),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error("usages did not match {0:?} with digital signature and key encipherment")]
    WrongUsages(&'static str),
    #[error("use of {CLIENT_SIGNER} signer with {MASTERS_GROUP} group is not allowed")]
    MastersGroup,
    #[error(
        "the subject must be of the group {NODES_GROUP} alone, and its name begin with {NODE_USER_PREFIX}"
    )]
    NotANode,
    #[error("DNS or IP subjectAltName is required")]
    MissingSubjectAltName,
    #[error("subjectAltNames are not allowed")]
    UnexpectedSubjectAltName,
    #[error(
        "no requests are signed while the CA of a revoked node is still trusted: create a new request when kube-config info no longer shows the replacement of the CA"
    )]
    StolenCaTrusted,
    #[error(
        "the request was created before the CA of a revoked node was dropped, so it may be from the thief: create a new request"
    )]
    CreatedWithStolenCa,
    #[error(transparent)]
    CertificateAuthority(#[from] anyhow::Error),
}

/// Refuses requests that the thief of a node may have created. Their certificates would outlast the stolen CA.
/// Revisions decide this instead of timestamps, because the clocks of leaders may differ.
fn ensure_not_from_thief(kv: &dyn Kv, cas: &ClusterCas, name: &str) -> Result<(), CsrSigningError> {
    if cas.is_stolen_ca_trusted() {
        return Err(CsrSigningError::StolenCaTrusted);
    }
    let created_at = kv.get(&csr_storage_key(name)).map_or(0, |record| record.create_revision);
    if cas.has_dropped_stolen_ca_since(created_at) {
        return Err(CsrSigningError::CreatedWithStolenCa);
    }
    Ok(())
}

fn sign_request(
    kv: &dyn Kv,
    name: &str,
    spec: &CertificateSigningRequestSpec,
) -> Result<String, CsrSigningError> {
    let signing_request = SigningRequest::parse_pem(std::str::from_utf8(&spec.request.0)?)?;
    let usages: Vec<&str> = spec.usages.iter().flatten().map(String::as_str).collect();
    let purpose = validate_for_signer(&spec.signer_name, &signing_request, &usages)?;
    let seconds =
        spec.expiration_seconds.map_or(MAX_CERTIFICATE_LIFETIME, i64::from).min(MAX_CERTIFICATE_LIFETIME);
    let cas = ClusterCas::load(kv)?;
    ensure_not_from_thief(kv, &cas, name)?;
    let ca = cas.signing_authority()?;
    Ok(ca.sign_requested_certificate(signing_request, purpose, &usages, seconds)?)
}

/// Checks a request against the rules of its signer, which are upstream's. Returns whether the certificate is
/// for a client or a server.
fn validate_for_signer(
    signer: &str,
    signing_request: &SigningRequest,
    usages: &[&str],
) -> Result<CertificatePurpose, CsrSigningError> {
    let (purpose, required_usage) = match signer {
        KUBELET_SERVING_SIGNER => (CertificatePurpose::Server, "server auth"),
        _ => (CertificatePurpose::Client, "client auth"),
    };
    let is_allowed = |usage: &&str| ["digital signature", "key encipherment", required_usage].contains(usage);
    if !usages.iter().all(is_allowed) || !usages.contains(&required_usage) {
        return Err(CsrSigningError::WrongUsages(required_usage));
    }
    if signer == CLIENT_SIGNER {
        let has_masters_group = signing_request.groups.iter().any(|group| group == MASTERS_GROUP);
        return if has_masters_group { Err(CsrSigningError::MastersGroup) } else { Ok(purpose) };
    }
    if signing_request.groups != [NODES_GROUP] || !signing_request.user.starts_with(NODE_USER_PREFIX) {
        return Err(CsrSigningError::NotANode);
    }
    match (signer, signing_request.subject_alt_name_count) {
        (KUBELET_SERVING_SIGNER, 0) => Err(CsrSigningError::MissingSubjectAltName),
        (KUBELET_CLIENT_SIGNER, 1..) => Err(CsrSigningError::UnexpectedSubjectAltName),
        _ => Ok(purpose),
    }
}

#[cfg(test)]
mod tests {
    use cluster::pki::CertificateAuthority;
    use store::{InMemoryKv, KvWrite, Precondition, Txn};

    use super::*;
    use cluster::member_roster::CA_KEY;

    #[tokio::test]
    async fn requests_are_refused_unless_created_after_a_stolen_ca_was_dropped() {
        let kv = InMemoryKv::default();
        let put = async |key: String, value: Vec<u8>| {
            let write = KvWrite { key, precondition: Precondition::Any, value: Some(value.into()) };
            kv.commit(Txn { writes: vec![write] }).await.unwrap();
        };
        let put_request = async |name: &str, content: &str| {
            put(csr_storage_key(name), content.as_bytes().to_vec()).await;
        };
        let cas = || ClusterCas::load(&kv).unwrap();
        let advance = async || assert!(cas().advance(&kv, &[], |_| false, 1_000_000).await.unwrap());
        let check = |name: &str| ensure_not_from_thief(&kv, &cas(), name);
        let ca = CertificateAuthority::create("test").unwrap();
        put(CA_KEY.to_owned(), serde_json::to_vec(ca.certificate_and_key()).unwrap()).await;
        put_request("before", "pending").await;

        cas().start_rotation(&kv, 0).await.unwrap();
        for _ in 0..2 {
            advance().await;
            assert!(check("before").is_ok(), "an ordinary rotation refuses nothing");
        }

        cas().start_rotation_after_theft(&kv, 0, Vec::new()).await.unwrap();
        put_request("during", "pending").await;
        for _ in 0..2 {
            assert!(matches!(check("during"), Err(CsrSigningError::StolenCaTrusted)));
            advance().await;
        }
        for name in ["before", "during"] {
            put_request(name, "approved").await;
            assert!(matches!(check(name), Err(CsrSigningError::CreatedWithStolenCa)), "{name}");
        }
        put_request("after", "approved").await;
        assert!(check("after").is_ok());
    }

    #[test]
    fn requests_expire_an_hour_after_the_decision_or_after_a_day() {
        let timestamp = |hour: i64| Some(Time(Timestamp::from_second(hour * 3600).expect("a time")));
        let request = |decision: Option<(&str, i64)>| {
            let mut request = CertificateSigningRequest::default();
            request.metadata.creation_timestamp = timestamp(0);
            let conditions = decision.map(|(kind, hour)| CertificateSigningRequestCondition {
                type_: kind.into(),
                last_update_time: timestamp(hour),
                ..CertificateSigningRequestCondition::default()
            });
            let conditions = Some(conditions.into_iter().collect());
            request.status = Some(CertificateSigningRequestStatus { conditions, ..Default::default() });
            request
        };
        let is_expired_at = |decision, hour: i64| {
            is_expired(&request(decision), Timestamp::from_second(hour * 3600 + 1).expect("a time"))
        };
        assert!(!is_expired_at(None, 23) && is_expired_at(None, 24));
        for verdict in ["Approved", "Denied", "Failed"] {
            assert!(
                !is_expired_at(Some((verdict, 30)), 30) && is_expired_at(Some((verdict, 30)), 31),
                "{verdict}"
            );
        }
    }

    #[test]
    fn signers_enforce_subject_and_usages() {
        let signing_request = |user: &str, group: &str, names| {
            let mut request = SigningRequest::default();
            (request.user, request.groups) = (user.to_owned(), vec![group.to_owned()]);
            request.subject_alt_name_count = names;
            request
        };
        let client = ["digital signature", "client auth"];
        let serving = ["digital signature", "key encipherment", "server auth"];
        assert!(validate_for_signer(CLIENT_SIGNER, &signing_request("eve", "people", 0), &client).is_ok());
        assert!(validate_for_signer(CLIENT_SIGNER, &signing_request("eve", "people", 0), &serving).is_err());
        assert!(
            validate_for_signer(CLIENT_SIGNER, &signing_request("eve", MASTERS_GROUP, 0), &client).is_err()
        );
        assert!(
            validate_for_signer(
                KUBELET_CLIENT_SIGNER,
                &signing_request("system:node:n1", NODES_GROUP, 0),
                &client
            )
            .is_ok()
        );
        assert!(
            validate_for_signer(
                KUBELET_CLIENT_SIGNER,
                &signing_request("system:node:n1", NODES_GROUP, 1),
                &client
            )
            .is_err()
        );
        assert!(
            validate_for_signer(KUBELET_CLIENT_SIGNER, &signing_request("eve", NODES_GROUP, 0), &client)
                .is_err()
        );
        assert!(
            validate_for_signer(
                KUBELET_SERVING_SIGNER,
                &signing_request("system:node:n1", NODES_GROUP, 1),
                &serving
            )
            .is_ok()
        );
        assert!(
            validate_for_signer(
                KUBELET_SERVING_SIGNER,
                &signing_request("system:node:n1", NODES_GROUP, 0),
                &serving
            )
            .is_err()
        );
    }
}
