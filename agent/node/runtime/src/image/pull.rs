//! Pulls an image from a registry: resolves the reference, downloads several layers in parallel, and unpacks them in
//! order while they arrive.

use std::collections::BTreeSet;
use std::sync::Arc;

use oci_spec::distribution::Reference;
use resources::rules::failure_texts::SOURCE_LACKS_IMAGE;
use tokio::sync::{OwnedMutexGuard, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use crate::api::{Image, PullProgress, RegistryAuth, RuntimeError};
use crate::image::layers::blob_reader::{BlobFile, BlobProgress};
use crate::image::layers::download::{DownloadedLayer, LayerDownload, LayerDownloadError};
use crate::image::layers::store::{self, LayerStore, NamedLocks};
use crate::image::manager::ImageManager;
use crate::image::manifest::{self, BlobDescriptor, ImageConfig, ImageManifest, ManifestDocument};
use crate::image::platform::NodePlatform;
use crate::image::reference::{self, RegistryEndpoint};
use crate::image::registry::client::RegistryClient;
use crate::image::registry::response::RegistryError;
use crate::image::resolver::{self, ImageContentProvider, ResolveImageError, ResolvedImage};
use crate::image::space_request::make_room_for_image;
use crate::image::store::ImageRecord;

/// Maximum number of layers of one image that are downloaded at the same time. Three are enough for a home
/// connection; more would slow down an SD card.
const MAX_CONCURRENT_DOWNLOADS: usize = 3;

/// The pull of one image from one registry or mirror.
struct PullSession<'a> {
    client: Arc<RegistryClient>,
    /// The reference as the caller wrote it, for error messages.
    image_name: &'a str,
}

#[derive(Debug, thiserror::Error)]
#[error("config")]
struct ConfigDownloadError(#[source] RegistryError);

/// A missing layer, whose download has started or waits for others.
struct PendingLayer {
    /// Position in the image, from the lowest layer.
    index: usize,
    file: BlobFile,
    download: AbortOnDropHandle<Result<Option<LockedLayer>, LayerDownloadError>>,
}

/// A downloaded layer. No other pull can add it to the store while this value exists.
struct LockedLayer {
    file: DownloadedLayer,
    _lock: OwnedMutexGuard<()>,
}

/// What the downloads of one image share with each other and with other pulls.
#[derive(Clone)]
struct DownloadLimits {
    permits: Arc<Semaphore>,
    layers: Arc<LayerStore>,
    blob_locks: Arc<NamedLocks>,
}

/// Tries all mirrors and then the registry until one of them has the image.
pub(crate) async fn pull_image(
    images: &ImageManager,
    image_name: &str,
    auth: Option<RegistryAuth>,
    progress: watch::Sender<PullProgress>,
) -> Result<Image, RuntimeError> {
    let reference = reference::parse_image_reference(image_name)?;
    let mut failures = Vec::new();
    let mut all_not_found = true;
    let endpoints = match images.sharing.cluster_registry_endpoint(&reference) {
        Some(endpoint) => vec![endpoint],
        None => reference::registry_endpoints(&reference, &images.registries.lock(), auth),
    };
    let previous_mirror = images.store.find_by_name(image_name).and_then(|record| record.mirror);
    let (mut is_refused, mut has_failed) = (false, false);
    for endpoint in endpoints {
        let host = endpoint.host.clone();
        // A mirror need not have every image, so only the mirror that has provided this image can refuse it.
        let can_refuse = endpoint.mirror_of.is_none() || previous_mirror.as_ref() == Some(&host);
        let error = match pull_from_endpoint(images, &reference, image_name, endpoint, &progress).await {
            Ok(image) => return Ok(image),
            Err(error) => error,
        };
        is_refused |= can_refuse && error.is_refusal();
        has_failed |= can_refuse && matches!(error, RuntimeError::PullFailed { .. });
        match error {
            RuntimeError::ImageNotFound { .. } => failures.push(format!("{host}{SOURCE_LACKS_IMAGE}")),
            RuntimeError::PullFailed { why, .. }
            | RuntimeError::PullRefused { why, .. }
            | RuntimeError::RegistryUnreachable { why, .. } => {
                all_not_found = false;
                failures.push(if why.starts_with(&host) { why } else { format!("{host}: {why}") });
            }
            other => return Err(other),
        }
    }
    let (reference, why) = (image_name.to_owned(), failures.join("; "));
    Err(if all_not_found {
        RuntimeError::ImageNotFound { reference }
    } else if is_refused {
        RuntimeError::PullRefused { reference, why }
    } else if has_failed {
        RuntimeError::PullFailed { reference, why }
    } else {
        RuntimeError::RegistryUnreachable { reference, why }
    })
}

async fn pull_from_endpoint(
    images: &ImageManager,
    reference: &Reference,
    image_name: &str,
    endpoint: RegistryEndpoint,
    progress: &watch::Sender<PullProgress>,
) -> Result<Image, RuntimeError> {
    let pull_error = |e: RegistryError| RuntimeError::pull_failed(image_name, e);
    let mirror = endpoint.mirror_of.is_some().then(|| endpoint.host.clone());
    let client = RegistryClient::new(endpoint, images.rate_limits.clone()).map_err(pull_error)?;
    let session = PullSession { client: Arc::new(client), image_name };
    let record_error = |e| RuntimeError::NodeFailure(format!("record image {image_name}: {e}"));
    let tag_or_digest = reference.digest().or(reference.tag()).unwrap_or("latest");
    if images.find_image(image_name).is_some()
        && let Some(digest) = session
            .client
            .fetch_manifest_digest(tag_or_digest)
            .await
            .map_err(|e| session.to_runtime_error(e))?
        && let Some(image) = images.reuse_stored_image(reference, &digest).map_err(record_error)?
    {
        return Ok(image);
    }
    let (target_digest, image) = session.resolve_for_node(tag_or_digest).await?;
    // Tells the caller that the registry answers. Making room for the layers can take long.
    progress.send_modify(|_| {});
    let ResolvedImage {
        manifest_digest: digest, manifest_bytes: bytes, manifest, config, config_bytes, ..
    } = image;
    if config.diff_ids().len() != manifest.layers.len() {
        return Err(session
            .invalid_content_error("the manifest and the image config have different numbers of layers"));
    }
    let layer_names: Vec<String> =
        manifest::compute_chain_ids(config.diff_ids()).iter().map(|id| store::layer_dir_name(id)).collect();
    let _pin = images.layers.pin(layer_names.clone());
    session.pull_layers(images, &manifest, &config, &layer_names, progress).await?;

    let id = manifest.config.digest;
    let mut image = config.to_image(id.clone());
    image.tags.extend(reference::repo_tag(reference));
    // The digest that the tag refers to comes first: it is shown in the pod's status, where tools compare it
    // with the registry's.
    image.digests.push(reference::repo_digest(reference, &target_digest));
    if digest != target_digest {
        image.digests.push(reference::repo_digest(reference, &digest));
    }
    let record = ImageRecord {
        image,
        layers: layer_names,
        blobs: BTreeSet::from([digest.clone(), id.clone()]),
        mirror,
    };
    images.add_image(record, &[(&digest, &bytes), (&id, &config_bytes)]).map_err(record_error)
}

impl ImageContentProvider for PullSession<'_> {
    async fn fetch_manifest(&self, digest: &str) -> Result<Option<Vec<u8>>, RuntimeError> {
        if !manifest::is_sha256_digest(digest) {
            return Err(
                self.invalid_content_error(format!("manifest digest {digest:?} is not a sha256 digest"))
            );
        }
        self.client
            .fetch_manifest(digest)
            .await
            .map(|(_, bytes)| Some(bytes))
            .map_err(|e| self.to_runtime_error(e))
    }

    async fn fetch_config(&self, descriptor: &BlobDescriptor) -> Result<Option<Vec<u8>>, RuntimeError> {
        if !manifest::is_sha256_digest(&descriptor.digest) {
            return Err(self.invalid_content_error(format!(
                "config digest {:?} is not a sha256 digest",
                descriptor.digest
            )));
        }
        let config = self.client.fetch_small_blob(&descriptor.digest, manifest::MAX_IMAGE_CONFIG_BYTES).await;
        config.map(Some).map_err(|e| self.download_error(e.is_outage(), ConfigDownloadError(e)))
    }

    fn name(&self) -> &str {
        self.image_name
    }
}

impl PullSession<'_> {
    fn to_runtime_error(&self, error: RegistryError) -> RuntimeError {
        match error {
            RegistryError::NotFound => RuntimeError::ImageNotFound { reference: self.image_name.to_owned() },
            RegistryError::UnexpectedStatus { .. } if !error.is_outage() => {
                RuntimeError::PullRefused { reference: self.image_name.to_owned(), why: error.to_string() }
            }
            other => self.download_error(other.is_outage(), other),
        }
    }

    fn download_error(&self, is_outage: bool, error: impl std::error::Error + 'static) -> RuntimeError {
        match self.invalid_content_error(error) {
            RuntimeError::PullFailed { reference, why } if is_outage => {
                RuntimeError::RegistryUnreachable { reference, why }
            }
            other => other,
        }
    }

    /// Resolves a tag or digest to its digest and to the image for this node.
    async fn resolve_for_node(&self, tag_or_digest: &str) -> Result<(String, ResolvedImage), RuntimeError> {
        let (digest, bytes) =
            self.client.fetch_manifest(tag_or_digest).await.map_err(|e| self.to_runtime_error(e))?;
        let node = NodePlatform::current();
        let image =
            match manifest::parse_manifest_document(&bytes).map_err(|e| self.invalid_content_error(e))? {
                ManifestDocument::Manifest(manifest) => {
                    resolver::resolve_manifest(self, digest.clone(), bytes, manifest).await
                }
                ManifestDocument::Index(entries) => resolver::resolve_index(self, &node, entries).await,
            };
        let image = image.map_err(|e| match e {
            ResolveImageError::Failed(error) => error,
            ResolveImageError::OtherPlatforms(platforms) => {
                node.wrong_architecture_error(self.image_name, &platforms)
            }
            ResolveImageError::Artifact(kind) => {
                self.invalid_content_error(format!("not a container image, but an artifact of type {kind}"))
            }
            ResolveImageError::BlobNotFound(digest) => self.invalid_content_error(format!(
                "the registry does not have {digest}, which is part of the image"
            )),
        })?;
        Ok((digest, image))
    }

    /// Downloads missing layers in parallel and unpacks them in order, because unpacking a layer needs those
    /// below it.
    async fn pull_layers(
        &self,
        images: &ImageManager,
        manifest: &ImageManifest,
        config: &ImageConfig,
        layer_names: &[String],
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), RuntimeError> {
        let missing_layers: Vec<usize> =
            (0..layer_names.len()).filter(|i| !images.layers.contains(&layer_names[*i])).collect();
        let total_bytes =
            missing_layers.iter().map(|i| manifest.layers[*i].size).fold(0, u64::saturating_add);
        make_room_for_image(&images.layers.dir, total_bytes)
            .await
            .map_err(|e| RuntimeError::pull_failed(self.image_name, e))?;
        progress.send_modify(|p| {
            *p = PullProgress {
                layers: (layer_names.len() - missing_layers.len(), layer_names.len()),
                bytes: (0, total_bytes),
            }
        });
        let limits = DownloadLimits {
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_DOWNLOADS)),
            layers: images.layers.clone(),
            blob_locks: images.blob_locks.clone(),
        };
        let mut pending_layers = Vec::new();
        for index in missing_layers {
            let download = LayerDownload {
                client: self.client.clone(),
                descriptor: manifest.layers[index].clone(),
                download_dir: images.ingest_dir(),
                unique_number: images.next_number(),
                progress: progress.clone(),
                sharing: images.sharing.clone(),
            };
            download.validate_descriptor().map_err(|e| self.invalid_content_error(e))?;
            let (file_progress, receiver) = watch::channel(BlobProgress::default());
            let file = BlobFile { path: download.file_path(), progress: receiver };
            let work = download_layer(limits.clone(), layer_names[index].clone(), download, file_progress);
            let download = AbortOnDropHandle::new(tokio::spawn(work.in_current_span()));
            pending_layers.push(PendingLayer { index, file, download });
        }
        for layer in pending_layers {
            let (name, lower_layers) = (&layer_names[layer.index], &layer_names[..layer.index]);
            let diff_id = &config.diff_ids()[layer.index];
            self.finish_layer(&images.layers, layer, name, diff_id, lower_layers).await?;
            progress.send_modify(|p| p.layers.0 += 1);
        }
        Ok(())
    }

    /// Unpacks a layer while it is downloaded, and adds it to the store.
    async fn finish_layer(
        &self,
        store: &LayerStore,
        layer: PendingLayer,
        name: &str,
        diff_id: &str,
        lower_layers: &[String],
    ) -> Result<(), RuntimeError> {
        let PendingLayer { mut file, download, .. } = layer;
        let unpack = async {
            // The file does not appear if another pull has unpacked the layer, or if the download fails.
            file.progress.changed().await.ok()?;
            Some(store.unpack_layer(name, file, diff_id, lower_layers).await)
        };
        let (unpack_result, download_result) = tokio::join!(unpack, download);
        // If the download fails, so does the unpacking, but the error of the download says why.
        let downloaded_layer = download_result
            .map_err(|e| self.invalid_content_error(e))?
            .map_err(|e| self.download_error(e.is_outage(), e))?;
        let (Some(LockedLayer { file, _lock }), Some(unpack_result)) = (downloaded_layer, unpack_result)
        else {
            return Ok(());
        };
        let unpack_result = match unpack_result {
            // The wrong data may have been unpacked before the download started again.
            Err(_) if file.has_restarted => {
                let complete_file = BlobFile::complete(file.path.clone());
                store.unpack_layer(name, complete_file, diff_id, lower_layers).await
            }
            result => result,
        };
        let unpacked_layer = unpack_result.map_err(|e| self.invalid_content_error(e))?;
        // If no other node can need the file, it is deleted, and not written to disk with the layer.
        drop(file);
        store.commit_layer(unpacked_layer).await.map_err(|e| self.invalid_content_error(e))
    }
}

/// Downloads a layer, unless another pull unpacks it first.
async fn download_layer(
    limits: DownloadLimits,
    layer_name: String,
    download: LayerDownload,
    file_progress: watch::Sender<BlobProgress>,
) -> Result<Option<LockedLayer>, LayerDownloadError> {
    // Pulls that have a layer in common also have those below it in common. The one that has locked the lowest missing
    // layer never waits for the others, because locks on blobs are only held during the download.
    let lock = limits.layers.lock(&layer_name).await;
    if limits.layers.contains(&layer_name) {
        return Ok(None);
    }
    // `acquire` cannot fail, because the semaphore is never closed.
    let _permit = limits.permits.acquire().await;
    let _blob_lock = limits.blob_locks.lock(&download.descriptor.digest).await;
    let file = download.run(file_progress).await?;
    Ok(Some(LockedLayer { file, _lock: lock }))
}
