//! Gives a new card the files, labels and images of lost nodes, and names the parts that it does not take over.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use agent_socket::{BackupSnapshot, HistoryRelation};
use anyhow::{Context, Result};
use api_client::ResourceApi;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use registry::ImageRepository;
use serde_json::json;
use sys::{FileReplacement, ignore_missing};
use volume_commands::VolumeCommand;

use super::images::{describe_image, list_incomplete_manifests};
use super::report::RestoreReport;
use crate::node_data::files::{DIRECTORY_ID_FILE, install_file, install_files, list_differing_files};
use crate::node_data::host_paths::name_workload;
use crate::node_data::inventory::join_names;
use crate::node_data::restored_state::{FormerNode, LastRestore, list_taints_of_owner};
use crate::node_data::settings::{MergedSettings, merge_settings};
use crate::node_data::sources::{NODE_KIND, NodeDataSources, SETTINGS_FILE, STATIC_PODS_DIR};
use crate::repository::lost_files::LostFiles;
use crate::repository::node_data::path_error;
use crate::repository::process::ResticSession;
use crate::rules::selection::select_companion;
use crate::service::BackupService;

const REPEAT: &str = "Remove the cause, and repeat this command";

pub(super) fn select_node_snapshot<'a>(
    snapshots: &'a [BackupSnapshot],
    state: &BackupSnapshot,
    node: &str,
) -> Option<&'a BackupSnapshot> {
    select_companion(snapshots, state, |snapshot| snapshot.kind == NODE_KIND && snapshot.name == node)
}

/// Runs before the node starts. The ID comes last, because with the ID a missing file would delete its objects.
pub(super) fn install_manifests(
    restic: &ResticSession,
    snapshot: &BackupSnapshot,
    sources: &NodeDataSources,
) -> crate::error::Result<()> {
    let is_intact = restic.download_node_files(snapshot, sources)?.is_empty() && snapshot.losses.is_none();
    for (name, target) in sources.list_directories().iter().filter(|(name, _)| *name != STATIC_PODS_DIR) {
        let source = sources.restored_dir(&snapshot.name).join(name);
        install_files(&source, target).map_err(path_error(target))?;
        if is_intact && source.join(DIRECTORY_ID_FILE).exists() {
            install_file(&source.join(DIRECTORY_ID_FILE), &target.join(DIRECTORY_ID_FILE))
                .map_err(path_error(target))?;
        }
    }
    Ok(())
}

fn install_settings(saved_file: &Path, sources: &NodeDataSources) -> Result<MergedSettings> {
    let read = |path| ignore_missing(text_file::read_text(path)).map(Option::unwrap_or_default);
    let path = &sources.settings_file;
    let merged = merge_settings(&read(path)?, &read(saved_file)?)?;
    if !merged.added_keys.is_empty() {
        let trial_file = saved_file.with_extension("merged");
        fs::write(&trial_file, &merged.text)?;
        (sources.validate_settings)(&trial_file)?;
        fs::remove_file(trial_file)?;
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        let write = FileReplacement::new(path, &path.with_extension("tmp"))
            .with_mode(0o600)
            .write(merged.text.as_bytes());
        write.map_err(|error| error.source).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(merged)
}

pub(super) struct NodeRestore<'a> {
    pub service: &'a BackupService,
    pub command: &'a VolumeCommand<'a>,
    pub snapshots: &'a [BackupSnapshot],
    pub report: &'a mut RestoreReport,
}

impl NodeRestore<'_> {
    pub(super) async fn run(&mut self, last_restore: Option<&LastRestore>) -> Result<()> {
        let (own_name, sources) = (&self.command.own_name, &self.service.sources);
        // A card can also replace a single node of a running cluster.
        let newest = self.snapshots.iter().rfind(|snapshot| {
            snapshot.kind == NODE_KIND
                && snapshot.name == *own_name
                && matches!(snapshot.relation, HistoryRelation::Own | HistoryRelation::Inherited)
                && sources.is_before_first_backup(snapshot.time)
        });
        let is_current =
            |restore: &&LastRestore| newest.is_none_or(|newest| newest.serial() <= restore.state.serial());
        let Some(restore) = last_restore.filter(is_current) else {
            if let Some(snapshot) = newest {
                self.restore_node(snapshot, true).await;
            }
            return Ok(());
        };
        let is_restoring_node = restore.restoring_node == *own_name;
        let predecessor = if is_restoring_node { &restore.predecessor } else { own_name };
        for (name, node) in restore.nodes.iter().filter(|(name, _)| is_restoring_node || *name == own_name) {
            if name == predecessor {
                self.restore_labels(node, restore.state.time).await?;
            }
            match select_node_snapshot(self.snapshots, &restore.state, name) {
                Some(snapshot) => {
                    self.report.add_if_older(&restore.state, snapshot);
                    self.restore_node(snapshot, name == predecessor).await;
                }
                None => self.report.add(
                    format!("The backup has no files of {name}"),
                    "If the node had settings in config.toml, static pods, manifests or loaded images, add them again",
                ),
            }
            for image in node.loaded_images.iter().filter(|image| !sources.images.contains(image)) {
                self.report.add(
                    format!("The image {image}, which was loaded on {name}"),
                    "Load its archive again with `kube-config load FILE`",
                );
            }
        }
        Ok(())
    }

    async fn restore_labels(&mut self, former: &FormerNode, time: i64) -> Result<()> {
        const RECORD: &str = "labels";
        let (sources, own_name) = (self.service.sources.clone(), &self.command.own_name);
        if sources.read_time_record(RECORD) == Some(time) {
            return Ok(());
        }
        let api = ResourceApi::<Node>::all(self.command.client.clone());
        let node = api.get(own_name).await?;
        // A taint would keep the applications off the only node.
        for taint in former.taints.iter().filter(|taint| !list_taints_of_owner(&node).contains(taint)) {
            let command = problem_kinds::RemedyCommand::new("kubectl taint node").arg(own_name).arg(taint);
            self.report
                .add(format!("The taint {taint}"), format!("If you still need the taint, type `{command}`"));
        }
        let mut labels = former.labels.clone();
        labels.retain(|name, _| !node.labels().contains_key(name));
        self.report.has_restored |= !labels.is_empty();
        api.patch(own_name, &Patch::Merge(json!({"metadata": {"labels": labels}}))).await?;
        Ok(sys::run_blocking(move || sources.write_time_record(RECORD, time)).await?)
    }

    async fn restore_node(&mut self, snapshot: &BackupSnapshot, is_predecessor: bool) {
        let result = match self.install_once(snapshot, is_predecessor).await {
            Ok(()) => self.report_unused_files(&snapshot.name).await,
            error => error,
        };
        if let Err(error) = result {
            self.report.add_failure(format!("The files and images of {}: {error:#}", snapshot.name), REPEAT);
        }
    }

    /// A repeated command must not bring back a file that the owner has deleted since.
    async fn install_once(&mut self, snapshot: &BackupSnapshot, is_predecessor: bool) -> Result<()> {
        let (node, time) = (&snapshot.name, snapshot.time);
        let earlier_failures = self.report.failure_count;
        let (record, sources) = (format!("restored-{node}"), self.service.sources.clone());
        if sources.read_time_record(&record) == Some(time) {
            return Ok(());
        }
        self.command.progress.report(format!("Downloading the files and images of {node}"));
        let needs_registry = !self.list_incomplete_images().await?.is_empty();
        let (source, inputs) = (self.service.own_source(), (snapshot.clone(), sources.clone()));
        let download = source.run_download(self.command.progress, move |restic| {
            let (snapshot, sources) = &inputs;
            Ok((
                restic.download_node_files(snapshot, sources)?,
                restic.download_images(snapshot, sources, needs_registry),
            ))
        });
        let (lost, images) = download.await?;
        if !lost.is_empty() || images.as_ref().is_ok_and(|images| images.has_damage) {
            source.report_damage().await?;
            self.report
                .add_failure(format!("A damaged part of the backup of {node}"), source.repair_advice());
        }
        self.report.has_restored = true;
        let repaired_losses = snapshot.losses.as_ref().map(|losses| format!("the backup has lost {losses}"));
        for loss in (!lost.is_empty()).then(|| LostFiles(lost).to_string()).into_iter().chain(repaired_losses)
        {
            self.report.add_failure(format!("The files of {node}: {loss}"), "Create these files again");
        }
        if is_predecessor {
            self.take_over_files(node).await?;
        }
        for failure in images?.failures {
            self.report.add_failure(failure, format!("{REPEAT}, or load the image again"));
        }
        if self.report.failure_count == earlier_failures {
            sys::run_blocking(move || sources.write_time_record(&record, time)).await?;
        }
        Ok(())
    }

    async fn take_over_files(&mut self, node: &str) -> Result<()> {
        let (sources, saved) = (self.service.sources.clone(), self.service.sources.restored_dir(node));
        let [saved_file, own_file] =
            [&saved.join(SETTINGS_FILE), &sources.settings_file].map(|path| path.display().to_string());
        let install = move || {
            if !sources.static_pods_dir.as_os_str().is_empty() {
                install_files(&saved.join(STATIC_PODS_DIR), &sources.static_pods_dir)
                    .context("cannot install the static pods")?;
            }
            anyhow::Ok(install_settings(&saved.join(SETTINGS_FILE), &sources))
        };
        let copy_by_hand = format!(
            "Copy the settings that you need from {saved_file} to {own_file}, and type `systemctl restart bramble`"
        );
        match sys::run_blocking(install).await? {
            Ok(MergedSettings { added_keys, differing_keys, .. }) => {
                if !added_keys.is_empty() {
                    let subject = format!(
                        "These settings of {node} are in {own_file}, but not in effect yet: {}",
                        added_keys.join(", ")
                    );
                    self.report.add(subject, "Type `systemctl restart bramble`");
                }
                if !differing_keys.is_empty() {
                    self.report.add(
                        format!("These settings of {node}: {}", differing_keys.join(", ")),
                        copy_by_hand,
                    );
                }
            }
            Err(error) => self.report.add(format!("The settings of {node}: {error:#}"), copy_by_hand),
        }
        Ok(())
    }

    async fn report_unused_files(&mut self, node: &str) -> Result<()> {
        for (name, target) in self.service.sources.list_directories() {
            let source = self.service.sources.restored_dir(node).join(name);
            let remedy = format!(
                "To use them on this node, copy them from {} to {}",
                source.display(),
                target.display()
            );
            let files = sys::run_blocking(move || list_differing_files(&source, &target)).await?;
            if !files.is_empty() {
                self.report.add(format!("These files in {name}/ of {node}: {}", files.join(", ")), remedy);
            }
        }
        Ok(())
    }

    /// Returns the images of the cluster's registry of which this node lacks a blob.
    async fn list_incomplete_images(&self) -> Result<BTreeSet<String>> {
        let repositories = match ResourceApi::<ImageRepository>::all(self.command.client.clone())
            .list(&ListParams::default())
            .await
        {
            Err(error) if error.status_code() == Some(404) => return Ok(BTreeSet::new()),
            result => result?.items,
        };
        let blobs = self.service.sources.blobs_dir();
        let list = move || {
            let specs = repositories.iter().map(|repository| &repository.spec);
            specs
                .flat_map(|spec| {
                    list_incomplete_manifests(spec, &blobs)
                        .into_iter()
                        .map(|digest| describe_image(spec, &digest))
                })
                .collect()
        };
        Ok(sys::run_blocking(list).await)
    }

    /// Names what the cluster lacks because it has lost nodes.
    pub(super) async fn report_lost_nodes(&mut self, restore: &LastRestore) -> Result<()> {
        let (client, all) = (&self.command.client, ListParams::default());
        let nodes = ResourceApi::<Node>::all(client.clone()).list(&all).await?.items;
        let has_node = |name: &String| nodes.iter().any(|node| node.name_any() == *name);
        // With further nodes, those nodes may have the blobs.
        let images = if nodes.len() == 1 { self.list_incomplete_images().await? } else { BTreeSet::new() };
        if !images.is_empty() {
            self.report.add(
                format!("These images of the cluster's registry: {}", join_names(&images)),
                "Push them again",
            );
        }
        for (name, node) in
            restore.nodes.iter().filter(|(name, _)| **name != restore.predecessor && !has_node(name))
        {
            let labels: Vec<String> =
                node.labels.iter().map(|(name, value)| format!(", with the label {name}={value}")).collect();
            self.report.add(
                format!("The node {name}{}", labels.concat()),
                "Join a card with that name, and repeat this command there. The card then gets the node's labels, settings and static pods",
            );
        }
        let (mut lost_pods, mut pinned) = (restore.pods_without_controller.clone(), BTreeSet::new());
        for pod in ResourceApi::<Pod>::all(client.clone()).list(&all).await? {
            let (name, is_static) = (
                name_workload(&pod.metadata),
                pod.owner_references().iter().any(|owner| owner.kind == "Node"),
            );
            let is_alive = pod.owner_references().is_empty() && pod.metadata.deletion_timestamp.is_none();
            let spec = pod.spec.unwrap_or_default();
            lost_pods
                .retain(|lost| *lost != name || !is_alive || !spec.node_name.as_ref().is_none_or(has_node));
            let is_selected = |node: &Node| {
                spec.node_selector
                    .iter()
                    .flatten()
                    .all(|(name, value)| node.labels().get(name) == Some(value))
            };
            pinned.extend((!is_static && !nodes.iter().any(is_selected)).then_some(name));
        }
        if !pinned.is_empty() {
            self.report.add(
                format!("No node matches the nodeSelector of {}", join_names(&pinned)),
                "Bring back the node, label another node with `kubectl label node`, or change the nodeSelector",
            );
        }
        for (namespace, name) in lost_pods.iter().filter_map(|pod| pod.split_once('/')) {
            self.report.add(
                format!("The pod {namespace}/{name}, which has no controller"),
                format!("Create the pod again. `kube-config auto-backup objects pod/{name} -n {namespace} --at {}` prints it", restore.state.id),
            );
        }
        Ok(())
    }
}
