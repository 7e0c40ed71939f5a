//! Parses image manifests, indexes and configs in the same way as containerd.
//!
//! The crate `oci-client` does not follow containerd, for example for platform variants.

use std::collections::BTreeMap;

use ring::digest::{Digest, SHA256, digest};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::api::Image;
use crate::image::nullable_json::{null_as_default, null_items_as_default, null_values_as_default};
use crate::image::platform::Platform;

/// Larger manifests and indexes are refused. Registries have the same limit.
pub(crate) const MAX_MANIFEST_BYTES: u64 = 4 << 20;
/// Larger image configs are refused.
pub(crate) const MAX_IMAGE_CONFIG_BYTES: u64 = 8 << 20;
/// Maximum number of layers in an image. Other container runtimes have the same limit. The directory names of
/// 127 layers fit into the options of one mount.
pub(crate) const MAX_LAYERS: usize = 127;

/// Refers to a blob of an image, such as its config or a layer.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BlobDescriptor {
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) media_type: String,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) digest: String,
    /// Size of the blob in bytes, or 0 if the descriptor does not contain it.
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) size: u64,
    pub(crate) platform: Option<Platform>,
    #[serde(deserialize_with = "null_values_as_default")]
    pub(crate) annotations: BTreeMap<String, String>,
}

/// The two kinds of documents that a registry returns for an image reference.
#[derive(Clone, Debug)]
pub(crate) enum ManifestDocument {
    Index(Vec<BlobDescriptor>),
    Manifest(ImageManifest),
}

#[derive(Clone, Debug)]
pub(crate) struct ImageManifest {
    pub(crate) config: BlobDescriptor,
    pub(crate) layers: Vec<BlobDescriptor>,
    artifact_type: String,
}

impl ImageManifest {
    /// Returns the type of the content if it is not an image but, for example, an SBOM, a signature or a Helm
    /// chart.
    pub(crate) fn artifact_type(&self) -> Option<&str> {
        let config = self.config.media_type.as_str();
        let is_config = matches!(
            config,
            "" | "application/vnd.oci.image.config.v1+json"
                | "application/vnd.docker.container.image.v1+json"
        );
        if !is_config {
            return Some(if self.artifact_type.is_empty() { config } else { &self.artifact_type });
        }
        // Signatures and attestations can have the config type of an image, but their layers are not tar
        // archives.
        let is_layer = |media_type: &str| media_type.is_empty() || media_type.contains("tar");
        self.layers.iter().map(|layer| layer.media_type.as_str()).find(|media_type| !is_layer(media_type))
    }
}

/// The fields of image manifests and indexes, which have to be told apart after parsing.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawManifestDocument {
    #[serde(deserialize_with = "null_as_default")]
    schema_version: u32,
    #[serde(deserialize_with = "null_as_default")]
    media_type: String,
    #[serde(deserialize_with = "null_as_default")]
    artifact_type: String,
    #[serde(deserialize_with = "null_items_as_default")]
    manifests: Vec<BlobDescriptor>,
    config: Option<BlobDescriptor>,
    #[serde(deserialize_with = "null_items_as_default")]
    layers: Vec<BlobDescriptor>,
    fs_layers: Option<IgnoredAny>,
}

/// Why a manifest, an index or an image config cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageManifestError {
    #[error("not a manifest")]
    InvalidManifest(#[source] serde_json::Error),
    #[error("manifest schema version 1 is not supported: build and push the image again")]
    OldSchemaVersion,
    #[error("neither an image manifest nor an index")]
    UnknownDocument,
    #[error("{0} layers, at most {max} are supported", max = MAX_LAYERS)]
    TooManyLayers(usize),
    #[error("not an image config")]
    InvalidConfig(#[source] serde_json::Error),
    #[error("layer id {0:?} is not a sha256 digest")]
    InvalidLayerId(String),
}

/// Parses an image manifest or an index.
pub(crate) fn parse_manifest_document(bytes: &[u8]) -> Result<ManifestDocument, ImageManifestError> {
    let document: RawManifestDocument =
        serde_json::from_slice(bytes).map_err(ImageManifestError::InvalidManifest)?;
    if document.schema_version == 1 || document.fs_layers.is_some() {
        return Err(ImageManifestError::OldSchemaVersion);
    }
    let is_declared_index =
        document.media_type.ends_with("image.index.v1+json") || document.media_type.contains("manifest.list");
    match document.config {
        Some(_) if document.layers.len() > MAX_LAYERS => {
            Err(ImageManifestError::TooManyLayers(document.layers.len()))
        }
        Some(config) if !is_declared_index => Ok(ManifestDocument::Manifest(ImageManifest {
            config,
            layers: document.layers,
            artifact_type: document.artifact_type,
        })),
        None if is_declared_index || !document.manifests.is_empty() => {
            Ok(ManifestDocument::Index(document.manifests))
        }
        _ => Err(ImageManifestError::UnknownDocument),
    }
}

/// The part of an image config that sets defaults for containers.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerDefaults {
    #[serde(deserialize_with = "null_as_default")]
    user: String,
    #[serde(deserialize_with = "null_items_as_default")]
    env: Vec<String>,
    #[serde(deserialize_with = "null_items_as_default")]
    entrypoint: Vec<String>,
    #[serde(deserialize_with = "null_items_as_default")]
    cmd: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    working_dir: String,
    #[serde(deserialize_with = "null_as_default")]
    stop_signal: String,
    #[serde(deserialize_with = "null_as_default")]
    volumes: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RootFs {
    #[serde(deserialize_with = "null_items_as_default")]
    diff_ids: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ImageConfig {
    #[serde(deserialize_with = "null_as_default")]
    os: String,
    #[serde(deserialize_with = "null_as_default")]
    architecture: String,
    #[serde(deserialize_with = "null_as_default")]
    variant: String,
    #[serde(deserialize_with = "null_as_default")]
    config: ContainerDefaults,
    #[serde(deserialize_with = "null_as_default")]
    rootfs: RootFs,
}

impl ImageConfig {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, ImageManifestError> {
        let config: Self = serde_json::from_slice(bytes).map_err(ImageManifestError::InvalidConfig)?;
        if config.rootfs.diff_ids.len() > MAX_LAYERS {
            return Err(ImageManifestError::TooManyLayers(config.rootfs.diff_ids.len()));
        }
        match config.rootfs.diff_ids.iter().find(|id| !is_sha256_digest(id)) {
            Some(id) => Err(ImageManifestError::InvalidLayerId(id.clone())),
            None => Ok(config),
        }
    }

    pub(crate) fn diff_ids(&self) -> &[String] {
        &self.rootfs.diff_ids
    }

    pub(crate) fn platform(&self) -> Platform {
        Platform {
            os: self.os.clone(),
            architecture: self.architecture.clone(),
            variant: self.variant.clone(),
            os_features: Vec::new(),
        }
    }

    /// Returns the paths that the image declares as `VOLUME`.
    pub(crate) fn declared_volumes(&self) -> impl Iterator<Item = &String> {
        self.config.volumes.keys()
    }

    /// Returns the image without tags, digests and size, which the config does not contain.
    pub(crate) fn to_image(&self, id: String) -> Image {
        let defaults = self.config.clone();
        Image {
            id,
            tags: Vec::new(),
            digests: Vec::new(),
            loaded: false,
            pinned: false,
            size: 0,
            entrypoint: defaults.entrypoint,
            cmd: defaults.cmd,
            env: defaults.env,
            working_dir: defaults.working_dir,
            user: defaults.user,
            stop_signal: defaults.stop_signal,
        }
    }
}

/// Whether a digest is `sha256:` followed by 64 lowercase hex digits. Other digests must not be used in file
/// names.
pub fn is_sha256_digest(digest: &str) -> bool {
    digest
        .strip_prefix("sha256:")
        .is_some_and(|hex| hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')))
}

/// Returns the digest of some data as `sha256:<hex>`.
pub fn sha256_digest(bytes: &[u8]) -> String {
    format_sha256_digest(&digest(&SHA256, bytes))
}

/// Formats a digest as `sha256:<hex>`.
pub fn format_sha256_digest(digest: &Digest) -> String {
    format!("sha256:{}", hex::encode(digest))
}

/// Computes the OCI chain IDs of an image's layers. They identify unpacked layers, because unpacking a layer
/// also depends on the layers below it: directories without an entry of their own get their attributes from
/// there.
pub(crate) fn compute_chain_ids(diff_ids: &[String]) -> Vec<String> {
    let mut chain_ids: Vec<String> = Vec::with_capacity(diff_ids.len());
    for id in diff_ids {
        let chain_id = match chain_ids.last() {
            Some(lower_id) => sha256_digest(format!("{lower_id} {id}").as_bytes()),
            None => id.clone(),
        };
        chain_ids.push(chain_id);
    }
    chain_ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_read_as_empty() {
        let config =
            br#"{"architecture":"arm64","os":"linux","variant":null,"config":{"User":null,"Env":null,
            "Cmd":["a",null],"Entrypoint":null,"WorkingDir":null,"StopSignal":null,"Volumes":{"/data":null}},
            "rootfs":{"type":"layers","diff_ids":null}}"#;
        let config = ImageConfig::parse(config).unwrap();
        let image = config.to_image("sha256:0".into());
        assert_eq!((image.user.as_str(), image.cmd.len(), image.env.len()), ("", 2, 0));
        assert_eq!(config.declared_volumes().collect::<Vec<_>>(), ["/data"]);
        for empty_config in
            [&br#"{"config":null,"rootfs":null,"os":null}"#[..], br#"{"config":{"Volumes":null}}"#]
        {
            assert!(ImageConfig::parse(empty_config).unwrap().diff_ids().is_empty());
        }
        let manifest =
            br#"{"schemaVersion":2,"mediaType":null,"config":{"digest":"a","size":null,"platform":null,
            "annotations":null},"layers":null,"manifests":null}"#;
        assert!(
            matches!(parse_manifest_document(manifest), Ok(ManifestDocument::Manifest(m)) if m.layers.is_empty())
        );
        let index = br#"{"schemaVersion":2,"config":null,"manifests":[{"digest":"a","platform":null,
            "annotations":{"a":null}}]}"#;
        assert!(
            matches!(parse_manifest_document(index), Ok(ManifestDocument::Index(entries)) if entries.len() == 1)
        );
    }

    #[test]
    fn artifacts_are_distinguished_from_images() {
        let artifact_type = |config: &str, layer: &str| {
            let text = format!(
                r#"{{"schemaVersion":2,"config":{{"mediaType":"{config}"}},"layers":[{{"mediaType":"{layer}"}}]}}"#
            );
            let Ok(ManifestDocument::Manifest(manifest)) = parse_manifest_document(text.as_bytes()) else {
                panic!("{text}")
            };
            manifest.artifact_type().map(str::to_owned)
        };
        let image = "application/vnd.oci.image.config.v1+json";
        assert_eq!(artifact_type(image, "application/vnd.oci.image.layer.v1.tar+gzip"), None);
        let docker = "application/vnd.docker.container.image.v1+json";
        assert_eq!(artifact_type(docker, "application/vnd.docker.image.rootfs.diff.tar.gzip"), None);
        for (config, layer) in [
            (image, "application/vnd.in-toto+json"),
            (image, "application/vnd.dev.cosign.simplesigning.v1+json"),
            (
                "application/vnd.cncf.helm.config.v1+json",
                "application/vnd.cncf.helm.chart.content.v1.tar+gzip",
            ),
            ("application/vnd.oci.empty.v1+json", "application/spdx+json"),
        ] {
            assert!(artifact_type(config, layer).is_some(), "{config} {layer}");
        }
    }

    #[test]
    fn invalid_manifests_and_configs_are_refused() {
        let layer = r#"{"digest":"sha256:0","size":1}"#;
        let layers = vec![layer; MAX_LAYERS + 1].join(",");
        assert!(
            parse_manifest_document(
                format!(r#"{{"schemaVersion":2,"config":{layer},"layers":[{layers}]}}"#).as_bytes()
            )
            .is_err()
        );
        assert!(parse_manifest_document(br#"{"schemaVersion":1}"#).is_err());
        assert!(parse_manifest_document(b"[]").is_err());
        assert!(!is_sha256_digest("sha256:../../etc"));
        let config = br#"{"architecture":"amd64","os":"linux","rootfs":{"diff_ids":["sha256:../x"]}}"#;
        assert!(ImageConfig::parse(config).is_err());
    }

    #[test]
    fn chain_ids_depend_on_lower_layers() {
        let a = sha256_digest(b"a");
        let b = sha256_digest(b"b");
        assert_eq!(compute_chain_ids(std::slice::from_ref(&a)), std::slice::from_ref(&a));
        assert_ne!(compute_chain_ids(&[a.clone(), b.clone()])[1], b);
        assert_ne!(compute_chain_ids(&[b.clone(), a])[1], compute_chain_ids(&[b.clone(), b])[1]);
    }
}
