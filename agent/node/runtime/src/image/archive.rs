//! Loads images from a `docker save` or OCI archive, which can be compressed.
//!
//! Only regular files are extracted, and they get new names, so an archive cannot choose where its files are
//! written.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use sys::run_blocking;

use crate::api::{Image, RuntimeError};
use crate::image::layers::blob_reader::BlobFile;
use crate::image::layers::decompress::TarHeaderLimitReader;
use crate::image::layers::store::LayerUnpackError;
use crate::image::layers::{decompress, store};
use crate::image::manager::ImageManager;
use crate::image::manifest::{self, BlobDescriptor, ImageConfig, ManifestDocument};
use crate::image::nullable_json::null_items_as_default;
use crate::image::platform::NodePlatform;
use crate::image::reference;
use crate::image::resolver::{self, ImageContentProvider, ResolveImageError};
use crate::image::space_request::make_room_for_image;
use crate::image::store::ImageRecord;

/// Maximum size of an unpacked archive in bytes.
const MAX_ARCHIVE_BYTES: u64 = 32 << 30;
const MAX_ARCHIVE_FILES: usize = 20_000;

/// Paths of extracted files, by their normalized path in the archive.
type ArchiveFiles = HashMap<String, PathBuf>;

/// An image in an archive, with its extracted layers.
struct ArchivedImage {
    config: ImageConfig,
    config_bytes: Vec<u8>,
    manifest_bytes: Option<Vec<u8>>,
    layers: Vec<PathBuf>,
    tags: Vec<String>,
    /// How well the image fits this node's platform. Lower is better.
    platform_rank: usize,
}

/// Why the content of an archive cannot be used.
#[derive(Debug, thiserror::Error)]
enum ImageArchiveError {
    #[error("{0} is missing in the archive")]
    MissingFile(String),
    #[error("{name}")]
    ReadFile { name: String, source: io::Error },
    #[error("{name} is larger than {limit} bytes")]
    FileTooLarge { name: String, limit: u64 },
    #[error("manifest.json")]
    InvalidDockerManifest(#[source] serde_json::Error),
    #[error("{0:?} is not a sha256 digest")]
    InvalidDigest(String),
    #[error("wrong digest of {expected}: the content has {actual}")]
    WrongDigest { expected: String, actual: String },
    #[error("the manifest and the config have different numbers of layers")]
    LayerCountMismatch,
    #[error(transparent)]
    UnpackLayer(#[from] LayerUnpackError),
    #[error(transparent)]
    DiskSpace(#[from] disk_space::DiskSpaceError),
    #[error("record the image")]
    RecordImage(#[source] io::Error),
}

/// Loads all images of an archive that this node can run.
pub(crate) async fn load_image_archive(
    images: &ImageManager,
    archive: &Path,
) -> Result<Vec<Image>, RuntimeError> {
    let name = archive.display().to_string();
    make_room_for_image(&images.ingest_dir(), file_size(archive))
        .await
        .map_err(|e| RuntimeError::pull_failed(&name, e))?;
    let scratch = images
        .create_scratch_dir()
        .map_err(|e| RuntimeError::NodeFailure(format!("create a directory for the archive's files: {e}")))?;
    let (archive_path, target_dir) = (archive.to_owned(), scratch.path().to_owned());
    let files = run_blocking(move || extract_files(&archive_path, &target_dir))
        .await
        .map_err(|e| RuntimeError::pull_failed(&name, e))?;
    let archive = ImageArchive { files, name };
    let mut loaded_images = Vec::new();
    for image in archive.select_images().await? {
        let result = add_archived_image(images, image).await;
        loaded_images.push(result.map_err(|e| archive.invalid_content_error(e))?);
    }
    Ok(loaded_images)
}

/// A file that is missing counts nothing. The error is reported when the file is opened.
fn file_size(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

fn extract_files(archive: &Path, target_dir: &Path) -> io::Result<ArchiveFiles> {
    let stream = decompress::ByteLimitReader::new(
        decompress::open_decompressed(File::open(archive)?)?,
        MAX_ARCHIVE_BYTES,
    );
    let mut files = ArchiveFiles::new();
    let mut links: Vec<(String, String)> = Vec::new();
    let (stream, header_limit) = TarHeaderLimitReader::new(stream);
    let mut archive = tar::Archive::new(stream);
    let mut entries = archive.entries()?;
    loop {
        header_limit.expect_headers();
        let Some(entry) = entries.next() else { break };
        header_limit.expect_content();
        let mut entry = entry?;
        if files.len() + links.len() > MAX_ARCHIVE_FILES {
            return Err(io::Error::other(format!("the archive has more than {MAX_ARCHIVE_FILES} files")));
        }
        let name = normalize_archive_path(&entry.path()?, "");
        match (entry.header().entry_type(), name) {
            (tar::EntryType::Regular | tar::EntryType::Continuous, Some(name)) => {
                let path = target_dir.join(files.len().to_string());
                io::copy(&mut entry.by_ref().take(MAX_ARCHIVE_BYTES), &mut File::create_new(&path)?)?;
                files.insert(name, path);
            }
            // In old archives, a layer that occurs twice is stored as a link.
            (kind @ (tar::EntryType::Symlink | tar::EntryType::Link), Some(name)) => {
                let link_dir = if kind == tar::EntryType::Link {
                    ""
                } else {
                    name.rsplit_once('/').map_or("", |(d, _)| d)
                };
                if let Some(target) = entry.link_name()?.and_then(|t| normalize_archive_path(&t, link_dir)) {
                    links.push((name, target));
                }
            }
            // A small sparse file can expand to any size. No known tool writes them to image archives.
            (tar::EntryType::GNUSparse, _) => {
                return Err(io::Error::other("the archive contains a sparse file"));
            }
            _ => {}
        }
        io::copy(&mut entry, &mut io::sink())?;
    }
    for (name, target) in links {
        if let Some(path) = files.get(&target).cloned() {
            files.entry(name).or_insert(path);
        }
    }
    Ok(files)
}

/// Removes `.` and `..` from a path in an archive. Relative paths start at `base_dir`. Returns `None` if the
/// path leads out of the archive.
fn normalize_archive_path(path: &Path, base_dir: &str) -> Option<String> {
    let mut parts: Vec<&str> = base_dir.split('/').filter(|p| !p.is_empty()).collect();
    for component in path.components() {
        match component {
            Component::Normal(name) => parts.push(name.to_str()?),
            Component::ParentDir => {
                parts.pop()?;
            }
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => parts.clear(),
        }
    }
    (!parts.is_empty()).then(|| parts.join("/"))
}

/// An image in the `manifest.json` of a `docker save` archive.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerSaveEntry {
    config: String,
    #[serde(default, deserialize_with = "null_items_as_default")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "null_items_as_default")]
    layers: Vec<String>,
}

/// An extracted image archive.
struct ImageArchive {
    files: ArchiveFiles,
    name: String,
}

impl ImageContentProvider for ImageArchive {
    async fn fetch_manifest(&self, digest: &str) -> Result<Option<Vec<u8>>, RuntimeError> {
        self.read_verified_blob(digest, manifest::MAX_MANIFEST_BYTES)
            .map_err(|e| self.invalid_content_error(e))
    }

    async fn fetch_config(&self, descriptor: &BlobDescriptor) -> Result<Option<Vec<u8>>, RuntimeError> {
        self.read_verified_blob(&descriptor.digest, manifest::MAX_IMAGE_CONFIG_BYTES)
            .map_err(|e| self.invalid_content_error(e))
    }

    fn name(&self) -> &str {
        &self.name
    }
}

impl ImageArchive {
    /// Returns the images for this node. If several have the same tag, the one with the best platform keeps
    /// it.
    async fn select_images(&self) -> Result<Vec<ArchivedImage>, RuntimeError> {
        let has_file = |name: &str| self.files.contains_key(name);
        let node = NodePlatform::current();
        // Docker writes both formats, but its own lists only the platform of the machine that wrote the
        // archive.
        let (images, rejections) =
            if has_file("index.json") && (has_file("oci-layout") || !has_file("manifest.json")) {
                self.read_oci_layout(&node).await?
            } else if has_file("manifest.json") {
                self.read_docker_save(&node)?
            } else {
                return Err(self.invalid_content_error(
                    "neither a docker-save nor an OCI archive: it has no manifest.json and no index.json",
                ));
            };
        if images.is_empty() {
            return Err(self.no_image_error(&node, rejections));
        }
        Ok(keep_best_platform_per_tag(images))
    }

    fn no_image_error(&self, node: &NodePlatform, rejections: Vec<ResolveImageError>) -> RuntimeError {
        let (mut other_platforms, mut message) = (Vec::new(), "the archive contains no image".to_owned());
        for reason in rejections {
            match reason {
                ResolveImageError::OtherPlatforms(platforms) => other_platforms.extend(platforms),
                ResolveImageError::Artifact(kind) => {
                    message = format!("the archive contains no image but {kind}")
                }
                ResolveImageError::BlobNotFound(digest) => {
                    return self.invalid_content_error(format!("{digest} is missing in the archive"));
                }
                ResolveImageError::Failed(error) => return error,
            }
        }
        if other_platforms.is_empty() {
            self.invalid_content_error(message)
        } else {
            node.wrong_architecture_error(&self.name, &other_platforms)
        }
    }

    fn read_docker_save(
        &self,
        node: &NodePlatform,
    ) -> Result<(Vec<ArchivedImage>, Vec<ResolveImageError>), RuntimeError> {
        let (mut images, mut rejections) = (Vec::new(), Vec::new());
        for entry in self.read_docker_manifest().map_err(|e| self.invalid_content_error(e))? {
            let config_bytes = self
                .read_small_file(&entry.config, manifest::MAX_IMAGE_CONFIG_BYTES)
                .map_err(|e| self.invalid_content_error(e))?;
            let config = ImageConfig::parse(&config_bytes).map_err(|e| self.invalid_content_error(e))?;
            let platform = config.platform();
            let lowest_rank = platform.architecture.is_empty().then_some(usize::MAX);
            let Some(rank) = node.preference_rank(&platform).or(lowest_rank) else {
                rejections.push(ResolveImageError::OtherPlatforms(vec![platform.display_name()]));
                continue;
            };
            let tags = parse_repo_tags(&entry)?;
            let layer = |name: &String| {
                let path = self.files.get(name).cloned();
                path.ok_or_else(|| {
                    self.invalid_content_error(format!("layer {name} is missing in the archive"))
                })
            };
            let layers = entry.layers.iter().map(layer).collect::<Result<_, _>>()?;
            images.push(ArchivedImage {
                config,
                config_bytes,
                manifest_bytes: None,
                layers,
                tags,
                platform_rank: rank,
            });
        }
        Ok((images, rejections))
    }

    fn read_docker_manifest(&self) -> Result<Vec<DockerSaveEntry>, ImageArchiveError> {
        let text = self.read_small_file("manifest.json", manifest::MAX_MANIFEST_BYTES)?;
        serde_json::from_slice(&text).map_err(ImageArchiveError::InvalidDockerManifest)
    }

    async fn read_oci_layout(
        &self,
        node: &NodePlatform,
    ) -> Result<(Vec<ArchivedImage>, Vec<ResolveImageError>), RuntimeError> {
        let index = self
            .read_small_file("index.json", manifest::MAX_MANIFEST_BYTES)
            .map_err(|e| self.invalid_content_error(e))?;
        let ManifestDocument::Index(entries) =
            manifest::parse_manifest_document(&index).map_err(|e| self.invalid_content_error(e))?
        else {
            return Err(self.invalid_content_error("index.json is not an index"));
        };
        // Some tools write the images' names only to `manifest.json`.
        let saved_entries = if self.files.contains_key("manifest.json") {
            self.read_docker_manifest().unwrap_or_default()
        } else {
            Vec::new()
        };
        let (mut images, mut rejections) = (Vec::new(), Vec::new());
        for entry in entries {
            let name = annotated_image_name(&entry)
                .and_then(|name| reference::repo_tag(&reference::parse_image_reference(&name).ok()?));
            let mut tags: Vec<String> = name.into_iter().collect();
            let image = match resolver::resolve_index(self, node, vec![entry]).await {
                Ok(image) => image,
                Err(reason) => {
                    rejections.push(reason);
                    continue;
                }
            };
            if tags.is_empty() {
                let config = blob_path(&image.manifest.config.digest);
                for saved_entry in saved_entries.iter().filter(|entry| Some(&entry.config) == config.as_ref())
                {
                    tags.extend(parse_repo_tags(saved_entry)?);
                }
            }
            let layer = |layer: &BlobDescriptor| {
                let path = blob_path(&layer.digest).and_then(|name| self.files.get(&name).cloned());
                path.ok_or_else(|| {
                    self.invalid_content_error(format!("layer {} is missing in the archive", layer.digest))
                })
            };
            images.push(ArchivedImage {
                layers: image.manifest.layers.iter().map(layer).collect::<Result<_, _>>()?,
                config: image.config,
                config_bytes: image.config_bytes,
                manifest_bytes: Some(image.manifest_bytes),
                tags,
                platform_rank: image.platform_rank,
            });
        }
        Ok((images, rejections))
    }

    fn read_small_file(&self, name: &str, limit: u64) -> Result<Vec<u8>, ImageArchiveError> {
        let path = self.files.get(name).ok_or_else(|| ImageArchiveError::MissingFile(name.to_owned()))?;
        let mut bytes = Vec::new();
        let result = File::open(path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes));
        result.map_err(|source| ImageArchiveError::ReadFile { name: name.to_owned(), source })?;
        if bytes.len() as u64 > limit {
            return Err(ImageArchiveError::FileTooLarge { name: name.to_owned(), limit });
        }
        Ok(bytes)
    }

    /// Returns a blob after checking its digest, or `None` if the archive does not contain it.
    fn read_verified_blob(&self, digest: &str, limit: u64) -> Result<Option<Vec<u8>>, ImageArchiveError> {
        let name = blob_path(digest).ok_or_else(|| ImageArchiveError::InvalidDigest(digest.to_owned()))?;
        if !self.files.contains_key(&name) {
            return Ok(None);
        }
        let bytes = self.read_small_file(&name, limit)?;
        match manifest::sha256_digest(&bytes) {
            actual if actual == digest => Ok(Some(bytes)),
            actual => Err(ImageArchiveError::WrongDigest { expected: digest.to_owned(), actual }),
        }
    }
}

fn parse_repo_tags(entry: &DockerSaveEntry) -> Result<Vec<String>, RuntimeError> {
    let tags =
        entry.repo_tags.iter().map(|name| Ok(reference::repo_tag(&reference::parse_image_reference(name)?)));
    tags.filter_map(Result::transpose).collect()
}

/// Keeps each tag only at the image with the best platform, and drops images that lose all their tags.
fn keep_best_platform_per_tag(mut images: Vec<ArchivedImage>) -> Vec<ArchivedImage> {
    images.sort_by_key(|image| image.platform_rank);
    let mut assigned_tags = BTreeSet::new();
    images.retain_mut(|image| {
        let was_untagged = image.tags.is_empty();
        image.tags.retain(|tag| assigned_tags.insert(tag.clone()));
        was_untagged || !image.tags.is_empty()
    });
    images
}

/// Returns the image's name from the annotations of an index entry. A tag without a repository does not
/// count.
fn annotated_image_name(entry: &BlobDescriptor) -> Option<String> {
    let containerd_name = entry.annotations.get("io.containerd.image.name");
    let oci_ref_name =
        || entry.annotations.get("org.opencontainers.image.ref.name").filter(|n| n.contains(['/', ':']));
    containerd_name.or_else(oci_ref_name).cloned()
}

fn blob_path(digest: &str) -> Option<String> {
    manifest::is_sha256_digest(digest)
        .then(|| format!("blobs/sha256/{}", digest.trim_start_matches("sha256:")))
}

async fn add_archived_image(
    images: &ImageManager,
    archived_image: ArchivedImage,
) -> Result<Image, ImageArchiveError> {
    let diff_ids = archived_image.config.diff_ids();
    if diff_ids.len() != archived_image.layers.len() {
        return Err(ImageArchiveError::LayerCountMismatch);
    }
    let layer_names: Vec<String> =
        manifest::compute_chain_ids(diff_ids).iter().map(|id| store::layer_dir_name(id)).collect();
    let _pin = images.layers.pin(layer_names.clone());
    let missing_layers =
        archived_image.layers.iter().zip(&layer_names).filter(|(_, name)| !images.layers.contains(name));
    let missing_bytes = missing_layers.map(|(file, _)| file_size(file)).sum();
    make_room_for_image(&images.layers.dir, missing_bytes).await?;
    for (i, layer) in archived_image.layers.iter().enumerate() {
        let _lock = images.layers.lock(&layer_names[i]).await;
        if !images.layers.contains(&layer_names[i]) {
            // The digest of the blob need not be checked, because `unpack_layer` checks the digest of its
            // content.
            let (file, lower_layers) = (BlobFile::complete(layer.clone()), &layer_names[..i]);
            let unpacked_layer =
                images.layers.unpack_layer(&layer_names[i], file, &diff_ids[i], lower_layers).await?;
            images.layers.commit_layer(unpacked_layer).await?;
        }
    }
    let id = manifest::sha256_digest(&archived_image.config_bytes);
    let mut image = archived_image.config.to_image(id.clone());
    (image.tags, image.loaded) = (archived_image.tags, true);
    let mut blobs = vec![(id.clone(), archived_image.config_bytes)];
    if let Some(bytes) = archived_image.manifest_bytes {
        let digest = manifest::sha256_digest(&bytes);
        image.digests = image
            .tags
            .iter()
            .filter_map(|t| Some(reference::repo_digest(&reference::parse_image_reference(t).ok()?, &digest)))
            .collect();
        blobs.push((digest, bytes));
    }
    let record = ImageRecord {
        mirror: None,
        image,
        layers: layer_names,
        blobs: blobs.iter().map(|(d, _)| d.clone()).collect::<BTreeSet<_>>(),
    };
    let blobs: Vec<(&str, &[u8])> = blobs.iter().map(|(d, b)| (d.as_str(), b.as_slice())).collect();
    let tags = record.image.tags.clone();
    let stored_image = images.add_image(record, &blobs).map_err(ImageArchiveError::RecordImage)?;
    // The stored image can have more tags, but callers expect only those from the archive.
    Ok(Image { tags, ..stored_image })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_paths_are_normalized() {
        for (path, base_dir, expected) in [
            ("./a/b", "", Some("a/b")),
            ("../x/layer.tar", "y", Some("x/layer.tar")),
            ("/abs", "y", Some("abs")),
            ("../../x", "y", None),
            (".", "", None),
        ] {
            assert_eq!(normalize_archive_path(Path::new(path), base_dir).as_deref(), expected, "{path}");
        }
    }
}
