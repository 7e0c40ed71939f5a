//! Follows which node is the master, and takes the duties when they fall to this node: the directories of manifests and
//! charts, and the label of the control plane.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use api_client::node::{MASTER_CONFIG_MAP, MASTER_LABEL};
use api_client::watch::{ListWatch, ObjectEvent};
use api_client::{ApiClient, NodeEventRecorder, ResourceApi};
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use problem_kinds::{FaultRegistry, ObjectFault};
use serde_json::json;
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::directory::{FAULT_DELAY, MAX_RETRY_DELAY, ManifestDirectory, ManifestDirectoryKind, log_failure};
use crate::master_record::{MasterCandidate, MasterRecord, StoredMasterRecord, config_maps};
use crate::source::ManifestSource;

/// The first attempts of a new node fail until its Node and the namespace `kube-system` exist.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A node that starts without a leader has to learn its role soon after the election.
const MAX_CLAIM_DELAY: Duration = Duration::from_secs(10);
/// How often a node looks whether a master that has written no record still exists.
const UNRECORDED_MASTER_INTERVAL: Duration = Duration::from_secs(60);

/// Runs on each node.
pub struct MasterDuties {
    pub node: MasterCandidate,
    pub data_dir: PathBuf,
    pub manifests_dir: Option<PathBuf>,
    /// Has the identity of the node.
    pub node_client: ApiClient,
    pub faults: FaultRegistry,
    /// Gets the name of the master, which is empty while there is none. This node is named only after its directories are ready.
    pub master_name: watch::Sender<Option<String>>,
}

impl MasterDuties {
    /// `create_administrator` creates a client with the rights of an administrator.
    pub async fn run<F: Future<Output = Result<ApiClient>>>(self, create_administrator: impl Fn() -> F) {
        let create_client = || async {
            if self.node.may_vote { create_administrator().await } else { Ok(self.node_client.clone()) }
        };
        let events = NodeEventRecorder::start(self.node_client.clone(), &self.node.name);
        let mut directories = ManifestDirectoryKind::ALL.map(|kind| ManifestDirectory {
            path: self.data_dir.join(kind.name()),
            kind,
            node: &self.node,
            events: &events,
        });
        if let Some(path) = &self.manifests_dir {
            directories[0].path.clone_from(path);
        }
        if self.node.is_first || self.node.has_manifests_dir {
            for path in directories.iter().map(|directory| directory.path.clone()) {
                // Only root may read the directory, since manifests contain Secrets. A scan reports a failure.
                let _ = sys::run_blocking(move || sys::create_private_directory(&path)).await;
            }
        }
        let reporter = self.faults.add_reporter(FAULT_DELAY);
        let mut backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_CLAIM_DELAY);
        loop {
            let result = async { self.take_duties(&create_client().await?, &directories).await }.await;
            reporter.set(
                result
                    .as_ref()
                    .err()
                    .and_then(anyhow::Error::downcast_ref)
                    .map(|HandoverFault(fault)| fault.clone()),
            );
            let record = match result {
                Ok(record) => record,
                Err(error) => {
                    let delay = backoff.next_delay();
                    log_failure(&error, delay);
                    sleep(delay).await;
                    continue;
                }
            };
            backoff.reset();
            self.master_name.send_replace(Some(record.master.clone()));
            let is_master = record.master == self.node.name;
            tokio::select! {
                () = directories[0].run(create_client, is_master, &self.faults) => {}
                () = directories[1].run(create_client, is_master, &self.faults) => {}
                () = self.keep_label(create_client, &record), if is_master => {}
                () = self.wait_for_other_master(create_client, &record.master) => {}
                () = self.wait_for_loss_of_unrecorded_master(), if !record.has_had_master() => {}
            }
        }
    }

    async fn take_duties(
        &self,
        client: &ApiClient,
        directories: &[ManifestDirectory<'_>; 2],
    ) -> Result<MasterRecord> {
        let mut stored = StoredMasterRecord::load(client).await?;
        let was_master = stored.record.master == self.node.name;
        let may_succeed = stored.record.has_had_master() || !self.has_other_node_the_label().await?;
        let names = directories.each_ref().map(|directory| directory.kind.name());
        let mut node = self.node.clone();
        if node.is_first && stored.record.directory(names[0]).digest.is_empty() {
            // If a copy was stored although the record names none, the record was lost. This node's files may then be older.
            let source = ManifestSource::new(client.clone(), node.source_name(names[0]), String::new());
            node.is_first = source.is_copied().await? != Some(true);
        }
        stored.update(client, |record| record.claim(&node, &names, may_succeed)).await?;
        if stored.record.master == self.node.name {
            for directory in directories {
                directory.take_over(client, &mut stored).await.map_err(|error| {
                    match error.downcast_ref() {
                        Some(io_error) => HandoverFault(directory.read_fault(io_error)).into(),
                        None => error,
                    }
                })?;
            }
            if !was_master {
                tracing::info!(node = %self.node.name, "became master");
            }
        }
        Ok(stored.record)
    }

    /// The agent of release 25db34d3 writes no record, so only the label shows that its node is the master.
    async fn has_other_node_the_label(&self) -> Result<bool> {
        let nodes = ResourceApi::<Node>::all(self.node_client.clone());
        let labelled = nodes.list(&ListParams::default().labels(MASTER_LABEL)).await?.items;
        Ok(!labelled.is_empty() && labelled.iter().all(|node| node.name_any() != self.node.name))
    }

    async fn wait_for_loss_of_unrecorded_master(&self) {
        sleep(UNRECORDED_MASTER_INTERVAL).await;
        while self.has_other_node_the_label().await.unwrap_or(true) {
            sleep(UNRECORDED_MASTER_INTERVAL).await;
        }
    }

    /// The master writes a deleted record again. Otherwise another node would take the duties without the files.
    async fn wait_for_other_master<F: Future<Output = Result<ApiClient>>>(
        &self,
        create_client: impl Fn() -> F,
        master: &str,
    ) {
        let selector = format!("metadata.name={MASTER_CONFIG_MAP}");
        let mut watch = ListWatch::new(config_maps(&self.node_client)).with_field_selector(&selector);
        loop {
            match watch.next().await {
                Ok(ObjectEvent::InitApply(object) | ObjectEvent::Apply(object))
                    if MasterRecord::parse(&object).master != master =>
                {
                    return;
                }
                Ok(ObjectEvent::Delete(object)) if master == self.node.name => {
                    let (mut stored, deleted) = (StoredMasterRecord::missing(), MasterRecord::parse(&object));
                    let write = async {
                        anyhow::Ok(stored.update(&create_client().await?, |new| *new = deleted).await?)
                    };
                    if write.await.is_err() {
                        return;
                    }
                }
                _ => {}
            }
        }
    }

    /// Moves the label from the former master to this node. Never returns.
    async fn keep_label<F: Future<Output = Result<ApiClient>>>(
        &self,
        create_client: impl Fn() -> F,
        record: &MasterRecord,
    ) {
        let mut backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
        while let Err(error) = async { move_label(create_client().await?, record).await }.await {
            tracing::debug!(error = format_args!("{error:#}"), "cannot label the master yet");
            sleep(backoff.next_delay()).await;
        }
        std::future::pending().await
    }
}

/// A directory of this node cannot take the cluster's files.
#[derive(Debug, thiserror::Error)]
#[error("{} {}", .0.explanation, .0.detail)]
struct HandoverFault(ObjectFault);

/// A label with a value, such as the `true` of k3s, is the owner's.
async fn move_label(client: ApiClient, record: &MasterRecord) -> Result<()> {
    let nodes = ResourceApi::<Node>::all(client);
    let set_label =
        |value: Option<&str>| Patch::Merge(json!({"metadata": {"labels": {(MASTER_LABEL): value}}}));
    if !["", &record.master].contains(&record.former_master.as_str())
        && let Some(former) = nodes.get_opt(&record.former_master).await?
        && former.labels().get(MASTER_LABEL).is_some_and(String::is_empty)
    {
        nodes.patch(&record.former_master, &set_label(None)).await?;
    }
    if !nodes.get(&record.master).await?.labels().contains_key(MASTER_LABEL) {
        nodes.patch(&record.master, &set_label(Some(""))).await?;
    }
    Ok(())
}
