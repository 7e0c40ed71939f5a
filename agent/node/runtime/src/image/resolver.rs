//! Finds the image for this node's platform in a manifest or an index. An index can contain further indexes,
//! and entries without a platform.

use std::error::Error;

use crate::api::RuntimeError;
use crate::image::manifest::{self, BlobDescriptor, ImageConfig, ImageManifest, ManifestDocument};
use crate::image::platform::NodePlatform;

/// Maximum nesting depth of indexes.
const MAX_INDEX_DEPTH: usize = 8;
/// Maximum number of manifests and indexes that are read to find one image.
const MAX_MANIFESTS_READ: usize = 64;

/// Provides manifests and image configs, from a registry or from an archive.
pub(crate) trait ImageContentProvider {
    /// Returns a manifest or an index. `None` if it does not exist: an archive may contain only some of the
    /// images in its index.
    async fn fetch_manifest(&self, digest: &str) -> Result<Option<Vec<u8>>, RuntimeError>;
    /// Returns an image config. `None` if it does not exist.
    async fn fetch_config(&self, descriptor: &BlobDescriptor) -> Result<Option<Vec<u8>>, RuntimeError>;
    /// The name of the image or the archive.
    fn name(&self) -> &str;
    /// Creates the error for invalid content.
    fn invalid_content_error(&self, reason: impl Into<Box<dyn Error>>) -> RuntimeError {
        RuntimeError::pull_failed(self.name(), reason)
    }
}

/// The manifest and the config of one image.
#[derive(Debug)]
pub(crate) struct ResolvedImage {
    pub(crate) manifest_digest: String,
    pub(crate) manifest_bytes: Vec<u8>,
    pub(crate) manifest: ImageManifest,
    pub(crate) config: ImageConfig,
    pub(crate) config_bytes: Vec<u8>,
    /// The platform's position in the node's order of preference; 0 is the best.
    pub(crate) platform_rank: usize,
}

/// Why no image was found for this node.
#[derive(Debug)]
pub(crate) enum ResolveImageError {
    /// The image only exists for these platforms.
    OtherPlatforms(Vec<String>),
    /// The content is not an image but an artifact of this type, for example a signature.
    Artifact(String),
    /// The blob with this digest does not exist.
    BlobNotFound(String),
    /// The content could not be read.
    Failed(RuntimeError),
}

impl From<RuntimeError> for ResolveImageError {
    fn from(error: RuntimeError) -> Self {
        Self::Failed(error)
    }
}

/// Resolves a manifest that was requested directly. The platform in its config is ignored, because some
/// builders store the platform of the build machine there.
pub(crate) async fn resolve_manifest(
    content: &impl ImageContentProvider,
    digest: String,
    bytes: Vec<u8>,
    manifest: ImageManifest,
) -> Result<ResolvedImage, ResolveImageError> {
    if let Some(kind) = manifest.artifact_type() {
        return Err(ResolveImageError::Artifact(kind.to_owned()));
    }
    let Some(config_bytes) = content.fetch_config(&manifest.config).await? else {
        return Err(ResolveImageError::BlobNotFound(manifest.config.digest));
    };
    let config = ImageConfig::parse(&config_bytes).map_err(|e| content.invalid_content_error(e))?;
    Ok(ResolvedImage {
        manifest_digest: digest,
        manifest_bytes: bytes,
        manifest,
        config,
        config_bytes,
        platform_rank: 0,
    })
}

/// Finds the image in an index that fits this node best. If an entry has no platform, the platform in the
/// image's config is used.
pub(crate) async fn resolve_index(
    content: &impl ImageContentProvider,
    node: &NodePlatform,
    entries: Vec<BlobDescriptor>,
) -> Result<ResolvedImage, ResolveImageError> {
    let mut search = ImageSearch::new(node);
    search.add_candidates(entries, 0);
    while let Some(candidate) = search.candidates.pop() {
        if let Some(image) = search.read_candidate(content, candidate).await? {
            return Ok(image);
        }
    }
    search.into_result()
}

struct IndexCandidate {
    entry: BlobDescriptor,
    depth: usize,
}

struct ImageSearch<'a> {
    node: &'a NodePlatform,
    /// Index entries that may have an image for this node. The last one is read next.
    candidates: Vec<IndexCandidate>,
    manifests_read: usize,
    /// The best image so far among the entries without a platform.
    best_image: Option<ResolvedImage>,
    other_platforms: Vec<String>,
    artifact_type: Option<String>,
    missing_digest: Option<String>,
}

impl<'a> ImageSearch<'a> {
    fn new(node: &'a NodePlatform) -> Self {
        Self {
            node,
            candidates: Vec::new(),
            manifests_read: 0,
            best_image: None,
            other_platforms: Vec::new(),
            artifact_type: None,
            missing_digest: None,
        }
    }

    /// Adds the entries that may have an image for this node: those with a platform in order of preference,
    /// then those without one.
    fn add_candidates(&mut self, entries: Vec<BlobDescriptor>, depth: usize) {
        let mut ranked_entries = Vec::new();
        for entry in entries {
            match &entry.platform {
                None => ranked_entries.push((usize::MAX, entry)),
                Some(platform) => match self.node.preference_rank(platform) {
                    Some(rank) => ranked_entries.push((rank, entry)),
                    None if platform.is_unknown() => {}
                    None => self.other_platforms.push(platform.display_name()),
                },
            }
        }
        ranked_entries.sort_by_key(|(rank, _)| *rank);
        self.candidates
            .extend(ranked_entries.into_iter().rev().map(|(_, entry)| IndexCandidate { entry, depth }));
    }

    /// Reads one candidate. Returns its image if no other candidate can be better.
    async fn read_candidate(
        &mut self,
        content: &impl ImageContentProvider,
        IndexCandidate { entry, depth }: IndexCandidate,
    ) -> Result<Option<ResolvedImage>, ResolveImageError> {
        self.manifests_read += 1;
        if self.manifests_read > MAX_MANIFESTS_READ || depth > MAX_INDEX_DEPTH {
            return Err(content.invalid_content_error("the index has too many entries or levels").into());
        }
        let Some(bytes) = content.fetch_manifest(&entry.digest).await? else {
            self.missing_digest.get_or_insert(entry.digest);
            return Ok(None);
        };
        let manifest =
            match manifest::parse_manifest_document(&bytes).map_err(|e| content.invalid_content_error(e))? {
                ManifestDocument::Manifest(manifest) => manifest,
                ManifestDocument::Index(entries) => {
                    self.add_candidates(entries, depth + 1);
                    return Ok(None);
                }
            };
        let entry_rank = entry.platform.as_ref().and_then(|platform| self.node.preference_rank(platform));
        let mut image = match resolve_manifest(content, entry.digest, bytes, manifest).await {
            Ok(image) => image,
            Err(ResolveImageError::Artifact(kind)) => {
                self.artifact_type.get_or_insert(kind);
                return Ok(None);
            }
            Err(ResolveImageError::BlobNotFound(digest)) => {
                self.missing_digest.get_or_insert(digest);
                return Ok(None);
            }
            Err(other) => return Err(other),
        };
        if let Some(rank) = entry_rank {
            image.platform_rank = rank;
            return Ok(Some(image));
        }
        let platform = image.config.platform();
        // Some builders leave the architecture out. Such an image is only used if there is no better one.
        let lowest_rank = platform.architecture.is_empty().then_some(usize::MAX);
        match self.node.preference_rank(&platform).or(lowest_rank) {
            Some(rank) => {
                image.platform_rank = rank;
                if self.best_image.as_ref().is_none_or(|best| rank < best.platform_rank) {
                    self.best_image = Some(image);
                }
            }
            None if platform.is_unknown() => {}
            None => self.other_platforms.push(platform.display_name()),
        }
        Ok(None)
    }

    fn into_result(mut self) -> Result<ResolvedImage, ResolveImageError> {
        if let Some(image) = self.best_image {
            return Ok(image);
        }
        self.other_platforms.dedup();
        Err(match (self.missing_digest, self.artifact_type) {
            (Some(digest), _) => ResolveImageError::BlobNotFound(digest),
            (None, Some(kind)) if self.other_platforms.is_empty() => ResolveImageError::Artifact(kind),
            _ => ResolveImageError::OtherPlatforms(self.other_platforms),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde_json::{Value, json};

    use super::*;
    use crate::image::platform::tests::arm64_node;

    /// Manifests and configs by short names, which the tests use as digests.
    struct FakeImageContent(HashMap<&'static str, Value>);

    impl ImageContentProvider for FakeImageContent {
        async fn fetch_manifest(&self, digest: &str) -> Result<Option<Vec<u8>>, RuntimeError> {
            Ok(self.0.get(digest).map(|document| document.to_string().into_bytes()))
        }
        async fn fetch_config(&self, descriptor: &BlobDescriptor) -> Result<Option<Vec<u8>>, RuntimeError> {
            self.fetch_manifest(&descriptor.digest).await
        }
        fn name(&self) -> &str {
            "fake"
        }
    }

    fn manifest_json(config: &str) -> Value {
        json!({"schemaVersion": 2, "config": {"digest": config}, "layers": []})
    }

    fn fake_image_content() -> FakeImageContent {
        let platform = |architecture: &str| json!({"os": "linux", "architecture": architecture});
        let index = |entries: &[&str]| {
            let entries: Vec<_> = entries.iter().map(|digest| json!({"digest": digest})).collect();
            json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": entries})
        };
        let sbom = json!({"schemaVersion": 2, "config": {"mediaType": "application/vnd.oci.empty.v1+json"}});
        FakeImageContent(HashMap::from([
            ("arm64", manifest_json("arm64-config")),
            ("arm64-config", platform("arm64")),
            ("arm", manifest_json("arm-config")),
            ("arm-config", platform("arm")),
            ("amd64", manifest_json("amd64-config")),
            ("amd64-config", platform("amd64")),
            ("sbom", sbom),
            ("inner", index(&["sbom", "amd64", "arm", "arm64"])),
            ("outer", index(&["inner"])),
            ("loop", index(&["loop"])),
        ]))
    }

    async fn resolve_entries(entries: &[(&str, Option<&str>)]) -> Result<String, ResolveImageError> {
        let entries = entries.iter().map(|(digest, name)| BlobDescriptor {
            digest: (*digest).to_owned(),
            platform: name.map(crate::image::platform::tests::parse_platform),
            ..BlobDescriptor::default()
        });
        resolve_index(&fake_image_content(), &arm64_node(), entries.collect())
            .await
            .map(|image| image.manifest_digest)
    }

    #[tokio::test]
    async fn index_resolves_to_best_image_for_node() {
        for (entries, expected) in [
            // The platform of the index entry is used, not that of the image's config.
            (&[("amd64", Some("linux/arm64"))][..], "amd64"),
            (&[("arm", Some("linux/arm/v7")), ("arm64", Some("linux/arm64/v8"))], "arm64"),
            (&[("amd64", Some("linux/amd64")), ("arm", Some("linux/arm/v6"))], "arm"),
            // If the entry has no platform, that of the image's config is used.
            (&[("sbom", None), ("amd64", None), ("arm", None), ("arm64", None)], "arm64"),
            (&[("sbom", Some("unknown/unknown")), ("outer", None)], "arm64"),
            // An archive may contain only some of the images in its index.
            (&[("gone", Some("linux/arm64")), ("arm", Some("linux/arm/v7"))], "arm"),
        ] {
            assert_eq!(resolve_entries(entries).await.unwrap(), expected, "{entries:?}");
        }
    }

    #[tokio::test]
    async fn error_names_other_platforms_and_artifacts() {
        let error = resolve_entries(&[("amd64", None), ("x", Some("windows/arm64"))]).await.unwrap_err();
        assert!(
            matches!(error, ResolveImageError::OtherPlatforms(names) if names == ["windows/arm64", "linux/amd64"])
        );
        assert!(matches!(
            resolve_entries(&[("sbom", None)]).await.unwrap_err(),
            ResolveImageError::Artifact(_)
        ));
        let error = resolve_entries(&[("gone", Some("linux/arm64"))]).await.unwrap_err();
        assert!(matches!(error, ResolveImageError::BlobNotFound(digest) if digest == "gone"));
        assert!(matches!(
            resolve_entries(&[("loop", None)]).await.unwrap_err(),
            ResolveImageError::Failed(_)
        ));
    }
}
