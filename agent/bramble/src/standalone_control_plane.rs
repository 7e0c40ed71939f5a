//! Runs the Kubernetes API without a node, as any user: `bramble agent --roles control-plane`.
//!
//! This is for machines without pods and for tests. Several can run on one machine, each with its own data
//! directory and port. After a restart with the same data directory, the API has all objects again.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use bramble_control_plane::audit_config::AuditLogConfig;
use bramble_control_plane::keys::administrator_kubeconfig::write_administrator_kubeconfig;
use bramble_control_plane::keys::ca_rotation::ClusterCas;
use bramble_control_plane::membership::api::{self, MemberUpdate};
use bramble_control_plane::membership::new_cluster::{NewClusterConfig, prepare_new_cluster};
use bramble_control_plane::membership::node_name::validate_node_name;
use bramble_control_plane::options::ControlPlaneOptions;
use bramble_control_plane::{ControlPlane, ControlPlaneConfig};
use cluster::node_files::NodeFiles;
use tokio::net::TcpListener;

use crate::config::AgentConfig;
use crate::ports::listeners;
use crate::process;

/// What the agent runs instead of a whole node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum StandaloneRole {
    /// The Kubernetes API without a node.
    ControlPlane,
}

/// Arguments of the Kubernetes API without a node.
#[derive(Debug, clap::Args)]
pub struct ControlPlaneArgs {
    /// Run only this part instead of a whole node.
    #[arg(long, value_enum)]
    roles: Vec<StandaloneRole>,
    /// Directory for the cluster's state and the administrator's kubeconfig.
    #[arg(long, default_value = agent_socket::DEFAULT_DATA_DIR, requires = "roles")]
    data_dir: PathBuf,
    /// Address and port of the API.
    #[arg(long, default_value = "127.0.0.1:6443", requires = "roles")]
    bind: SocketAddr,
    /// Range of service addresses. It cannot change after the first start.
    #[arg(long, default_value = "10.0.0.0/24", requires = "roles")]
    service_cidr: ipnet::Ipv4Net,
    /// File with users and bearer tokens, as lines of `token,user,uid,"group,group"`.
    #[arg(long, requires = "roles")]
    token_file: Option<PathBuf>,
    /// Admission plugins to switch off.
    #[arg(long, value_delimiter = ',', value_name = "NAME", requires = "roles")]
    disable_admission: Vec<String>,
    #[command(flatten)]
    audit: AuditLogConfig,
    /// Run only the controllers that belong to the API itself.
    #[arg(long, requires = "roles")]
    no_controllers: bool,
    /// Run no scheduler.
    #[arg(long, requires = "roles")]
    no_scheduler: bool,
}

impl ControlPlaneArgs {
    /// Whether the command line has `--roles`.
    pub fn is_requested(&self) -> bool {
        !self.roles.is_empty()
    }

    fn control_plane_options(&self) -> Result<ControlPlaneOptions> {
        let tokens = match &self.token_file {
            Some(path) => {
                let error_context = || format!("cannot load --token-file {}", path.display());
                let text = text_file::read_text(path).with_context(error_context)?;
                apiserver::StaticTokens::parse(&text).with_context(error_context)?
            }
            None => apiserver::StaticTokens::default(),
        };
        let unknown_plugin =
            self.disable_admission.iter().find(|name| !apiserver::ADMISSION_PLUGINS.contains(&name.as_str()));
        if let Some(name) = unknown_plugin {
            bail!(
                "--disable-admission: admission plugin {name:?} is unknown; the known ones are {}",
                apiserver::ADMISSION_PLUGINS.join(", ")
            );
        }
        Ok(ControlPlaneOptions {
            run_controllers: !self.no_controllers,
            run_scheduler: !self.no_scheduler,
            api_addresses: vec![advertised_address(self.bind.ip())],
            has_cluster_dns: false,
            static_tokens: tokens,
            disabled_admission_plugins: self.disable_admission.iter().cloned().collect::<BTreeSet<_>>(),
            is_kubeconfig_pending: Arc::new(AtomicBool::new(true)),
            ..ControlPlaneOptions::default()
        })
    }
}

/// Returns the address at which other machines can reach an API that listens on `bind_address`.
fn advertised_address(bind_address: IpAddr) -> IpAddr {
    if !bind_address.is_loopback() && !bind_address.is_unspecified() {
        return bind_address;
    }
    // A machine without a network can only be reached from itself.
    node_address::source_address_for(node_address::ROUTE_PROBE_ADDRESS)
        .unwrap_or(std::net::Ipv4Addr::LOCALHOST.into())
}

/// Serves the API until the process receives a signal to stop.
pub async fn run_control_plane(args: ControlPlaneArgs) -> Result<()> {
    let options = Arc::new(args.control_plane_options()?);
    let is_kubeconfig_pending = options.is_kubeconfig_pending.clone();
    let listener =
        listeners::listen_on(args.bind).with_context(|| format!("cannot listen on --bind {}", args.bind))?;
    let listen_address = listener.local_addr()?;
    let mut config = AgentConfig::default_with_hostname();
    (config.data_dir, config.api_port, config.service_cidr) =
        (args.data_dir, listen_address.port(), args.service_cidr.into());
    // The hostname may be an invalid node name. Here the name only occurs in certificates.
    if validate_node_name(&config.node_name).is_err() {
        config.node_name = "control-plane".into();
    }
    config.audit = args.audit;
    let config = Arc::new(config);
    let files = NodeFiles::for_standalone_control_plane(&config.data_dir);
    let plane = open_or_create_cluster(&config, &files, options, listener).await?;
    // One listener serves both waits, so that no signal is lost between them.
    let mut stop_signal = std::pin::pin!(process::wait_for_stop_signal());
    let startup = tokio::select! {
        result = finish_startup(&plane, &files, listen_address) => result,
        signal = &mut stop_signal => {
            plane.stop().await;
            return signal;
        }
    };
    if let Err(error) = startup {
        plane.stop().await;
        return Err(error);
    }
    is_kubeconfig_pending.store(false, Ordering::Release);
    tracing::info!(
        url = format_args!("https://{listen_address}"),
        kubeconfig = %files.kubeconfig_path().display(),
        "serving API"
    );
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    let signal = stop_signal.await;
    plane.stop().await;
    signal
}

/// Waits until this process leads, updates its member record and writes the administrator's kubeconfig.
async fn finish_startup(plane: &ControlPlane, files: &NodeFiles, listen_address: SocketAddr) -> Result<()> {
    let mut status = plane.store.status();
    status.wait_for(|status| status.leading).await?;
    // While storage keys are missing, the log tells the user what to do.
    while plane.cluster_keys.check_storage_keys().is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
    let own_member = files.load_state()?.context("node.json no longer exists")?.member;
    for update in [
        MemberUpdate::Addresses(member_addresses(listen_address)),
        MemberUpdate::LogFormat(store::LOG_FORMAT_VERSION),
    ] {
        api::store_member_update(&plane.store, &own_member.name, &own_member.key, &update).await?;
    }
    write_administrator_kubeconfig(
        files,
        &ClusterCas::load(&plane.cluster_keys.kv)?,
        local_address(listen_address),
    )
}

/// The address at which this machine itself reaches the API.
fn local_address(listen_address: SocketAddr) -> SocketAddr {
    match listen_address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => {
            (std::net::Ipv4Addr::LOCALHOST, listen_address.port()).into()
        }
        IpAddr::V6(ip) if ip.is_unspecified() => {
            (std::net::Ipv6Addr::LOCALHOST, listen_address.port()).into()
        }
        _ => listen_address,
    }
}

/// Starts with the existing state in the data directory, or creates a new cluster.
async fn open_or_create_cluster(
    config: &Arc<AgentConfig>,
    files: &NodeFiles,
    options: Arc<ControlPlaneOptions>,
    listener: TcpListener,
) -> Result<ControlPlane> {
    let listen_address = listener.local_addr()?;
    files.repair_for_start()?;
    let Some(state) = files.load_state()? else {
        return create_cluster(config, files, options, listener).await;
    };
    let range = state.settings.service_cidr;
    anyhow::ensure!(
        range == config.service_cidr.ipv4,
        "{} was created with --service-cidr {range}: use the same value, or another --data-dir",
        config.data_dir.display()
    );
    let updated_state = files.update_state(|state| {
        (state.member.addresses, state.member.port) =
            (member_addresses(listen_address), listen_address.port());
        state.members = vec![state.member.clone()];
    });
    let state = updated_state?.context("node.json no longer exists")?;
    let plane = ControlPlane::start(
        ControlPlaneConfig {
            settings: config.control_plane_settings(),
            files,
            state: &state,
            options,
            api_listener: listener,
        },
        None,
    )
    .await?;
    Ok(plane)
}

fn member_addresses(listen_address: SocketAddr) -> Vec<IpAddr> {
    let mut addresses = vec![advertised_address(listen_address.ip())];
    if !listen_address.ip().is_unspecified() && !addresses.contains(&listen_address.ip()) {
        addresses.push(listen_address.ip());
    }
    addresses
}

async fn create_cluster(
    config: &Arc<AgentConfig>,
    files: &NodeFiles,
    options: Arc<ControlPlaneOptions>,
    listener: TcpListener,
) -> Result<ControlPlane> {
    ensure_no_foreign_files(&config.data_dir)?;
    files.delete_cluster_files()?;
    let listen_address = listener.local_addr()?;
    let cluster_config = NewClusterConfig {
        node_name: config.node_name.clone(),
        addresses: member_addresses(listen_address),
        api_port: listen_address.port(),
        fixed_address: None,
        settings: config.cluster_settings()?,
        baked_join_token: None,
    };
    let (state, bootstrap) = prepare_new_cluster(cluster_config, files)?;
    let plane_config = ControlPlaneConfig {
        settings: config.control_plane_settings(),
        files,
        state: &state,
        options,
        api_listener: listener,
    };
    let plane = ControlPlane::start(plane_config, Some(bootstrap)).await?;
    if let Err(error) = files.save_state(&state) {
        plane.stop().await;
        return Err(error);
    }
    Ok(plane)
}

/// Refuses a data directory that contains other files, because creating a cluster deletes files in it. This
/// protects against a mistyped `--data-dir`.
fn ensure_no_foreign_files(data_dir: &Path) -> Result<()> {
    const EXPECTED_ENTRIES: [&str; 7] =
        ["raft", "raft.damaged", "pki", "kubeconfig", "kubeconfig.new", "node.json", "node.new"];
    let entries = match std::fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(error).with_context(|| format!("cannot read --data-dir {}", data_dir.display()));
        }
    };
    for entry in entries {
        let name = entry?.file_name();
        let is_expected = name.to_str().is_some_and(|name| EXPECTED_ENTRIES.contains(&name));
        anyhow::ensure!(
            is_expected,
            "--data-dir {} contains {name:?}, which does not belong to Bramble: use an empty directory",
            data_dir.display()
        );
    }
    Ok(())
}

#[cfg(test)]
pub mod tests {
    use cluster::pki::{self, CertificateAndKey};
    use std::time::Duration;

    use api_client::client_from_kubeconfig;
    use api_client::{ApiClient, ResourceApi};
    use compatibility::recorded_interfaces;
    use k8s_openapi::api::core::v1::{ConfigMap, Secret};

    use super::*;

    pub fn copy_directory(source: &Path, destination: &Path) {
        std::fs::create_dir_all(destination).unwrap();
        for entry in std::fs::read_dir(source).unwrap() {
            let entry = entry.unwrap();
            let target = destination.join(entry.file_name());
            match entry.file_type().unwrap().is_dir() {
                true => copy_directory(&entry.path(), &target),
                false => drop(std::fs::copy(entry.path(), target).unwrap()),
            }
        }
    }

    /// Starts the API on a data directory and returns a client for it.
    async fn start_control_plane(
        data_dir: &Path,
        options: ControlPlaneOptions,
    ) -> Result<(ControlPlane, ApiClient)> {
        let listener = listeners::listen_on("127.0.0.1:0".parse()?)?;
        let listen_address = listener.local_addr()?;
        let mut config = AgentConfig::default_with_hostname();
        (config.data_dir, config.api_port) = (data_dir.to_owned(), listen_address.port());
        let (config, files) = (Arc::new(config), NodeFiles::for_standalone_control_plane(data_dir));
        let plane = open_or_create_cluster(&config, &files, Arc::new(options), listener).await?;
        finish_startup(&plane, &files, listen_address).await?;
        Ok((plane, client_from_kubeconfig(files.kubeconfig_path())?))
    }

    /// Returns the values of the ConfigMaps in a data directory.
    pub async fn read_config_maps(data_dir: &Path) -> Result<Vec<String>> {
        let options = ControlPlaneOptions {
            run_controllers: false,
            run_scheduler: false,
            ..ControlPlaneOptions::default()
        };
        let (plane, client) = start_control_plane(data_dir, options).await?;
        let maps = ResourceApi::<ConfigMap>::namespaced(client.clone(), "default");
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        let result = loop {
            match maps.list(&Default::default()).await {
                // The API's serving certificate is issued shortly after the start.
                Err(_) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                result => break result,
            }
        };
        let secrets = ResourceApi::<Secret>::all(client);
        let secrets = secrets.list(&Default::default()).await;
        plane.stop().await;
        anyhow::ensure!(!secrets?.items.is_empty(), "the Secrets are lost");
        let values = result?.items.into_iter().filter_map(|map| map.data?.remove("written"));
        Ok(values.collect())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_directories_of_earlier_versions_can_be_opened() {
        for entry in std::fs::read_dir(recorded_interfaces::fixture_path("data")).unwrap() {
            let (recorded_dir, dir) = (entry.unwrap().path(), tempfile::tempdir().unwrap());
            copy_directory(&recorded_dir, dir.path());
            let values = read_config_maps(dir.path()).await.unwrap_or_else(|error| {
                recorded_interfaces::fail_incompatible(format_args!(
                    "{} does not open: {error:#}",
                    recorded_dir.display()
                ))
            });
            if values != ["after the snapshot", "before the snapshot"] {
                recorded_interfaces::fail_incompatible(format_args!(
                    "{}: objects are lost: {values:?}",
                    recorded_dir.display()
                ));
            }
        }
    }

    /// Sends a request to the membership API or the API with a client certificate. Returns the HTTP status.
    async fn request_status(
        address: SocketAddr,
        tls: Arc<rustls::ClientConfig>,
        request: (&str, String),
    ) -> u16 {
        let stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let name = rustls::pki_types::ServerName::try_from(pki::API_SERVER_DNS_NAME).unwrap();
        let stream = tokio_rustls::TlsConnector::from(tls).connect(name, stream).await.unwrap();
        let io = hyper_util::rt::TokioIo::new(stream);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
        tokio::spawn(connection);
        let (line, body) = request;
        let (method, path) = line.split_once(' ').unwrap();
        let request =
            http::Request::builder().method(method).uri(path).header("host", "localhost").body(body);
        sender.send_request(request.unwrap()).await.unwrap().status().as_u16()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn expired_certificate_is_only_accepted_for_its_renewal() {
        let dir = tempfile::tempdir().unwrap();
        let listener = listeners::listen_on("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let mut config = AgentConfig::default_with_hostname();
        (config.data_dir, config.api_port) = (dir.path().to_owned(), address.port());
        (config.node_name, config.service_cidr) = ("node1".into(), "10.0.0.0/24".parse().unwrap());
        let files = NodeFiles::new(dir.path());
        let plane =
            open_or_create_cluster(&Arc::new(config), &files, Arc::default(), listener).await.unwrap();
        finish_startup(&plane, &files, address).await.unwrap();

        let cas = ClusterCas::load(&plane.cluster_keys.kv).unwrap();
        let key = files.load_pki().unwrap().0.key;
        let csr = pki::create_signing_request(&key).unwrap();
        let now = sys::unix_now();
        let tls_with_certificate_from = |issued_at: i64| {
            let authority = cas.signing_authority().unwrap().with_limited_lifetime(issued_at);
            let (certificate, _) = authority.sign_node_certificate(&csr, "node1").unwrap();
            let pair = CertificateAndKey { certificate, key: key.clone() };
            pki::tls_client_config(&cas.trusted_certificates(), &pair, &[]).unwrap()
        };
        let (valid, expired) =
            (tls_with_certificate_from(now), tls_with_certificate_from(now - 2 * pki::CERTIFICATE_LIFETIME));
        let key_sync = serde_json::json!({"report": cluster::key_sync::KeyReport::default()}).to_string();
        for (line, body, expected_status, status_if_expired) in [
            ("POST /bramble/v1/certificates", csr.clone(), 200, 200),
            ("POST /bramble/v1/keys", key_sync, 200, 401),
            ("GET /bramble/v1/members", String::new(), 200, 401),
            ("GET /api/v1/nodes", String::new(), 200, 401),
            ("POST /bramble/v1/key-command", "\"rotate-keys\"".to_owned(), 403, 403),
        ] {
            let status = request_status(address, valid.clone(), (line, body.clone())).await;
            assert_eq!(status, expected_status, "{line}");
            let status = request_status(address, expired.clone(), (line, body)).await;
            assert_eq!(status, status_if_expired, "{line} with an expired certificate");
        }
        plane.stop().await;
    }

    #[test]
    fn data_dir_with_foreign_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert!(ensure_no_foreign_files(&dir.path().join("new")).is_ok());
        std::fs::create_dir(dir.path().join("raft")).unwrap();
        assert!(ensure_no_foreign_files(dir.path()).is_ok());
        std::fs::write(dir.path().join("thesis.txt"), "").unwrap();
        let error = format!("{:#}", ensure_no_foreign_files(dir.path()).unwrap_err());
        assert!(error.contains("thesis.txt"), "{error}");
    }
}
