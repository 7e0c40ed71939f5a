//! Connects this node's images with the cluster: layers come from other nodes before the internet is used,
//! and the cluster's registry runs on this node while it is enabled.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use api_client::{ApiClient, NodeEventRecorder};
use axum::extract::Request;
use axum::middleware::map_request;
use bramble_control_plane::ControlPlane;
use bramble_control_plane::peers::client_identity::identify_client;
use bramble_control_plane::peers::http_port::{HttpClient, HttpPort};
use bramble_control_plane::peers::image_node_stream::{ImageNodeTransport, serve_image_streams};
use bramble_control_plane::peers::member_client::MemberClient;
use bramble_control_plane::peers::member_stream::MemberStreamHandlers;
use cluster::member_roster::MemberRoster;
use registry::{
    BlobStore, ImageRegistry, NodeContent, PeerLayers, REGISTRY_PORT, RegistryConnection, RegistrySettings,
    RegistryUser, follow_registry_settings, forwarded_upload_router, list_registry_hosts, node_blob_router,
    registry_router,
};
use resources::rules::floating_addresses::FloatingAddressSettings;
use runtime::{ClusterRegistry, ImageSharing, RegistryAuth};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::ports::listeners::listen_on_all_addresses;
use crate::ports::visitors::VisitorCheck;

/// Pause before the port of the registry is tried again, if another program uses it.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The directory with this node's part of the cluster's registry.
pub fn registry_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("registry")
}

/// Copies images of the cluster's registry that only this node has to other nodes, before it leaves the cluster.
pub async fn copy_registry_content(plane: &ControlPlane, data_dir: &Path) -> Result<()> {
    let dir = registry_dir(data_dir);
    // The only member ends its cluster.
    if plane.roster.get().len() <= 1 || !dir.exists() {
        return Ok(());
    }
    let transport = ImageNodeTransport::new(plane.members.clone());
    let client = ApiClient::new(plane.client.clone());
    registry::copy_blobs_before_leaving(&dir, client, Arc::new(transport))
        .await
        .context("cannot copy images of the registry to other nodes")
}

/// Deletes what this node stores of the cluster's registry, after the node has left the cluster. Other nodes
/// have copies.
pub fn delete_registry_content(data_dir: &Path) -> Result<()> {
    let dir = registry_dir(data_dir);
    sys::remove_tree(&dir).with_context(|| format!("cannot delete {}", dir.display()))
}

pub struct ClusterImages {
    pub data_dir: PathBuf,
    /// The cluster's DNS domain.
    pub domain: String,
    pub client: ApiClient,
    pub members: MemberClient,
    pub address_settings: watch::Receiver<Option<FloatingAddressSettings>>,
    pub sharing: Arc<ImageSharing>,
    pub visitors: VisitorCheck,
    pub stream_handlers: MemberStreamHandlers,
}

impl ClusterImages {
    /// Never returns, except if the directory for blobs cannot be used.
    pub async fn run(self) {
        let dir = registry_dir(&self.data_dir);
        let blobs = match sys::run_blocking(move || BlobStore::open(&dir)).await {
            Ok(blobs) => Arc::new(blobs),
            Err(error) => {
                tracing::error!(%error, "cannot open the registry directory, images are not shared with other nodes");
                return;
            }
        };
        let transport = Arc::new(ImageNodeTransport::new(self.members.clone()));
        let content = NodeContent::new(blobs.clone(), self.sharing.clone());
        let layers = PeerLayers::new(self.members.own_name.clone(), content.clone(), transport.clone());
        let _connection = self.sharing.connect(Arc::new(layers));

        let settings = watch::Sender::new(RegistrySettings::default());
        let runtime_password = format!("{:032x}", rand::random::<u128>());
        let registry = Arc::new(ImageRegistry::new(
            self.client.clone(),
            blobs,
            transport,
            settings.subscribe(),
            &runtime_password,
        ));
        let router = node_blob_router(content).merge(forwarded_upload_router(registry.clone()));
        serve_image_streams(&self.stream_handlers, router);
        tokio::join!(
            self.sharing.layers.delete_expired_layers(),
            follow_registry_settings(self.client.clone(), &settings),
            registry.maintain_copies(self.members.roster.subscribe()),
            self.run_registry_while_enabled(&registry, settings.subscribe(), &runtime_password),
        );
    }

    async fn run_registry_while_enabled(
        &self,
        registry: &Arc<ImageRegistry>,
        mut settings: watch::Receiver<RegistrySettings>,
        runtime_password: &str,
    ) {
        // This fails when the node stops.
        while settings.wait_for(|settings| settings.enabled).await.is_ok() {
            tokio::select! {
                () = self.run_registry(registry, settings.clone(), runtime_password) => {}
                _ = settings.wait_for(|settings| !settings.enabled) => {}
            }
            self.sharing.set_cluster_registry(None);
            tracing::info!("stopped image registry");
        }
    }

    async fn run_registry(
        &self,
        registry: &Arc<ImageRegistry>,
        settings: watch::Receiver<RegistrySettings>,
        runtime_password: &str,
    ) {
        let listener = self.bind_registry_port().await;
        tracing::info!(port = REGISTRY_PORT, "started image registry");
        let shutdown = CancellationToken::new();
        let (router, roster) = (registry_router(registry.clone()), self.members.roster.clone());
        let port = HttpPort {
            listener,
            purpose: "registry",
            tls: self.members.tls.kubelet_server.subscribe(),
            shutdown: shutdown.clone(),
        };
        let visitors = self.visitors.clone();
        let _stop_connections = shutdown.drop_guard();
        tokio::join!(
            registry.maintain(),
            self.keep_registry_names_updated(settings, runtime_password),
            port.serve(move |client| {
                let (client, roster, visitors) = (Arc::new(client), roster.clone(), visitors.clone());
                router.clone().layer(map_request(move |mut request: Request| {
                    let is_from_home = visitors.is_from_home(client.address, request.headers());
                    request.extensions_mut().insert(registry_connection(&client, &roster, is_from_home));
                    std::future::ready(request)
                }))
            }),
        );
    }

    async fn bind_registry_port(&self) -> TcpListener {
        let mut is_reported = false;
        loop {
            match listen_on_all_addresses(REGISTRY_PORT) {
                Ok(listener) => return listener,
                Err(error) if !std::mem::replace(&mut is_reported, true) => {
                    let message = format!(
                        "The image registry cannot listen on port {REGISTRY_PORT} ({error}): stop the program that \
                         `ss -ltnp 'sport = :{REGISTRY_PORT}'` shows"
                    );
                    tracing::error!("{message}");
                    let events = NodeEventRecorder::start(self.client.clone(), &self.members.own_name);
                    events.record_warnings("PortUnavailable", [message]).await;
                }
                Err(_) => {}
            }
            sleep(BIND_RETRY_DELAY).await;
        }
    }

    /// Tells the runtime which names in image references mean the cluster's registry.
    async fn keep_registry_names_updated(
        &self,
        mut registry_settings: watch::Receiver<RegistrySettings>,
        runtime_password: &str,
    ) {
        let (mut members, mut settings) = (self.members.roster.subscribe(), self.address_settings.clone());
        loop {
            let cluster_address =
                settings.borrow_and_update().as_ref().and_then(|settings| settings.cluster_address);
            let hosts = list_registry_hosts(
                &registry_settings.borrow_and_update(),
                &members.borrow_and_update(),
                cluster_address,
                &self.domain,
            );
            self.sharing.set_cluster_registry(Some(ClusterRegistry {
                hosts,
                address: SocketAddr::from(([127, 0, 0, 1], REGISTRY_PORT)),
                auth: RegistryAuth { username: "node".to_owned(), password: runtime_password.to_owned() },
            }));
            tokio::select! {
                Ok(()) = members.changed() => {}
                Ok(()) = settings.changed() => {}
                Ok(()) = registry_settings.changed() => {}
                else => return,
            }
        }
    }
}

fn registry_connection(client: &HttpClient, roster: &MemberRoster, is_from_home: bool) -> RegistryConnection {
    let certificate = client.certificate.as_ref().filter(|certificate| !certificate.has_expired);
    let certificate_user = identify_client(certificate, roster).subject().map(|subject| RegistryUser {
        name: subject.user.clone(),
        groups: subject.groups.iter().cloned().chain(["system:authenticated".to_owned()]).collect(),
    });
    let is_local = client.address.to_canonical().is_loopback();
    RegistryConnection { certificate_user, is_encrypted: client.is_encrypted, is_local, is_from_home }
}
