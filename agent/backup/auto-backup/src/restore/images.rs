//! Adds the saved images that a running cluster lacks. A tag that the cluster has keeps its image.

use std::collections::BTreeSet;
use std::path::Path;

use agent_socket::BackupSnapshot;
use anyhow::{Context, Result, ensure};
use api_client::ResourceApi;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use namespace_restore::ClusterObjects;
use registry::{ImageRepository, ImageRepositorySpec};
use serde_json::json;
use volume_commands::VolumeCommand;

use crate::node_data::inventory::join_names;
use crate::node_data::sources::NODE_KIND;
use crate::rules::selection::select_companion;
use crate::service::source::BackupSource;

/// Returns the digests of the images of which the directory lacks a blob.
pub(super) fn list_incomplete_manifests(spec: &ImageRepositorySpec, blobs: &Path) -> BTreeSet<String> {
    let mut incomplete = BTreeSet::new();
    for (digest, manifest) in &spec.manifests {
        let parts =
            manifest.manifests.iter().filter_map(|digest| spec.manifests.get(digest)).chain([manifest]);
        let mut digests = parts.flat_map(|part| &part.blobs).chain(&manifest.manifests).chain([digest]);
        if digests.any(|digest| !blobs.join(digest.trim_start_matches("sha256:")).exists()) {
            incomplete.insert(digest.clone());
        }
    }
    incomplete
}

pub(super) fn describe_image(spec: &ImageRepositorySpec, digest: &str) -> String {
    match spec.tags.iter().find(|(_, tagged)| *tagged == digest) {
        Some((tag, _)) => format!("{}:{tag}", spec.repository),
        None => format!("{} (without a tag)", spec.repository),
    }
}

pub(super) struct ImageRestore {
    /// One snapshot of each saved node.
    nodes: Vec<BackupSnapshot>,
    /// The saved repositories that have an image or a tag which the cluster lacks.
    pub repositories: Vec<ImageRepository>,
}

impl ImageRestore {
    pub(super) fn plan(
        snapshots: &[BackupSnapshot],
        state: &BackupSnapshot,
        saved: &ClusterObjects,
        present: &ClusterObjects,
    ) -> Self {
        let list = |objects: &ClusterObjects| {
            Vec::from_iter(
                objects.parse_all::<ImageRepository>(("registry.bramble.io", "imagerepositories"), ""),
            )
        };
        let (mut repositories, present) = (list(saved), list(present));
        repositories.retain(|ImageRepository { spec, .. }| {
            !present.iter().any(|other| {
                other.spec.repository == spec.repository
                    && spec.manifests.keys().all(|digest| other.spec.manifests.contains_key(digest))
                    && spec.tags.keys().all(|tag| other.spec.tags.contains_key(tag))
            })
        });
        let select = |node: &String| {
            select_companion(snapshots, state, |snapshot| {
                snapshot.kind == NODE_KIND && snapshot.name == *node
            })
            .cloned()
        };
        Self { nodes: saved.list_nodes().iter().filter_map(select).collect(), repositories }
    }

    pub(super) async fn run(&self, source: BackupSource<'_>, command: &VolumeCommand<'_>) -> Result<()> {
        let (sources, mut failures) = (&source.service.sources, Vec::new());
        for snapshot in &self.nodes {
            command.progress.report(format!("Downloading the images of {}", snapshot.name));
            let (snapshot, sources, repositories) =
                (snapshot.clone(), sources.clone(), self.repositories.clone());
            let download = source.run_download(command.progress, move |restic| {
                let lost = restic.download_node_files(&snapshot, &sources)?;
                let needs_registry = (repositories.iter())
                    .any(|saved| !list_incomplete_manifests(&saved.spec, &sources.blobs_dir()).is_empty());
                let mut failures = restic.download_images(&snapshot, &sources, needs_registry)?.failures;
                failures.extend(
                    (!lost.is_empty()).then(|| format!("The backup of {} has lost {lost}", snapshot.name)),
                );
                Ok(failures)
            });
            failures.extend(download.await?);
        }
        let mut missing = BTreeSet::new();
        for saved in &self.repositories {
            let (spec, blobs) = (saved.spec.clone(), sources.blobs_dir());
            let incomplete = sys::run_blocking(move || list_incomplete_manifests(&spec, &blobs)).await;
            missing.extend(incomplete.iter().map(|digest| describe_image(&saved.spec, digest)));
            let mut complete = saved.clone();
            complete.spec.manifests.retain(|digest, _| !incomplete.contains(digest));
            complete.spec.tags.retain(|_, digest| !incomplete.contains(digest));
            if !complete.spec.manifests.is_empty() {
                add_images(command, complete).await.with_context(|| {
                    format!(
                        "cannot add {} to the registry (if the registry is off, `kube-config enable-addon registry` turns it on)",
                        saved.spec.repository
                    )
                })?;
            }
        }
        failures.extend(
            (!missing.is_empty()).then(|| format!("The backup lacks {}: push again", join_names(&missing))),
        );
        ensure!(failures.is_empty(), failures.join("\n"));
        Ok(())
    }
}

async fn add_images(command: &VolumeCommand<'_>, mut saved: ImageRepository) -> Result<()> {
    let (api, name) = (ResourceApi::<ImageRepository>::all(command.client.clone()), saved.name_any());
    let Some(present) = api.get_opt(&name).await? else {
        saved.metadata = kube_core::ObjectMeta { name: Some(name), ..Default::default() };
        return Ok(api.create(&saved).await.map(drop)?);
    };
    saved.spec.manifests.retain(|digest, _| !present.spec.manifests.contains_key(digest));
    saved.spec.tags.retain(|tag, _| !present.spec.tags.contains_key(tag));
    let patch = json!({"metadata": {"resourceVersion": present.resource_version()}, "spec": saved.spec});
    Ok(api.patch(&name, &Patch::Merge(patch)).await.map(drop)?)
}
