//! Reads the API objects that pods need: ConfigMaps, Secrets, service account tokens and persistent volumes.
//!
//! ConfigMaps, Secrets and tokens are cached, so that containers can restart while the API is unavailable.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectEvent};
use api_client::{ApiClient, ApiError, ResourceApi};
use futures::StreamExt;
use futures::stream::BoxStream;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace, PersistentVolume, PersistentVolumeClaim, Pod, Secret, ServiceAccount,
};
use kube_core::Resource;
use kube_core::params::ListParams;
use parking_lot::Mutex;
use resources::rules::storage::{ClaimNotOwnedByPod, bound_volume_name, check_claim_belongs_to_pod};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;

/// Keys and values of a ConfigMap or Secret.
pub type ObjectData = BTreeMap<String, Vec<u8>>;

/// Name of a ConfigMap or Secret that a pod's volume contains.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConfigObject {
    ConfigMap(String),
    Secret(String),
}

/// Why an object could not be read. The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum ObjectReadError {
    /// The API server answered that the object does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The API server did not answer, and the object is not cached.
    #[error("{object}")]
    Unavailable { object: String, source: ApiError },
    /// The claim of an ephemeral volume was not created for the pod.
    #[error(transparent)]
    NotOwner(#[from] ClaimNotOwnedByPod),
}

/// Why the API server issued no token for a pod's service account.
#[derive(Debug, thiserror::Error)]
pub enum ServiceAccountTokenError {
    #[error("failed to fetch token")]
    Request(#[source] ApiError),
    #[error("failed to fetch token: the API server returned no token")]
    NoToken,
}

/// Reads the API objects that containers and volumes of pods use.
#[async_trait::async_trait]
pub trait ObjectSources: Send + Sync {
    async fn get_config_map(&self, namespace: &str, name: &str) -> Result<ObjectData, ObjectReadError>;
    async fn get_secret(&self, namespace: &str, name: &str) -> Result<ObjectData, ObjectReadError>;
    /// Returns a token of the pod's service account that is still valid for some time. An empty `audience`
    /// means the API server.
    async fn get_service_account_token(
        &self,
        pod: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<String, ServiceAccountTokenError>;
    /// Returns the persistent volume that a claim is bound to. If `owner` is set, the claim must have been
    /// created for that pod.
    async fn get_claimed_volume(
        &self,
        namespace: &str,
        claim: &str,
        owner: Option<&Pod>,
    ) -> Result<PersistentVolume, ObjectReadError>;
    async fn list_undeleted_pod_uids(
        &self,
        namespace: &str,
        node: &str,
    ) -> Result<Vec<String>, ObjectReadError>;
    /// Whether the namespace `kube-system` has this annotation.
    async fn has_cluster_annotation(&self, name: &str) -> Result<bool, ApiError>;
    /// Yields an item for the object's current state and whenever the object is created, changed or deleted.
    fn watch_changes(&self, namespace: &str, source: &ConfigObject) -> BoxStream<'static, ()>;
}

/// Reads objects from the API server and caches them.
pub struct ApiObjectSources {
    client: ApiClient,
    cached_data: Mutex<HashMap<(&'static str, String, String), ObjectData>>,
    cached_tokens: Mutex<HashMap<TokenKey, CachedToken>>,
    watches: ObjectWatches,
}

/// One watch per object, shared by all pods that use it. The key is the object with its namespace. The value
/// is `true` once the object's first state was received.
type ObjectWatches = Arc<Mutex<HashMap<(String, ConfigObject), watch::Sender<bool>>>>;

/// Pod UID, audience and requested lifetime in seconds.
type TokenKey = (String, String, i64);

#[derive(Clone)]
struct CachedToken {
    text: String,
    renew_at: Instant,
    expires_at: Instant,
    /// Monotonic and wall clock time of the request.
    requested_at: (Instant, Timestamp),
}

impl CachedToken {
    /// Whether the wall clock has not been set since the token was requested. After a power cut, a Raspberry
    /// Pi has an outdated time until a time server responds. Tokens that were issued before this correction
    /// expire immediately.
    fn is_clock_unchanged(&self, now: Instant, wall_clock: Timestamp) -> bool {
        let (request_instant, request_timestamp) = self.requested_at;
        let elapsed =
            SignedDuration::try_from(now.saturating_duration_since(request_instant)).unwrap_or_default();
        (wall_clock.duration_since(request_timestamp) - elapsed).abs() <= CLOCK_TOLERANCE
    }
}

/// Maximum difference between clocks that are considered equal.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_secs(60);

/// A token is renewed at this age, even if it is valid for longer.
const MAX_TOKEN_AGE: Duration = Duration::from_secs(24 * 3600);
/// A token is renewed at this age while the clocks of this node and the control plane differ.
const MAX_TOKEN_AGE_UNSYNCED_CLOCK: Duration = Duration::from_secs(300);

const MAX_CACHED_OBJECTS: usize = 256;
/// The Secret of a CSI volume can be in another namespace than the pods that need the volume.
const CSI_SECRET_KIND: &str = "CSI secret";
/// The ConfigMap with the cluster's CA. When the CA is replaced, the key that signs tokens may be new as well.
const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

impl ApiObjectSources {
    pub fn new(client: ApiClient) -> ApiObjectSources {
        ApiObjectSources {
            client,
            cached_data: Mutex::default(),
            cached_tokens: Mutex::default(),
            watches: ObjectWatches::default(),
        }
    }

    /// Caches the response of the API server. If the request failed, returns the cached data instead.
    fn cache_or_reuse(
        &self,
        kind: &'static str,
        namespace: &str,
        name: &str,
        response: Result<Option<ObjectData>, ApiError>,
    ) -> Result<ObjectData, ObjectReadError> {
        let key = (kind, namespace.to_owned(), name.to_owned());
        let mut cache = self.cached_data.lock();
        match response {
            Ok(Some(data)) => {
                if name == ROOT_CA_CONFIG_MAP && cache.get(&key).is_some_and(|old_data| *old_data != data) {
                    self.expire_cached_tokens();
                }
                if cache.len() >= MAX_CACHED_OBJECTS && !cache.contains_key(&key) {
                    cache.clear();
                }
                cache.insert(key, data.clone());
                Ok(data)
            }
            Ok(None) => {
                cache.remove(&key);
                Err(ObjectReadError::NotFound(format!("{kind} \"{name}\"")))
            }
            Err(source) => {
                let object = format!("{kind} \"{name}\"");
                cache.get(&key).cloned().ok_or(ObjectReadError::Unavailable { object, source })
            }
        }
    }

    pub fn remove_tokens_of_pod(&self, pod_uid: &str) {
        self.cached_tokens.lock().retain(|(uid, ..), _| uid != pod_uid);
    }

    /// Removes the cached ConfigMaps and Secrets of a namespace, unless a pod of the node can need them.
    pub fn remove_unused_objects(&self, namespace: &str, pods_of_node: &[Arc<Pod>]) {
        if !pods_of_node.iter().any(|pod| pod.metadata.namespace.as_deref() == Some(namespace)) {
            let mut cache = self.cached_data.lock();
            cache.retain(|(kind, owner, _), _| *kind == CSI_SECRET_KIND || owner != namespace);
        }
    }

    async fn fetch_secret(&self, namespace: &str, name: &str) -> Result<Option<ObjectData>, ApiError> {
        let secret = ResourceApi::<Secret>::namespaced(self.client.clone(), namespace).get_opt(name).await?;
        Ok(secret
            .map(|secret| secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect()))
    }

    /// Renews all tokens at the next check, and keeps them until then.
    fn expire_cached_tokens(&self) {
        let now = Instant::now();
        self.cached_tokens.lock().values_mut().for_each(|token| token.renew_at = now);
    }

    async fn request_token(
        &self,
        pod: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<CachedToken, ServiceAccountTokenError> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
        let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: Some(audience).filter(|a| !a.is_empty()).map(|a| vec![a.to_owned()]),
                expiration_seconds: Some(seconds),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Pod".into()),
                    name: pod.metadata.name.clone(),
                    uid: pod.metadata.uid.clone(),
                }),
            }),
            ..TokenRequest::default()
        };
        let api: ResourceApi<ServiceAccount> = ResourceApi::namespaced(self.client.clone(), namespace);
        let request_time = Instant::now();
        let response = api.create_subresource::<TokenRequest>("token", account, &request).await;
        let status = response.map_err(ServiceAccountTokenError::Request)?.status.unwrap_or_default();
        let text = status.token.filter(|token| !token.is_empty()).ok_or(ServiceAccountTokenError::NoToken)?;
        let lifetime = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let now = Timestamp::now();
        // If the clocks of the control plane and this node differ, one of them will be corrected soon, and
        // the token may then be expired.
        let expiration = status.expiration_timestamp.map_or(now, |time| time.0);
        let clocks_differ =
            (expiration.duration_since(now) - SignedDuration::try_from(lifetime).unwrap_or_default()).abs()
                > CLOCK_TOLERANCE;
        let renew_at = request_time
            + (lifetime * 4 / 5).min(if clocks_differ {
                MAX_TOKEN_AGE_UNSYNCED_CLOCK
            } else {
                MAX_TOKEN_AGE
            });
        Ok(CachedToken {
            text,
            renew_at,
            expires_at: request_time + lifetime,
            requested_at: (request_time, now),
        })
    }
}

/// Yields an item for an object's current state and for each change.
fn watch_object<K>(api: ResourceApi<K>, name: &str) -> BoxStream<'static, ()>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Send + 'static,
{
    let events = ListWatch::new(api).with_field_selector(&format!("metadata.name={name}")).into_stream();
    let is_change = |event: &ObjectEvent<K>| !matches!(event, ObjectEvent::Init | ObjectEvent::InitApply(_));
    events.filter_map(move |event| std::future::ready(event.ok().filter(is_change).map(drop))).boxed()
}

/// Forwards an object's changes until no pod listens.
async fn forward_changes(
    mut changes: BoxStream<'static, ()>,
    watches: ObjectWatches,
    key: (String, ConfigObject),
) {
    let Some(listeners) = watches.lock().get(&key).cloned() else { return };
    loop {
        tokio::select! {
            Some(()) = changes.next() => {
                listeners.send_replace(true);
            }
            () = listeners.closed() => {
                let mut watches = watches.lock();
                // A new listener may have subscribed meanwhile.
                if listeners.receiver_count() == 0 {
                    watches.remove(&key);
                    return;
                }
            }
        }
    }
}

#[async_trait::async_trait]
impl csi::VolumeSources for ApiObjectSources {
    async fn read_secret(&self, namespace: &str, name: &str) -> Result<ObjectData, csi::SourceError> {
        Ok(self.cache_or_reuse(CSI_SECRET_KIND, namespace, name, self.fetch_secret(namespace, name).await)?)
    }

    async fn issue_token(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<String, csi::SourceError> {
        Ok(self.get_service_account_token(pod, audience, seconds).await?)
    }
}

#[async_trait::async_trait]
impl ObjectSources for ApiObjectSources {
    async fn has_cluster_annotation(&self, name: &str) -> Result<bool, ApiError> {
        let namespace = ResourceApi::<Namespace>::all(self.client.clone()).get_opt("kube-system").await?;
        Ok(namespace.and_then(|namespace| namespace.metadata.annotations?.remove(name)).is_some())
    }

    fn watch_changes(&self, namespace: &str, source: &ConfigObject) -> BoxStream<'static, ()> {
        let key = (namespace.to_owned(), source.clone());
        let mut watches = self.watches.lock();
        let mut receiver = match watches.get(&key) {
            Some(listeners) => listeners.subscribe(),
            None => {
                let (listeners, receiver) = watch::channel(false);
                watches.insert(key.clone(), listeners);
                let client = self.client.clone();
                let changes = match source {
                    ConfigObject::ConfigMap(name) => {
                        watch_object::<ConfigMap>(ResourceApi::namespaced(client, namespace), name)
                    }
                    ConfigObject::Secret(name) => {
                        watch_object::<Secret>(ResourceApi::namespaced(client, namespace), name)
                    }
                };
                sys::spawn_boxed(forward_changes(changes, self.watches.clone(), key));
                receiver
            }
        };
        if *receiver.borrow() {
            // Later subscribers also need an item for the current state.
            receiver.mark_changed();
        }
        futures::stream::unfold(receiver, |mut receiver| async move {
            Some((receiver.changed().await.ok()?, receiver))
        })
        .boxed()
    }

    async fn get_config_map(&self, namespace: &str, name: &str) -> Result<ObjectData, ObjectReadError> {
        let api: ResourceApi<ConfigMap> = ResourceApi::namespaced(self.client.clone(), namespace);
        let response = api.get_opt(name).await.map(|object| {
            object.map(|map| {
                let text = map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
                let binary = map.binary_data.into_iter().flatten().map(|(key, value)| (key, value.0));
                text.chain(binary).collect()
            })
        });
        self.cache_or_reuse("configmap", namespace, name, response)
    }

    async fn get_secret(&self, namespace: &str, name: &str) -> Result<ObjectData, ObjectReadError> {
        self.cache_or_reuse("secret", namespace, name, self.fetch_secret(namespace, name).await)
    }

    async fn get_claimed_volume(
        &self,
        namespace: &str,
        claim: &str,
        owner: Option<&Pod>,
    ) -> Result<PersistentVolume, ObjectReadError> {
        let unavailable_error = |source: ApiError| {
            let object = format!("persistentvolumeclaim {claim:?}");
            ObjectReadError::Unavailable { object, source }
        };
        let not_found_error =
            |suffix: &str| ObjectReadError::NotFound(format!("persistentvolumeclaim {claim:?}{suffix}"));
        let claims: ResourceApi<PersistentVolumeClaim> =
            ResourceApi::namespaced(self.client.clone(), namespace);
        let claim_object =
            claims.get_opt(claim).await.map_err(unavailable_error)?.ok_or_else(|| not_found_error(""))?;
        if let Some(pod) = owner {
            check_claim_belongs_to_pod(&claim_object, pod)?;
        }
        let is_bound =
            claim_object.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
        let name = bound_volume_name(&claim_object)
            .filter(|_| is_bound)
            .ok_or_else(|| not_found_error(": its volume is not provisioned yet, so it was"))?;
        let volumes: ResourceApi<PersistentVolume> = ResourceApi::all(self.client.clone());
        volumes
            .get_opt(name)
            .await
            .map_err(unavailable_error)?
            .ok_or_else(|| not_found_error(": its volume was"))
    }

    async fn list_undeleted_pod_uids(
        &self,
        namespace: &str,
        node: &str,
    ) -> Result<Vec<String>, ObjectReadError> {
        let parameters = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let pods = ResourceApi::<Pod>::namespaced(self.client.clone(), namespace).list(&parameters).await;
        let pods =
            pods.map_err(|source| ObjectReadError::Unavailable { object: "pods".to_owned(), source })?;
        let undeleted_pods = pods.into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
        Ok(undeleted_pods.filter_map(|pod| pod.metadata.uid).collect())
    }

    async fn get_service_account_token(
        &self,
        pod: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<String, ServiceAccountTokenError> {
        let key = (pod.metadata.uid.clone().unwrap_or_default(), audience.to_owned(), seconds);
        let cached_token = self.cached_tokens.lock().get(&key).cloned();
        let now = Instant::now();
        if let Some(token) =
            cached_token.as_ref().filter(|t| now < t.renew_at && t.is_clock_unchanged(now, Timestamp::now()))
        {
            return Ok(token.text.clone());
        }
        match self.request_token(pod, audience, seconds).await {
            Ok(token) => {
                let mut tokens = self.cached_tokens.lock();
                tokens.retain(|_, entry| now < entry.expires_at);
                tokens.insert(key, token.clone());
                Ok(token.text)
            }
            // While the API is unavailable, the old token is used until it expires.
            Err(error) => {
                cached_token.filter(|token| now < token.expires_at).map(|token| token.text).ok_or(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::FakeApiServer as FakeApi;
    use serde_json::json;

    const CONFIG_MAP_PATH: &str = "/api/v1/namespaces/default/configmaps/c";

    #[tokio::test(start_paused = true)]
    async fn all_users_of_an_object_share_one_watch() {
        let api = FakeApi::new();
        let sources = ApiObjectSources::new(api.client());
        // With a paused clock, this sleep ends once all tasks are idle.
        let wait_until_idle = || tokio::time::sleep(Duration::from_millis(1));
        let put = || api.put(CONFIG_MAP_PATH, json!({"metadata": {"name": "c", "namespace": "default"}}));
        put();
        let new_listener = || sources.watch_changes("default", &ConfigObject::ConfigMap("c".into()));
        let (mut first_listener, mut second_listener) = (new_listener(), new_listener());
        assert_eq!((first_listener.next().await, second_listener.next().await), (Some(()), Some(())));
        let mut late_listener = new_listener();
        assert_eq!(late_listener.next().await, Some(()), "a late listener gets the current state");
        wait_until_idle().await;
        assert_eq!(api.watch_count(), 1);
        drop(first_listener);
        put();
        assert_eq!((second_listener.next().await, late_listener.next().await), (Some(()), Some(())));
        drop((second_listener, late_listener));
        wait_until_idle().await;
        assert_eq!(api.watch_count(), 0);
        assert_eq!(new_listener().next().await, Some(()), "a new watch begins");
    }

    #[tokio::test]
    async fn cached_objects_are_removed_with_the_last_pod_of_their_namespace() {
        let sources = ApiObjectSources::new(FakeApi::new().client());
        let pods = [("1", "a"), ("2", "a"), ("3", "b")].map(|(uid, namespace)| {
            sources.cache_or_reuse("secret", namespace, "s", Ok(Some(ObjectData::default()))).unwrap();
            let pod = json!({"metadata": {"uid": uid, "namespace": namespace}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        });
        sources.cache_or_reuse(CSI_SECRET_KIND, "b", "s", Ok(Some(ObjectData::default()))).unwrap();
        sources.remove_unused_objects("a", &pods[1..]);
        sources.remove_unused_objects("b", &pods[1..2]);
        let keys = [("secret", "a"), ("secret", "b"), (CSI_SECRET_KIND, "b")];
        let cache = sources.cached_data.lock();
        let is_cached =
            keys.map(|(kind, namespace)| cache.contains_key(&(kind, namespace.into(), "s".into())));
        assert_eq!(is_cached, [true, false, true]);
    }

    #[test]
    fn setting_the_clock_invalidates_tokens() {
        let (now, wall, hour) = (Instant::now(), Timestamp::now(), Duration::from_secs(3600));
        let token = CachedToken {
            text: String::new(),
            renew_at: now + hour,
            expires_at: now + hour,
            requested_at: (now, wall),
        };
        assert!(
            token.is_clock_unchanged(now, wall) && token.is_clock_unchanged(now + hour / 2, wall + hour / 2)
        );
        assert!(!token.is_clock_unchanged(now, wall + hour) && !token.is_clock_unchanged(now, wall - hour));
    }

    #[tokio::test]
    async fn tokens_are_renewed_when_the_ca_has_changed() {
        let api = FakeApi::new();
        let sources = ApiObjectSources::new(api.client());
        let hour = Duration::from_secs(3600);
        let token = CachedToken {
            text: String::new(),
            renew_at: Instant::now() + hour,
            expires_at: Instant::now() + hour,
            requested_at: (Instant::now(), Timestamp::now()),
        };
        sources.cached_tokens.lock().insert((String::new(), String::new(), 3600), token);
        for (ca, is_token_expired) in [("old", false), ("old", false), ("new", true)] {
            let path = format!("/api/v1/namespaces/default/configmaps/{ROOT_CA_CONFIG_MAP}");
            let metadata = json!({"name": ROOT_CA_CONFIG_MAP, "namespace": "default"});
            api.put(&path, json!({"metadata": metadata, "data": {"ca.crt": ca}}));
            sources.get_config_map("default", ROOT_CA_CONFIG_MAP).await.unwrap();
            let tokens = sources.cached_tokens.lock();
            assert_eq!(
                tokens.values().all(|token| token.renew_at <= Instant::now()),
                is_token_expired,
                "{ca}"
            );
        }
    }

    #[tokio::test]
    async fn objects_are_not_reported_missing_while_the_api_is_unavailable() {
        let api = FakeApi::new();
        let sources = ApiObjectSources::new(api.client());
        assert!(matches!(sources.get_config_map("default", "c").await, Err(ObjectReadError::NotFound(_))));
        api.set_unavailable(true);
        assert!(matches!(
            sources.get_config_map("default", "c").await,
            Err(ObjectReadError::Unavailable { .. })
        ));
    }
}
