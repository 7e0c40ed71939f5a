//! The HTTP API through which nodes join, update their member record, renew certificates and leave. The
//! leader serves it.

mod member_update;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apiserver::ApiServer;
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use cluster::join::{
    self, BAKED_TOKEN_ID, CHANNEL_BINDING_LENGTH, ClusterNetworks, JoinResponse, ProofSide, ServerProof,
    SignedJoinRequest,
};
use cluster::member_roster::{JOIN_TOKEN_KEY_PREFIX, MEMBER_KEY_PREFIX, MemberRoster};
use cluster::members::{ClusterMember, new_raft_id, newest_common_log_format};
use cluster::pki::{CertificateSubject, MASTERS_GROUP};
use http::{Method, Request, Response, StatusCode};
use resources::rules::pod_encryption::{REQUIRED_ANNOTATION, REQUIRED_BY_FILE, TURN_OFF_ADVICE};
use store::{Kv, KvRecord, KvWrite, Precondition, StoreStatus, Txn};
use sys::unix_now;
use tokio::sync::{Semaphore, watch};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::health::node_health::NodeHealth;
use crate::keys::ca_rotation::ClusterCas;
use crate::keys::certificate_renewal;
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::commands;
use crate::keys::credential_requests::CredentialRequest;
use crate::keys::serving_certificate::load_certificate_authority;
use crate::leader::renumbering::{read_stored_settings, store_wanted_ranges};
use crate::membership::node_name::validate_node_name;
use crate::peers::node_client::MEMBERSHIP_API_PREFIX;
use crate::peers::raft_status;
use crate::recovery::incarnation::INCARNATION_HEADER;
use crate::recovery::state_backup::StateExporter;
use crate::state::join_tokens::StoredJoinToken;
use member_update::validate_member_addresses;
pub use member_update::{MemberUpdate, store_member_update};

const MAX_REQUEST_BYTES: usize = 64 << 10;
const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// Limits how many join requests are read at the same time. Any host can send them, because the proof is only
/// in the body.
static JOIN_REQUEST_PERMITS: Semaphore = Semaphore::const_new(64);
/// Longest wait until Raft has removed the vote of a leaving node.
const VOTE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The handler of the membership API. It is cheap to clone.
#[derive(Clone)]
pub struct MembershipApi {
    inner: Arc<MembershipApiInner>,
}

struct MembershipApiInner {
    kv: Arc<dyn Kv>,
    keys: ClusterKeys,
    is_leading: watch::Receiver<bool>,
    roster: MemberRoster,
    node_health: NodeHealth,
    cluster_id: String,
    settings: ClusterNetworks,
    api_port: u16,
    /// Deletes the Node object of a member that leaves.
    api: ApiServer,
    exporter: StateExporter,
}

/// A node that is off keeps its annotation after the owner has turned encryption off.
fn is_pod_traffic_encrypted(kv: &dyn Kv) -> bool {
    let parse =
        |record: KvRecord| serde_json::from_slice::<serde_json::Value>(&record.value).unwrap_or_default();
    let settings = kv.get(cluster_settings::OBJECT_STORE_KEY).map(parse).unwrap_or_default();
    let is_enabled = settings["spec"]["podNetwork"]["encryption"] != false;
    kv.list("/registry/core/nodes/", None, 0).records.into_iter().map(parse).any(|node| {
        let value = &node["metadata"]["annotations"][REQUIRED_ANNOTATION];
        value == REQUIRED_BY_FILE || (is_enabled && value.is_string())
    })
}

/// The status and text of an error response.
pub type HttpError = (StatusCode, String);

/// Why the content of a node's request is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidRequestError {
    #[error("the body took too long")]
    BodyTimeout(#[from] Elapsed),
    #[error("the body is too large")]
    BodyTooLarge(#[from] axum::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the proof is not base64")]
    ProofEncoding(#[from] base64::DecodeError),
    #[error("not a Raft id")]
    RaftId,
    #[error("a node needs 1 to 16 addresses that other nodes can reach")]
    UnreachableAddresses,
}

impl MembershipApi {
    pub fn new(
        keys: ClusterKeys,
        api: ApiServer,
        is_leading: watch::Receiver<bool>,
        node_health: NodeHealth,
        cluster: (String, ClusterNetworks),
        api_port: u16,
        exporter: StateExporter,
    ) -> Self {
        let (cluster_id, settings) = cluster;
        Self {
            inner: Arc::new(MembershipApiInner {
                kv: Arc::new(keys.kv.clone()),
                roster: keys.roster.clone(),
                keys,
                is_leading,
                node_health,
                cluster_id,
                settings,
                api_port,
                api,
                exporter,
            }),
        }
    }

    pub async fn handle_request(
        &self,
        request: Request<Body>,
        subject: Option<CertificateSubject>,
        channel_binding: Option<[u8; CHANNEL_BINDING_LENGTH]>,
        status: watch::Receiver<StoreStatus>,
    ) -> Response<Body> {
        if !*self.inner.is_leading.borrow() {
            return error_response((
                StatusCode::SERVICE_UNAVAILABLE,
                "it finds no leader. Try again; if the cluster has lost its voters, kube-config info on that node says how to continue".into(),
            ));
        }
        let path = request.uri().path().trim_start_matches(MEMBERSHIP_API_PREFIX).to_owned();
        let result = match (request.method(), path.as_str()) {
            (&Method::GET, "join") => self.prove_secret(request.uri().query(), channel_binding),
            (&Method::POST, "join") => self.handle_join(request, channel_binding).await,
            (&Method::GET, "members") => self.list_members(subject.as_ref()),
            (&Method::GET, "backup") => self.export_state(request.uri().query(), subject.as_ref()).await,
            (&Method::GET, "raft") => self.get_raft_status(subject.as_ref(), &status),
            (&Method::POST, "addresses" | "format" | "raft-id") => {
                self.update_member(request, subject.as_ref(), &path).await
            }
            (&Method::POST, "certificates") => self.issue_certificates(request, subject.as_ref()).await,
            (&Method::POST, "credentials") => self.issue_credentials(request, subject.as_ref()).await,
            (&Method::POST, "keys") => self.synchronize_keys(request, subject.as_ref()).await,
            (&Method::POST, "key-command") => {
                self.execute_key_command(request, subject.as_ref(), status).await
            }
            (&Method::GET, "ranges") => self.get_ranges(subject.as_ref()),
            (&Method::POST, "ranges") => self.change_ranges(request, subject.as_ref()).await,
            (&Method::POST, "leave") => self.remove_member(subject.as_ref(), status).await,
            _ => Err((StatusCode::NOT_FOUND, "no such path".into())),
        };
        let mut response = result.unwrap_or_else(error_response);
        response.headers_mut().insert(INCARNATION_HEADER, self.inner.roster.incarnation().into());
        response
    }

    /// Returns the server's proof that it knows the secret. A client without the secret learns nothing from
    /// it, since the proof is only valid for this TLS connection.
    fn prove_secret(
        &self,
        query: Option<&str>,
        channel_binding: Option<[u8; CHANNEL_BINDING_LENGTH]>,
    ) -> Result<Response<Body>, HttpError> {
        let id = query.and_then(|q| q.strip_prefix("token=")).unwrap_or_default();
        let secret = self.find_join_secret(id)?;
        let binding = channel_binding.ok_or_else(tls_1_3_required)?;
        json_response(&ServerProof {
            proof: BASE64.encode(join::compute_join_proof(ProofSide::Server, &secret, &binding, b"")),
        })
    }

    /// Adds a node to the cluster if it proves that it knows the secret.
    async fn handle_join(
        &self,
        request: Request<Body>,
        channel_binding: Option<[u8; CHANNEL_BINDING_LENGTH]>,
    ) -> Result<Response<Body>, HttpError> {
        let binding = channel_binding.ok_or_else(tls_1_3_required)?;
        let invalid = |error: InvalidRequestError| invalid_request("join request", error);
        let permit = JOIN_REQUEST_PERMITS.try_acquire().map_err(|_| {
            (StatusCode::SERVICE_UNAVAILABLE, "too many nodes are joining at once: try again".to_owned())
        })?;
        let body = read_request_body(request).await.map_err(invalid)?;
        drop(permit);
        let signed_request: SignedJoinRequest =
            serde_json::from_slice(&body).map_err(|e| invalid(e.into()))?;
        let request: join::JoinRequest =
            serde_json::from_str(&signed_request.request).map_err(|e| invalid(e.into()))?;
        let secret = self.find_join_secret(&request.token)?;
        let proof = BASE64.decode(&signed_request.proof).map_err(|e| invalid(e.into()))?;
        if !join::verify_join_proof(
            ProofSide::JoiningNode,
            &secret,
            &binding,
            signed_request.request.as_bytes(),
            &proof,
        ) {
            return Err((StatusCode::FORBIDDEN, "the cluster secret does not match".into()));
        }
        validate_node_name(&request.name).map_err(|e| invalid_request("join request", e))?;
        validate_member_addresses(&request.addresses).map_err(invalid)?;
        let response = self.add_member(&request).await?;
        let address = response.member.addresses.first().map(tracing::field::display);
        tracing::info!(node = %request.name, address, "added node to cluster");
        json_response(&response)
    }

    /// Signs the node's certificate and stores its member record. An offline node with the same name is
    /// replaced.
    async fn add_member(&self, request: &join::JoinRequest) -> Result<JoinResponse, HttpError> {
        let inner = &*self.inner;
        let cas = ClusterCas::load(&*inner.kv).map_err(internal_error)?;
        let ca = cas.signing_authority().map_err(internal_error)?.with_limited_lifetime(unix_now());
        let result = ca.sign_node_certificate(&request.csr, &request.name);
        let (certificate, key) = result.map_err(|e| (StatusCode::BAD_REQUEST, e.to_string()))?;
        let format = newest_common_log_format(&inner.roster.get());
        if request.format < format {
            let text = format!(
                "this node's agent is too old for the cluster (log format {}, the cluster's is {format}): upgrade it first",
                request.format
            );
            return Err((StatusCode::CONFLICT, text));
        }
        inner
            .settings
            .check_no_overlap(&request.networks)
            .map_err(|e| (StatusCode::CONFLICT, e.to_string()))?;
        if request.lacks_wireguard && is_pod_traffic_encrypted(&*inner.kv) {
            let text = format!(
                "this node's kernel lacks WireGuard, with which the cluster encrypts the packets of pods: use a kernel \
                 that has the module wireguard, or {TURN_OFF_ADVICE} and remove `encrypt_pod_traffic` from each config.toml"
            );
            return Err((StatusCode::CONFLICT, text));
        }
        let record = inner.kv.get(&format!("{MEMBER_KEY_PREFIX}{}", request.name));
        let existing_member: Option<ClusterMember> =
            record.as_ref().and_then(|r| serde_json::from_slice(&r.value).ok());
        let id = match &existing_member {
            // The same node repeats its request because it did not receive the response.
            Some(member) if member.key == key => member.id,
            Some(_) if inner.node_health.may_be_alive(&request.name) => {
                let text = format!(
                    "a node named {} is alive in this cluster; give this one another name (hostnamectl set-hostname NAME), or switch that one off and wait 10 seconds",
                    request.name
                );
                return Err((StatusCode::CONFLICT, text));
            }
            _ => new_raft_id(),
        };
        let member = ClusterMember {
            name: request.name.clone(),
            id,
            addresses: request.addresses.clone(),
            port: inner.api_port,
            vote: request.vote,
            key,
            format: request.format,
        };
        let precondition = record.map_or(Precondition::Absent, |r| Precondition::ModRevision(r.mod_revision));
        inner.node_health.expect_first_heartbeat(&member.name);
        let value = Some(serde_json::to_vec(&member).map_err(|e| internal_error(e.into()))?.into());
        let mut writes =
            vec![KvWrite { key: format!("{MEMBER_KEY_PREFIX}{}", member.name), precondition, value }];
        if existing_member.is_none_or(|existing| existing.key != member.key) {
            writes.extend(apiserver::replaced_node_writes(&*inner.kv, &member.name));
        }
        inner
            .kv
            .commit(Txn { writes })
            .await
            .map_err(|e| (StatusCode::SERVICE_UNAVAILABLE, e.to_string()))?;
        let mut members: Vec<ClusterMember> =
            inner.roster.get().iter().filter(|m| m.name != member.name).cloned().collect();
        members.push(member.clone());
        Ok(JoinResponse {
            cluster_id: inner.cluster_id.clone(),
            ca: cas.trusted_certificates(),
            certificate,
            member,
            members,
            settings: inner.settings.clone(),
            incarnation: inner.roster.incarnation(),
            now: unix_now(),
        })
    }

    fn list_members(&self, subject: Option<&CertificateSubject>) -> Result<Response<Body>, HttpError> {
        self.authenticate_member(subject)?;
        json_response(&*self.inner.roster.get())
    }

    /// Returns a backup of the cluster's state, which contains the CA's key and all Secrets. Only members that
    /// may vote get it, because they may have all of this anyway. If the state still has the revision that the
    /// query names, the response is empty.
    async fn export_state(
        &self,
        query: Option<&str>,
        subject: Option<&CertificateSubject>,
    ) -> Result<Response<Body>, HttpError> {
        let member = self.authenticate_member(subject)?;
        if !member.vote {
            let text = "this node joined with --no-vote and never gets the cluster's state: use another node";
            return Err((StatusCode::FORBIDDEN, text.into()));
        }
        let known_revision =
            query.and_then(|query| query.strip_prefix("known-revision=")).and_then(|text| text.parse().ok());
        match self.inner.exporter.export_if_changed(known_revision).await.map_err(internal_error)? {
            Some(backup) => Ok(Response::new(Body::from(backup))),
            None => Err((StatusCode::NOT_MODIFIED, String::new())),
        }
    }

    /// Returns the state of Raft, for nodes that have no replica.
    fn get_raft_status(
        &self,
        subject: Option<&CertificateSubject>,
        status: &watch::Receiver<StoreStatus>,
    ) -> Result<Response<Body>, HttpError> {
        self.authenticate_member(subject)?;
        json_response(&raft_status::to_named_status(&status.borrow(), &self.inner.roster, ""))
    }

    /// Gives a member the keys and certificates that it lacks.
    async fn synchronize_keys(
        &self,
        request: Request<Body>,
        subject: Option<&CertificateSubject>,
    ) -> Result<Response<Body>, HttpError> {
        let member = self.authenticate_member(subject)?;
        let body = read_request_body(request).await.map_err(|error| invalid_request("keys", error))?;
        let request = serde_json::from_slice(&body).map_err(|error| invalid_request("keys", error))?;
        let result = self.inner.keys.answer_member(&member, request).await;
        json_response(&result.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")))?)
    }

    async fn issue_credentials(
        &self,
        request: Request<Body>,
        subject: Option<&CertificateSubject>,
    ) -> Result<Response<Body>, HttpError> {
        self.require_member_that_may_vote(subject)?;
        let body = read_request_body(request).await.map_err(|error| invalid_request("request", error))?;
        let request: CredentialRequest =
            serde_json::from_slice(&body).map_err(|error| invalid_request("request", error))?;
        let result = request.issue(&self.inner.keys).await;
        json_response(&result.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")))?)
    }

    fn get_ranges(&self, subject: Option<&CertificateSubject>) -> Result<Response<Body>, HttpError> {
        self.authenticate_member(subject)?;
        json_response(&read_stored_settings(&*self.inner.kv).map_err(internal_error)?)
    }

    async fn change_ranges(
        &self,
        request: Request<Body>,
        subject: Option<&CertificateSubject>,
    ) -> Result<Response<Body>, HttpError> {
        self.require_member_that_may_vote(subject)?;
        let body = read_request_body(request).await.map_err(|error| invalid_request("ranges", error))?;
        let change = serde_json::from_slice(&body).map_err(|error| invalid_request("ranges", error))?;
        let result = store_wanted_ranges(&*self.inner.kv, &change).await;
        json_response(&result.map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))?)
    }

    /// Executes a command of an administrator.
    async fn execute_key_command(
        &self,
        request: Request<Body>,
        subject: Option<&CertificateSubject>,
        status: watch::Receiver<StoreStatus>,
    ) -> Result<Response<Body>, HttpError> {
        if !subject.is_some_and(|subject| subject.groups.iter().any(|group| group == MASTERS_GROUP)) {
            return Err((StatusCode::FORBIDDEN, "an administrator's certificate is required".into()));
        }
        let body = read_request_body(request).await.map_err(|error| invalid_request("command", error))?;
        let command = serde_json::from_slice(&body).map_err(|error| invalid_request("command", error))?;
        let result = commands::execute(&self.inner.keys, &self.inner.api, status, command).await;
        json_response(&result.map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))?)
    }

    /// Issues new certificates for the key of a member whose certificate has expired, or whose version does not
    /// renew them.
    async fn issue_certificates(
        &self,
        request: Request<Body>,
        subject: Option<&CertificateSubject>,
    ) -> Result<Response<Body>, HttpError> {
        let member = self.authenticate_member(subject)?;
        let request_name = "certificate signing request";
        let body = read_request_body(request).await.map_err(|error| invalid_request(request_name, error))?;
        let csr = std::str::from_utf8(&body).map_err(|error| invalid_request(request_name, error))?;
        let (members, cluster_address) = (self.inner.roster.get(), self.inner.keys.cluster_address());
        let result = load_certificate_authority(&*self.inner.kv).and_then(|ca| {
            certificate_renewal::issue_node_certificates(&ca, &members, &member, cluster_address, csr)
        });
        json_response(&result.map_err(|error| invalid_request(request_name, format_args!("{error:#}")))?)
    }

    /// Updates the member record of the node that sends the request.
    async fn update_member(
        &self,
        request: Request<Body>,
        subject: Option<&CertificateSubject>,
        path: &str,
    ) -> Result<Response<Body>, HttpError> {
        let member = self.authenticate_member(subject)?;
        let body = read_request_body(request).await.map_err(|error| invalid_request(path, error))?;
        let update = MemberUpdate::parse(path, &body).map_err(|error| invalid_request(path, error))?;
        let other_members = self.inner.roster.get();
        if other_members
            .iter()
            .any(|other| other.key != member.key && update == MemberUpdate::RaftId(other.id))
        {
            return Err((StatusCode::CONFLICT, "another member has this Raft id".into()));
        }
        let result = store_member_update(&*self.inner.kv, &member.name, &member.key, &update).await;
        result.map_err(|e| (StatusCode::SERVICE_UNAVAILABLE, format!("{e:#}")))?;
        tracing::debug!(node = %member.name, ?update, "updated member record");
        json_response(&())
    }

    /// Removes the node that sends the request. The order matters. First the node is removed from Raft, which
    /// may need its vote and ignores nodes without a member record. Then its member record is deleted, which
    /// ends its rights, and last its Node object. A repeated request completes the remaining steps.
    async fn remove_member(
        &self,
        subject: Option<&CertificateSubject>,
        status: watch::Receiver<StoreStatus>,
    ) -> Result<Response<Body>, HttpError> {
        let name = subject.and_then(CertificateSubject::node_name).ok_or_else(node_certificate_required)?;
        let key = format!("{MEMBER_KEY_PREFIX}{name}");
        if let Some(record) = self.inner.kv.get(&key) {
            let member: ClusterMember =
                serde_json::from_slice(&record.value).map_err(|e| internal_error(e.into()))?;
            if subject.is_none_or(|s| s.key_fingerprint != member.key) {
                return Err((StatusCode::GONE, format!("another node has the name {name} now")));
            }
            let revision = self.remove_from_raft(&key, &member, record.mod_revision, status).await?;
            self.write_record(key, Precondition::ModRevision(revision), None::<&ClusterMember>).await?;
        }
        commands::delete_node_object(&self.inner.api, name).await.map_err(internal_error)?;
        tracing::info!(node = %name, "removed node from cluster");
        json_response(&())
    }

    /// Removes a member from Raft and waits for the result. If the removal takes too long, the member keeps
    /// its vote. Returns the new revision of the member record.
    async fn remove_from_raft(
        &self,
        key: &str,
        member: &ClusterMember,
        revision: u64,
        mut status: watch::Receiver<StoreStatus>,
    ) -> Result<u64, HttpError> {
        let non_voter = ClusterMember { vote: false, ..member.clone() };
        let new_revision =
            self.write_record(key.to_owned(), Precondition::ModRevision(revision), Some(&non_voter)).await?;
        let vote_removal = status.wait_for(|s| {
            !s.leading || ![&s.voters, &s.outgoing_voters].iter().any(|ids| ids.contains(&member.id))
        });
        if timeout(VOTE_REMOVAL_TIMEOUT, vote_removal)
            .await
            .is_ok_and(|out| out.is_ok_and(|status| status.leading))
        {
            return Ok(new_revision);
        }
        let result =
            self.write_record(key.to_owned(), Precondition::ModRevision(new_revision), Some(member)).await;
        if let Err((_, error)) = result {
            tracing::warn!(node = %member.name, %error, "cannot restore vote of node that stays in cluster");
        }
        let text = "the cluster still needs this node's vote, because other nodes are offline or the leader changed: start those nodes, or try again";
        Err((StatusCode::SERVICE_UNAVAILABLE, text.into()))
    }

    /// Returns the member to which a client certificate belongs. An earlier node of the same name is
    /// rejected, since its key differs.
    fn authenticate_member(&self, subject: Option<&CertificateSubject>) -> Result<ClusterMember, HttpError> {
        let subject = subject.ok_or_else(node_certificate_required)?;
        let member = subject.node_name().and_then(|name| self.inner.roster.find_by_name(name));
        let member = member.filter(|m| m.key == subject.key_fingerprint);
        member.ok_or_else(|| (StatusCode::FORBIDDEN, "this node is not a member of the cluster".into()))
    }

    /// Such a member has the rights of an administrator, because it may have the key of the CA.
    fn require_member_that_may_vote(&self, subject: Option<&CertificateSubject>) -> Result<(), HttpError> {
        if !self.authenticate_member(subject)?.vote {
            let text = "this node was added with --no-vote: run this command on another node";
            return Err((StatusCode::FORBIDDEN, text.into()));
        }
        Ok(())
    }

    fn find_join_secret(&self, token_id: &str) -> Result<String, HttpError> {
        let unknown_token_error = || {
            let text = if token_id == BAKED_TOKEN_ID {
                "this cluster does not accept the cluster_secret of cards, because it was made without one or a node was revoked; use the token that kube-config token prints in the cluster"
            } else {
                "no such token; kube-config token in the cluster prints a new one"
            };
            (StatusCode::FORBIDDEN, text.to_owned())
        };
        let is_valid_id = !token_id.is_empty()
            && token_id.len() <= 16
            && token_id.bytes().all(|b| b.is_ascii_alphanumeric());
        let record = is_valid_id
            .then(|| self.inner.kv.get(&format!("{JOIN_TOKEN_KEY_PREFIX}{token_id}")))
            .flatten()
            .ok_or_else(unknown_token_error)?;
        let stored_token: StoredJoinToken =
            serde_json::from_slice(&record.value).map_err(|e| internal_error(e.into()))?;
        if stored_token.is_expired(unix_now()) {
            let text = "this token has expired; kube-config token in the cluster prints a new one";
            return Err((StatusCode::FORBIDDEN, text.into()));
        }
        Ok(stored_token.token.secret)
    }

    async fn write_record<T: serde::Serialize>(
        &self,
        key: String,
        precondition: Precondition,
        value: Option<&T>,
    ) -> Result<u64, HttpError> {
        let value = value.map(serde_json::to_vec).transpose().map_err(|e| internal_error(e.into()))?;
        let write = KvWrite { key, precondition, value: value.map(Bytes::from) };
        let result = self.inner.kv.commit(Txn { writes: vec![write] }).await;
        result.map_err(|e| (StatusCode::SERVICE_UNAVAILABLE, e.to_string()))
    }
}

/// Whether a request to this path renews the certificates of a node. An expired certificate is only accepted
/// for that.
pub fn is_certificate_renewal(path: &str) -> bool {
    path.strip_prefix(MEMBERSHIP_API_PREFIX) == Some("certificates")
}

fn tls_1_3_required() -> HttpError {
    (StatusCode::UPGRADE_REQUIRED, "joining a cluster requires TLS 1.3".into())
}

fn invalid_request(name: &str, error: impl std::fmt::Display) -> HttpError {
    (StatusCode::BAD_REQUEST, format!("invalid {name}: {error}"))
}

fn internal_error(error: anyhow::Error) -> HttpError {
    (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"))
}

fn json_response<T: serde::Serialize>(value: &T) -> Result<Response<Body>, HttpError> {
    let body = serde_json::to_vec(value).map_err(|e| internal_error(e.into()))?;
    Ok(Response::new(Body::from(body)))
}

fn error_response((status, text): HttpError) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    response
}

fn node_certificate_required() -> HttpError {
    (StatusCode::UNAUTHORIZED, "a node's client certificate is required".into())
}

/// Reads a request body with limits for its size and duration.
async fn read_request_body(request: Request<Body>) -> Result<Bytes, InvalidRequestError> {
    let body = tokio::time::timeout(
        REQUEST_BODY_TIMEOUT,
        axum::body::to_bytes(request.into_body(), MAX_REQUEST_BYTES),
    );
    Ok(body.await??)
}
