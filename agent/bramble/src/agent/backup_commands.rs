//! The agent's part of `kube-config backup`, `restore` and `enable-master --from-copy`.

use std::net::IpAddr;
use std::time::Instant;

use agent_socket::{
    AutoRestoreRequest, BackupListQuery, BackupObjectQuery, BackupRequest, BackupSnapshot,
    NamespaceRestoreRequest, ProgressReporter, RestoreRequest,
};
use anyhow::{Context, Result, bail, ensure};
use auto_backup::{ClusterBackup, NamespaceRestore, RecoveryKey, format_backup_objects};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bramble_control_plane::health::store_space::ensure_memory_for_backup;
use bramble_control_plane::keys::administrator_kubeconfig::write_administrator_kubeconfig;
use bramble_control_plane::keys::ca_rotation::ClusterCas;
use bramble_control_plane::membership::node_name::validate_node_name;
use bramble_control_plane::recovery::backup_verification::{VerifiedState, decrypt_records, verify_backup};
use bramble_control_plane::recovery::cluster_restore::{self, RestoringNode, VOLUME_KEY_PREFIX};
use bramble_control_plane::recovery::damaged_replica;
use bramble_control_plane::recovery::incarnation::is_cluster_running;
use bramble_control_plane::recovery::local_state::LocalStateReader;
use bramble_control_plane::recovery::revoked_kubeconfigs::remove_revoked_kubeconfigs;
use bramble_control_plane::recovery::state_backup::{self, FetchStateError};
use cluster::backup::{IncludedVolumes, StateBackup};
use cluster::node_files::NodeMembershipState;
use local_volumes::VolumeDirectories;
use store::{KeyspaceSnapshot, Kv as _};

use super::NodeAgent;
use crate::maintenance::backups::{node_data_sources, restic_host};

const HAS_LEADER: &str =
    "the cluster still has a leader, which kube-config info names: there is nothing to take over";
const HAS_FOREIGN_LEADER: &str = "another node answers as a leader, but this node does not follow it. If that node got a new card and created another cluster, run kube-config disable-node there, and then this command again";
const IS_OTHER_CLUSTER: &str = "these are the backups of another cluster. To take over its data, add --claims --images --home-ca, or --namespace NAME. To bring back that whole cluster instead, first type kube-config disable-node, which deletes this node's state";

/// The lost nodes that a restore removes from the cluster. The restoring node gets their volumes.
enum ReplacedNodes<'a> {
    Only(Option<String>),
    All(&'a ClusterBackup),
}

impl NodeAgent {
    /// Executes `kube-config backup`. If the cluster does not answer, the backup has the newest state that
    /// this node knows.
    pub async fn create_backup(&self, request: BackupRequest, progress: &ProgressReporter) -> Result<String> {
        let state = self.load_state_unless_lost("this node is in no cluster")?;
        if let Some(space) = self.running_node().map(|node| node.store.space()) {
            // If the state is too large for the memory, the backup fails here instead of falling back to an older copy.
            ensure_memory_for_backup(space.used_bytes, space)?;
        }
        let mut backup = self.newest_state(state.as_ref(), progress).await?;
        if request.volumes {
            let names =
                local_volumes_in_backup(&backup, &VolumeDirectories::new(&self.config.data_dir), progress)?;
            let node = state.map_or_else(|| self.config.node_name_or_hostname(), |state| state.member.name);
            backup.manifest.volumes = Some(IncludedVolumes { node, names });
        }
        Ok(BASE64.encode(state_backup::encode_backup(backup).await?))
    }

    /// Returns `None` if `node.json` is lost, and an error with this text if the node is in no cluster.
    fn load_state_unless_lost(&self, no_cluster_error: &'static str) -> Result<Option<NodeMembershipState>> {
        self.files.load_state().ok().map(|state| state.context(no_cluster_error)).transpose()
    }

    async fn newest_state(
        &self,
        state: Option<&NodeMembershipState>,
        progress: &ProgressReporter,
    ) -> Result<StateBackup> {
        let problem = match self.running_node() {
            Some(node) => match node.state_fetcher.fetch_if_changed(None).await {
                Ok(bytes) => match state_backup::decode_backup(bytes.unwrap_or_default()).await {
                    Ok((backup, _)) => return Ok(backup),
                    Err(error) => format!("the leader's state is unusable: {error:#}"),
                },
                Err(error @ FetchStateError::Refused(_)) => return Err(error.into()),
                Err(error) => error.to_string(),
            },
            None => self.describe_start_error(),
        };
        let _change = self.change_lock.lock().await;
        let Some((backup, description)) = self.local_state().read_newest_state(state).await? else {
            bail!("{problem}; and this node has no copy of the cluster's state");
        };
        progress.report(format!("{problem}. The backup contains {description}"));
        Ok(backup)
    }

    /// The caller holds `change_lock`.
    pub(super) fn local_state(&self) -> LocalStateReader<'_> {
        LocalStateReader {
            files: &self.files,
            running: self.running_node().map(|node| node.state_fetcher.clone()),
        }
    }

    /// Executes `kube-config auto-backup restore`.
    pub async fn restore_auto_backup(
        &self,
        request: AutoRestoreRequest,
        progress: &ProgressReporter,
    ) -> Result<()> {
        let host = restic_host(&self.config)?;
        let backup = ClusterBackup::select(&host, &request, self.backups().ok().as_deref(), progress).await?;
        if self.running_node().is_some_and(|node| node.state.cluster_id == backup.cluster_id()) {
            progress.report("The cluster already runs, so only missing data is restored");
        } else {
            ensure!(self.running_node().is_none() || self.no_leader_fault().is_some(), IS_OTHER_CLUSTER);
            self.ensure_not_in_cluster()?;
            let archive = backup.download_state(&host, progress).await?;
            self.restore_state(archive, request.address, ReplacedNodes::All(&backup), false, progress)
                .await?;
        }
        self.backups()?.restore_missing_data(&self.create_volume_command(progress).await?, backup).await
    }

    /// Executes `kube-config auto-backup ls --key`.
    pub async fn list_backups_of_key(
        &self,
        query: BackupListQuery,
        progress: &ProgressReporter,
    ) -> Result<Vec<BackupSnapshot>> {
        Ok(restic_host(&self.config)?.list_snapshots(&RecoveryKey::parse(&query.key)?, progress).await?)
    }

    /// Executes `kube-config auto-backup objects`.
    pub async fn read_backup_objects(
        &self,
        query: BackupObjectQuery,
        progress: &ProgressReporter,
    ) -> Result<String> {
        let (host, service) = (restic_host(&self.config)?, self.backups().ok());
        format_backup_objects(&host, service.as_deref(), decrypt_records, query, progress).await
    }

    pub async fn create_namespace_restore<'a>(
        &self,
        request: NamespaceRestoreRequest,
        progress: &'a ProgressReporter,
    ) -> Result<NamespaceRestore<'a>> {
        let fetcher = self.require_running_node()?.state_fetcher.clone();
        let (service, command) = (self.backups()?, self.create_volume_command(progress).await?);
        Ok(NamespaceRestore {
            service,
            command,
            key: request.key.as_deref().map(RecoveryKey::parse_read_only).transpose()?,
            request,
            decode: decrypt_records,
            fetch_state: Box::new(move || {
                let fetcher = fetcher.clone();
                Box::pin(async move { Ok(fetcher.fetch_if_changed(None).await?.unwrap_or_default()) })
            }),
        })
    }

    /// Executes `kube-config restore`.
    pub async fn restore_backup(
        &self,
        request: RestoreRequest,
        progress: &ProgressReporter,
    ) -> Result<String> {
        let RestoreRequest { archive, address, replaced_node, force } = request;
        let archive = BASE64.decode(archive).context("the request is invalid")?;
        self.restore_state(archive, address, ReplacedNodes::Only(replaced_node), force, progress).await
    }

    async fn restore_state(
        &self,
        archive: Vec<u8>,
        requested_address: Option<IpAddr>,
        replaced_nodes: ReplacedNodes<'_>,
        force: bool,
        progress: &ProgressReporter,
    ) -> Result<String> {
        let _change = self.change_lock.lock().await;
        self.ensure_not_in_cluster()?;
        self.ensure_machine_is_suitable(progress).await?;
        let started_at = Instant::now();
        let (mut backup, VerifiedState { members, .. }) = state_backup::decode_backup(archive.into()).await?;
        let name = self.config.node_name_or_hostname();
        validate_node_name(&name)?;
        let configured_address = requested_address.or(self.config.address);
        node_address::wait_for_network(node_address::ROUTE_PROBE_ADDRESS, configured_address, progress).await;
        let address = node_address::own_address(configured_address).await?;
        let nightly_backup =
            if let ReplacedNodes::All(backup) = replaced_nodes { Some(backup) } else { None };
        let (replaced_nodes, advice) = match replaced_nodes {
            ReplacedNodes::Only(name) => {
                (Vec::from_iter(name), "To replace its state by that of the backup on all nodes, add --force")
            }
            ReplacedNodes::All(_) => (
                members.iter().map(|member| member.name.clone()).collect(),
                "kube-config volume restore then brings back single volumes",
            ),
        };
        ensure!(
            force || !is_cluster_running(members, backup.manifest.incarnation).await,
            "the cluster of this backup still runs. To add this node to it, use kube-config enable-worker. {advice}"
        );
        let data_dir = self.config.data_dir.clone();
        let remove_revoked =
            move || remove_revoked_kubeconfigs(&mut backup, &data_dir).map(|users| (backup, users));
        let (mut backup, revoked_users) = sys::run_blocking(remove_revoked).await?;
        for user in revoked_users {
            progress.report(format!(
                "The user {user} gets no rights, because its kubeconfig was revoked after the backup. \
                 `kube-config kubeconfig --print` prints a new kubeconfig"
            ));
        }
        let ports = self.bind_ports()?;
        self.delete_cluster_files()?;
        if let Some(nightly) = nightly_backup {
            let (host, sources) =
                (restic_host(&self.config)?, node_data_sources(&self.config, self.runtime.loaded_images()));
            backup.state = nightly.prepare_node(backup.state, name.clone(), &host, sources, progress).await?;
        }
        let node = RestoringNode {
            name,
            key: cluster::pki::generate_private_key()?,
            address,
            fixed_address: requested_address
                .map(|address| node_address::fix_address(self.config.address, address)),
            api_port: self.config.api_port,
            pod_cidr: None,
            replaced_nodes,
            moves_volumes: nightly_backup.is_none(),
        };
        let start = async {
            let state = cluster_restore::install_backup(&self.files, &backup, node)?;
            self.start_node(state, ports, None).await
        };
        match start.await {
            Ok(node) => drop(self.set_running(node)),
            Err(error) => {
                self.delete_cluster_files().context("cannot delete the files of the failed attempt")?;
                return Err(error);
            }
        }
        self.adopt_cluster_settings().await?;
        self.finish_restore(started_at, progress).await
    }

    /// Executes `kube-config enable-master --from-copy` on a node whose cluster has lost its voters.
    pub(super) async fn enable_master_from_copy(&self, progress: &ProgressReporter) -> Result<String> {
        let _change = self.change_lock.lock().await;
        let state = self.load_state_unless_lost(
            "this node is in no cluster, so it has no copy of one: kube-config restore FILE restores a backup",
        )?;
        let started_at = Instant::now();
        if let Some(state) = &state {
            let is_leading = self.running_node().is_some_and(|node| node.store.status().borrow().leading);
            if is_leading || is_cluster_running(state.other_members(), state.incarnation).await {
                bail!(if self.no_leader_fault().is_some() { HAS_FOREIGN_LEADER } else { HAS_LEADER });
            }
        }
        let (backup, description) = self.local_state().read_newest_state(state.as_ref()).await?.context(
            "this node has no current copy of the cluster's state, because it joined or was restored recently, or joined with --no-vote: use another node. If none has a copy, take this one out of the cluster (kube-config disable-node --force), and restore a backup",
        )?;
        if state.is_none() {
            // The request names incarnation 0, because nodes of all incarnations answer a node of the first incarnation.
            ensure!(!is_cluster_running(verify_backup(&backup)?.members, 0).await, HAS_LEADER);
        }
        progress.report(format!("Continuing with {description}"));
        let node = RestoringNode {
            name: state
                .as_ref()
                .map_or_else(|| self.config.node_name_or_hostname(), |state| state.member.name.clone()),
            key: self.files.load_key().or_else(|_| cluster::pki::generate_private_key())?,
            address: match &state {
                Some(state) => state.address()?,
                None => node_address::own_address(self.config.address).await?,
            },
            fixed_address: state.as_ref().and_then(|state| state.fixed_address),
            api_port: self.config.api_port,
            pod_cidr: state.and_then(|state| state.pod_cidr),
            replaced_nodes: Vec::new(),
            moves_volumes: false,
        };
        let copied_settings = verify_backup(&backup)?.settings;
        let was_running = self.running_node().is_some();
        // The copy can be older than a change of the ranges.
        if self.running_node().is_some_and(|node| !node.state.settings.has_ranges_of(&copied_settings)) {
            self.stop_for_new_ranges(&copied_settings).await?;
        }
        let running_node = self.replace_status(super::AgentStatus::default()).running_node;
        if let Some(running_node) = &running_node {
            running_node.stop().await;
        }
        let install_result = cluster_restore::install_backup(&self.files, &backup, node);
        if install_result.is_ok() && !was_running {
            let message = format!("this node did not start, so the cluster continues with {description}");
            damaged_replica::keep_unreadable_replica(&self.files, message);
        }
        // If the installation failed, the node continues as before.
        let start_result = self.start_from_files(false).await;
        install_result.context("cannot continue the cluster on this node, which stays as it was")?;
        start_result?;
        self.finish_restore(started_at, progress).await
    }

    async fn finish_restore(&self, started_at: Instant, progress: &ProgressReporter) -> Result<String> {
        let node = self.running_node().context("the restored node has stopped")?;
        node.log_with_leader("restored cluster", started_at.elapsed());
        let local_address = std::net::SocketAddr::from(([127, 0, 0, 1], self.config.api_port));
        write_administrator_kubeconfig(&self.files, &ClusterCas::load(node.kv())?, local_address)?;
        progress.report(format!("kubeconfig: {}", self.files.kubeconfig_path().display()));
        self.replace_unusable_ranges(progress).await?;
        let node = self.require_running_node()?;
        let readiness = node.wait_until_api_is_ready().await;
        readiness.context("the cluster was restored, but cannot be used yet")?;
        let own_name = &node.state.member.name;
        let other_names: Vec<&str> =
            node.state.members.iter().map(|member| &*member.name).filter(|name| name != own_name).collect();
        if !other_names.is_empty() {
            progress.report(format!(
                "Other nodes of the cluster: {}. They continue when they reach this node. Remove those that are \
                 lost with kubectl delete node NAME. kube-config volume ls shows the volumes that wait for them",
                other_names.join(", ")
            ));
        }
        Ok(format!("The cluster runs on {own_name} ({})", node.state.address()?))
    }
}

/// Returns the names of the volumes in the backup that have a directory in this node's default location.
fn local_volumes_in_backup(
    backup: &StateBackup,
    volumes: &VolumeDirectories,
    progress: &ProgressReporter,
) -> Result<Vec<String>> {
    let records = KeyspaceSnapshot::decode(&backup.state)?.records;
    let names = records.iter().filter_map(|record| record.key.strip_prefix(VOLUME_KEY_PREFIX));
    for name in names.clone() {
        if let Some(path) = volumes.custom_path(name)? {
            progress.report(format!(
                "warning: the backup does not include the volume in {}: copy it yourself",
                path.display()
            ));
        }
    }
    Ok(names.filter(|name| volumes.provisioned_path(name).is_dir()).map(str::to_owned).collect())
}
