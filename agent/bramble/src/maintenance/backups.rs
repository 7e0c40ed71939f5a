//! Connects automatic backups to the control plane. While they are off, a node only waits for a change of one key.

use std::io;
use std::sync::Arc;

use anyhow::Result;
use api_client::ApiClient;
use auto_backup::{
    BackupControlPlane, BackupService, NodeDataSources, ResticHost, SETTINGS_STORE_KEY, StoreLister,
};
use bramble_control_plane::ControlPlane;
use bramble_control_plane::keys::administrator_access::AdministratorAccess;
use bramble_control_plane::peers::member_client::MemberClient;
use bramble_control_plane::peers::member_stream::MemberStream;
use bramble_control_plane::peers::node_stream::NodeStreamKind;
use bramble_control_plane::recovery::backup_verification::verify_backup;
use bramble_control_plane::recovery::incarnation::has_successor;
use bramble_control_plane::recovery::state_backup::StateExporter;
use bytes::Bytes;
use cluster::backup::StateBackup;
use cluster::raft_status::RaftStatus;
use kubelet::EvictionSignal;
use local_volumes::{PeerStream, VolumeCopyService};
use problem_kinds::FaultRegistry;
use store::{
    Kv, KvWrite, Precondition, StoreStatus, Txn, run_while_leading, wait_for_change,
    wait_for_end_of_leadership,
};
use tokio::sync::watch;

use crate::config::AgentConfig;
use crate::node::cluster_images::registry_dir;

pub fn restic_host(config: &AgentConfig) -> Result<ResticHost> {
    let eviction = config.eviction_config()?;
    Ok(ResticHost {
        run_dir: config.run_dir.clone(),
        data_dir: config.data_dir.clone(),
        cgroup_root: config.cgroup_root.clone(),
        compressible_cgroup: kubelet::compressible_cgroup(config.pod_swap),
        memory_threshold: Arc::new(move |capacity| {
            eviction.highest_threshold(EvictionSignal::MemoryAvailable, capacity)
        }),
    })
}

pub fn node_data_sources(config: &AgentConfig, images: runtime::LoadedImages) -> NodeDataSources {
    NodeDataSources {
        data_dir: config.data_dir.clone(),
        settings_file: config.file.clone(),
        validate_settings: |path| AgentConfig::from_file(path).map(drop),
        manifests_dir: config.manifests_dir.clone().unwrap_or_else(|| config.data_dir.join("manifests")),
        static_pods_dir: config.static_pod_path.clone(),
        registry_dir: registry_dir(&config.data_dir),
        images,
    }
}

pub fn start_backups(
    plane: &ControlPlane,
    cluster_id: &str,
    raft_status: &watch::Receiver<RaftStatus>,
    host: ResticHost,
    sources: NodeDataSources,
    volumes: Arc<VolumeCopyService>,
) -> Arc<BackupService> {
    let cluster = ControlPlaneAccess {
        cluster_id: cluster_id.to_owned(),
        members: plane.members.clone(),
        administrator: plane.administrator_access(),
        exporter: plane.state_exporter.clone(),
        store_status: plane.store.status(),
        raft_status: raft_status.clone(),
    };
    let service = BackupService::new(Box::new(cluster.clone()), host, sources, volumes);
    let server = service.clone();
    plane.stream_handlers.set(NodeStreamKind::Backups, move |MemberStream { node, stream }| {
        let server = server.clone();
        Box::pin(async move { Ok(server.serve_node(&node, Box::new(stream)).await?) })
    });
    plane
        .task_spawner()
        .spawn_until_shutdown(cluster.schedule_while_leading(service.clone(), plane.faults.clone()));
    service
}

#[derive(Clone)]
struct ControlPlaneAccess {
    cluster_id: String,
    members: MemberClient,
    administrator: AdministratorAccess,
    exporter: StateExporter,
    store_status: watch::Receiver<StoreStatus>,
    raft_status: watch::Receiver<RaftStatus>,
}

impl ControlPlaneAccess {
    fn kv(&self) -> &dyn Kv {
        &self.administrator.cluster_keys.kv
    }

    async fn schedule_while_leading(self, service: Arc<BackupService>, faults: FaultRegistry) {
        let follow_schedule = || async {
            loop {
                self.wait_for_settings(true).await;
                tokio::select! {
                    () = service.follow_schedule(&faults) => {}
                    () = self.wait_for_settings(false) => {}
                }
            }
        };
        run_while_leading(self.store_status.clone(), follow_schedule).await;
    }

    async fn wait_for_settings(&self, should_exist: bool) {
        loop {
            let revision = self.kv().revision();
            if self.kv().get(SETTINGS_STORE_KEY).is_some() == should_exist {
                return;
            }
            wait_for_change(self.kv(), SETTINGS_STORE_KEY, revision).await;
        }
    }
}

#[async_trait::async_trait]
impl BackupControlPlane for ControlPlaneAccess {
    fn own_name(&self) -> &str {
        &self.members.own_name
    }

    fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    fn incarnation(&self) -> u64 {
        self.members.roster.incarnation()
    }

    async fn is_superseded(&self) -> bool {
        has_successor(&self.members).await
    }

    fn leader(&self) -> Option<String> {
        let is_leading = self.store_status.borrow().leading;
        if is_leading { Some(self.own_name().to_owned()) } else { self.raft_status.borrow().leader.clone() }
    }

    fn trusted_nodes(&self) -> Vec<String> {
        self.members
            .roster
            .get()
            .iter()
            .filter(|member| member.vote)
            .map(|member| member.name.clone())
            .collect()
    }

    async fn wait_for_end_of_leadership(&self) {
        let term = self.store_status.borrow().term;
        wait_for_end_of_leadership(&mut self.store_status.clone(), term).await;
    }

    fn read_store(&self, key: &str) -> Option<Bytes> {
        self.kv().get(key).map(|record| record.value)
    }

    fn create_store_lister(&self) -> StoreLister {
        let access = self.clone();
        Box::new(move |prefix| access.kv().list(prefix, None, 0).records)
    }

    async fn write_store(&self, key: &str, value: Bytes) -> io::Result<()> {
        let write = KvWrite { key: key.to_owned(), precondition: Precondition::Any, value: Some(value) };
        self.kv().commit(Txn { writes: vec![write] }).await.map(drop).map_err(io::Error::other)
    }

    async fn export_state(&self) -> io::Result<Bytes> {
        self.exporter.export_if_changed(None).await.map(Option::unwrap_or_default).map_err(io::Error::other)
    }

    async fn verify_state(&self, state: Vec<u8>) -> io::Result<()> {
        let verify = move || verify_backup(&StateBackup::read(&mut &state[..])?).map(drop);
        sys::run_at_low_priority("backup-verify", verify).await?.map_err(io::Error::other)
    }

    async fn create_administrator_client(&self) -> io::Result<ApiClient> {
        self.administrator.create_client().await.map_err(io::Error::other)
    }

    async fn connect(&self, node: &str) -> io::Result<Box<dyn PeerStream>> {
        Ok(Box::new(self.members.open_stream(node, NodeStreamKind::Backups).await.map_err(io::Error::other)?))
    }
}
