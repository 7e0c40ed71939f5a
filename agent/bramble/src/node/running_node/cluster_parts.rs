//! Starts the parts of a node that concern its membership in the cluster, and the cluster's state and images.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bramble_control_plane::membership::api::MemberUpdate;
use bramble_control_plane::membership::member_sync::{self, MemberUpdateReporter};
use bramble_control_plane::peers::member_discovery::MemberDiscovery;
use bramble_control_plane::recovery::damaged_replica;
use bramble_control_plane::recovery::incarnation::{self, SuccessorFollower};
use bramble_control_plane::recovery::state_backup::StateFetcher;
use bramble_control_plane::recovery::state_copies::{StateCopies, StateCopyTask};
use cluster::join::ClusterNetworks;
use cluster_settings::SettingsSection;
use dns::mdns::MulticastNames;
use floating_address::{AddressSection, FloatingAddressTask};
use manifests::{MasterCandidate, MasterDuties};
use node_address::{report_duplicate_addresses, report_range_overlap};
use problem_service::NotifierTask;
use tokio::sync::watch;

use super::NodeStarter;
use crate::maintenance::backups::{node_data_sources, restic_host, start_backups};
use crate::maintenance::settings::start_settings;
use crate::maintenance::update_window::UpdateWindowTask;
use crate::node::cluster_images::ClusterImages;

/// How often a node whose disk is full tries to save new address ranges.
const RANGE_RETRY_DELAY: Duration = Duration::from_secs(30);

impl NodeStarter<'_> {
    /// Saves the members, and whether this node is the only voter, for the next start.
    pub(super) fn start_member_files(&self) {
        self.spawner.spawn_until_shutdown(member_sync::save_member_list(
            self.files.clone(),
            self.plane.roster.clone(),
        ));
        self.spawner.spawn_until_shutdown(damaged_replica::record_only_voter(
            self.files.clone(),
            self.plane.store.status(),
        ));
    }

    /// A node with an IPv6 address uses no multicast DNS.
    pub(super) fn multicast_address(&self) -> Option<Ipv4Addr> {
        let IpAddr::V4(address) = self.state.member.addresses.first()? else { return None };
        Some(*address)
    }

    pub(super) fn start_member_discovery(&self) {
        let member_discovery = MemberDiscovery {
            own_member: self.state.member.clone(),
            roster: self.plane.roster.clone(),
            raft_status: self.plane.store.status(),
            leader_unreachable: self.plane.leader_dialer.leader_unreachable.clone(),
            tls: self.plane.tls.raft_client.subscribe(),
        };
        if let Some(address) = self.multicast_address() {
            let multicast_names = MulticastNames {
                own_address: address,
                settings: self.state.settings.clone(),
                upstream_dns: self.config.upstream_dns.clone(),
                site_hosts: self.progress.ingress.subscribe_to_local_hosts(),
                floating_addresses: self.floating_addresses.clone(),
                roster: self.plane.roster.clone(),
                faults: self.spawner.faults.clone(),
                announced_names: self.announced_names.clone(),
            };
            self.spawner.spawn_until_shutdown(multicast_names.run());
            self.spawner.spawn_until_shutdown(member_discovery.search_when_leader_is_unreachable(address));
        }
    }

    pub(super) fn start_floating_addresses(&self) {
        let task = FloatingAddressTask {
            addresses: self.floating_addresses.clone(),
            cluster_id: self.state.cluster_id.clone(),
            node_name: self.state.member.name.clone(),
            may_vote: self.state.member.vote,
            state_file: self.config.run_dir.join("floating-addresses.json"),
            settings_progress: self.progress.ingress_rules.clone(),
            client: self.client.clone(),
            roster: self.plane.roster.clone(),
            raft_status: self.raft_status.clone(),
            faults: self.spawner.faults.clone(),
            key_sync_request: self.plane.cluster_keys.sync_now.clone(),
            shutdown: self.spawner.shutdown.clone(),
        };
        self.spawner.spawn_until_shutdown(task.run());
    }

    pub(super) fn start_membership_check(&self) {
        self.spawner.spawn_until_shutdown(member_sync::check_membership(
            self.plane.client.clone(),
            self.plane.store.clone(),
            self.plane.roster.clone(),
            self.membership.clone(),
        ));
    }

    /// Announces that this cluster was restored from a backup, and follows a cluster that replaces this one.
    pub(super) fn start_incarnation_tasks(&self) {
        self.spawner.spawn_until_shutdown(incarnation::announce_incarnation(
            self.plane.roster.clone(),
            self.state.member.id,
            self.plane.store.status(),
        ));
        let successor_follower = SuccessorFollower {
            files: self.files.clone(),
            roster: self.plane.roster.clone(),
            credentials: self.plane.tls.credentials.subscribe(),
            api_port: self.config.api_port,
            membership: self.membership.clone(),
            restart_request: self.restart_request.clone(),
        };
        self.spawner.spawn_until_shutdown(successor_follower.run());
    }

    pub(super) fn start_range_watch(&self) -> Arc<OnceLock<ClusterNetworks>> {
        let (client, own) = (self.plane.range_client(), self.state.settings.clone());
        let new_ranges = Arc::new(OnceLock::new());
        let (result, restart_request) = (new_ranges.clone(), self.restart_request.clone());
        self.spawner.spawn_until_shutdown(async move {
            let settings = client.wait_for_other_ranges(&own).await;
            result.get_or_init(|| settings);
            loop {
                restart_request.notify_one();
                tokio::time::sleep(RANGE_RETRY_DELAY).await;
            }
        });
        new_ranges
    }

    pub(super) fn start_address_checks(&self) -> anyhow::Result<()> {
        let (address, faults) = (self.state.address()?, self.spawner.faults);
        self.spawner.spawn_until_shutdown(report_range_overlap(
            address,
            self.state.settings.clone(),
            faults.clone(),
        ));
        self.spawner.spawn_until_shutdown(report_duplicate_addresses(
            address,
            self.plane.roster.clone(),
            faults.clone(),
        ));
        Ok(())
    }

    pub(super) fn start_state_copies(&self) -> StateFetcher {
        let state_fetcher = StateFetcher {
            store: self.plane.store.clone(),
            exporter: self.plane.state_exporter.clone(),
            client: self.plane.client.clone(),
        };
        let state_copy_task = StateCopyTask {
            copies: StateCopies::new(self.files.state_copies_directory(), self.state),
            config: self.config.state_copies.clone(),
            fetcher: state_fetcher.clone(),
            roster: self.plane.roster.clone(),
            credentials: self.plane.tls.credentials.subscribe(),
            may_store_state: self.state.member.vote,
        };
        self.spawner.spawn_until_shutdown(state_copy_task.run());
        state_fetcher
    }

    fn member_update_reporter(&self) -> MemberUpdateReporter {
        MemberUpdateReporter {
            client: self.plane.client.clone(),
            store: self.plane.store.clone(),
            roster: self.plane.roster.clone(),
            member: self.state.member.clone(),
        }
    }

    pub(super) fn start_member_record_updates(&self) {
        let member = &self.state.member;
        // The id is new if the node's replica was damaged.
        for update in [MemberUpdate::Addresses(member.addresses.clone()), MemberUpdate::RaftId(member.id)] {
            self.spawner.spawn_until_shutdown(self.member_update_reporter().keep_record_updated(update));
        }
    }

    pub(super) fn start_recovery_event(&self) {
        self.spawner.spawn_until_shutdown(damaged_replica::record_recovery_event(
            self.files.clone(),
            self.client.clone(),
            self.state.member.name.clone(),
        ));
    }

    pub(super) fn start_master_duties(&self) -> watch::Receiver<Option<String>> {
        let (master_name, receiver) = watch::channel(None);
        let duties = MasterDuties {
            node: MasterCandidate {
                name: self.state.member.name.clone(),
                key: self.state.member.key.clone(),
                may_vote: self.state.member.vote,
                is_first: self.state.first,
                incarnation: self.state.incarnation,
                has_manifests_dir: self.config.manifests_dir.is_some(),
            },
            data_dir: self.config.data_dir.clone(),
            manifests_dir: self.config.manifests_dir.clone(),
            node_client: self.client.clone(),
            faults: self.spawner.faults.clone(),
            master_name,
        };
        let access = self.plane.administrator_access();
        self.spawner.spawn_until_shutdown(async move { duties.run(|| access.create_client()).await });
        receiver
    }

    pub(super) fn start_log_format_report(&self) {
        let update_reporter = self.member_update_reporter();
        self.spawner.spawn_until_shutdown(async move {
            // A trial system may be rolled back, and the earlier agent might not support the new log format.
            // Therefore the format is reported only after the trial.
            upgrade::wait_until_trial_ends().await;
            update_reporter.keep_record_updated(MemberUpdate::LogFormat(store::LOG_FORMAT_VERSION)).await;
        });
    }

    pub(super) fn start_update_window(
        &self,
        problems: problem_finder::ProblemFinder,
        backups: Arc<auto_backup::BackupService>,
        state_fetcher: StateFetcher,
    ) {
        let task = UpdateWindowTask {
            node_client: self.client.clone(),
            config: self.config.clone(),
            node_name: self.state.member.name.clone(),
            access: self.plane.administrator_access(),
            raft_status: self.raft_status.clone(),
            problems,
            faults: self.spawner.faults.clone(),
            backups,
            state_fetcher,
            state_copies: StateCopies::new(self.files.state_copies_directory(), self.state),
        };
        self.spawner.spawn_until_shutdown(task.run());
    }

    pub(super) fn start_backups(
        &self,
        images: runtime::LoadedImages,
        volumes: Arc<local_volumes::VolumeCopyService>,
    ) -> anyhow::Result<Arc<auto_backup::BackupService>> {
        let (host, sources) = (restic_host(self.config)?, node_data_sources(self.config, images));
        Ok(start_backups(self.plane, &self.state.cluster_id, &self.raft_status, host, sources, volumes))
    }

    pub(super) fn start_settings(
        &self,
        backups: Arc<auto_backup::BackupService>,
    ) -> anyhow::Result<Arc<AddressSection>> {
        let roster = self.plane.roster.clone();
        let addresses = Arc::new(AddressSection {
            node_address: self.state.address()?,
            has_load_balancer: self.config.load_balancer,
            list_members: Box::new(move || {
                let members = roster.get();
                members
                    .iter()
                    .flat_map(|member| member.addresses.iter().map(|ip| (*ip, member.name.clone())))
                    .collect()
            }),
            statuses: self.floating_addresses.statuses.subscribe(),
        });
        // The sections that wait for other machines come last.
        let sections: Vec<Arc<dyn SettingsSection>> = vec![
            Arc::new(notifications::NotificationSection),
            Arc::new(upgrade::window::UpdateSection),
            addresses.clone(),
            backups,
        ];
        let (cluster_id, incarnation) = (self.state.cluster_id.clone(), self.state.incarnation);
        start_settings(
            self.plane,
            self.settings,
            settings_sync::ClusterIncarnation { cluster_id, incarnation },
            sections,
        );
        Ok(addresses)
    }

    pub(super) fn start_ledger_and_notifier(&self, problems: problem_finder::ProblemFinder) {
        self.spawner.spawn_until_shutdown(self.ledger.clone().run(problems));
        let task = NotifierTask {
            kv: Arc::new(self.plane.cluster_keys.kv.clone()),
            store_status: self.plane.store.status(),
            raft_status: self.raft_status.clone(),
            ledger: self.ledger.clone(),
            members: self.plane.members.clone(),
            faults: self.spawner.faults.clone(),
            own_report: self.outage_report.clone(),
            outage_file: self.config.data_dir.join("reported-outage.json"),
            clock_origin: std::time::Instant::now(),
        };
        self.spawner.spawn_until_shutdown(task.run());
    }

    pub(super) fn start_cluster_images(&self, image_sharing: Arc<runtime::ImageSharing>) {
        let cluster_images = ClusterImages {
            data_dir: self.config.data_dir.clone(),
            domain: self.state.settings.domain.clone(),
            client: self.client.clone(),
            members: self.plane.members.clone(),
            address_settings: self.floating_addresses.settings.subscribe(),
            sharing: image_sharing,
            visitors: self.visitor_check(),
            stream_handlers: self.plane.stream_handlers.clone(),
        };
        self.spawner.spawn_until_shutdown(cluster_images.run());
    }
}
