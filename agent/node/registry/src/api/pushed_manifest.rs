//! Reads from a pushed manifest or index which blobs and manifests it needs.

use std::collections::BTreeMap;

use serde::Deserialize;

const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// Larger manifests are refused. Other registries have the same limit.
pub(crate) const MAX_MANIFEST_BYTES: usize = 4 << 20;

/// Why a manifest is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("the manifest is not valid JSON: {0}")]
    InvalidJson(#[from] serde_json::Error),
    #[error(
        "the manifest has schema version 1, which is obsolete: build the image with a current version of Docker"
    )]
    OldSchemaVersion,
    #[error("the manifest refers to {0:?}, which is not a sha256 digest")]
    InvalidDigest(String),
}

/// What the registry has to know about a manifest or index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PushedManifest {
    pub(crate) media_type: String,
    /// The digests of the config and the layers.
    pub(crate) blobs: Vec<String>,
    /// The digests of an index's manifests.
    pub(crate) manifests: Vec<String>,
    /// The digest of the manifest that this one describes, for example as its signature.
    pub(crate) subject: Option<String>,
    /// The type of the content if it is not an image.
    pub(crate) artifact_type: String,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// The fields of manifests and indexes. Each may be `null` or missing.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestFields {
    schema_version: Option<u32>,
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<DescriptorFields>,
    layers: Option<Vec<DescriptorFields>>,
    manifests: Option<Vec<DescriptorFields>>,
    subject: Option<DescriptorFields>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DescriptorFields {
    media_type: Option<String>,
    digest: String,
    /// Where else the content is. Such layers need not be in the registry.
    urls: Option<Vec<String>>,
}

impl PushedManifest {
    /// Parses a manifest. `content_type` is that of the request, which counts if the manifest itself has
    /// none.
    pub(crate) fn parse(bytes: &[u8], content_type: Option<&str>) -> Result<Self, ManifestError> {
        let fields: ManifestFields = serde_json::from_slice(bytes)?;
        if fields.schema_version.is_some_and(|version| version < 2) {
            return Err(ManifestError::OldSchemaVersion);
        }
        let config_type = fields.config.as_ref().and_then(|config| config.media_type.clone());
        let has_urls = |layer: &DescriptorFields| layer.urls.as_ref().is_some_and(|urls| !urls.is_empty());
        let layers = fields.layers.unwrap_or_default().into_iter().filter(|layer| !has_urls(layer));
        let is_index = fields.manifests.is_some() && fields.config.is_none();
        let mut blobs: Vec<String> =
            fields.config.into_iter().chain(layers).map(|blob| blob.digest).collect();
        blobs.sort_unstable();
        blobs.dedup();
        let manifests: Vec<String> =
            fields.manifests.unwrap_or_default().into_iter().map(|manifest| manifest.digest).collect();
        let subject = fields.subject.map(|subject| subject.digest);
        let invalid_digest =
            blobs.iter().chain(&manifests).chain(&subject).find(|digest| !runtime::is_sha256_digest(digest));
        if let Some(digest) = invalid_digest {
            return Err(ManifestError::InvalidDigest(digest.clone()));
        }
        let content_type = content_type.filter(|content_type| content_type.starts_with("application/vnd."));
        let default_type = if is_index { OCI_INDEX } else { OCI_MANIFEST };
        let media_type = fields.media_type.unwrap_or_else(|| content_type.unwrap_or(default_type).to_owned());
        // Docker's manifests have no type of their own, and an image is no artifact.
        let artifact_type = fields.artifact_type.filter(|artifact_type| !artifact_type.is_empty());
        let artifact_type = artifact_type.or(config_type.filter(|_| media_type != DOCKER_MANIFEST));
        Ok(Self {
            media_type,
            blobs,
            manifests,
            subject,
            artifact_type: artifact_type.unwrap_or_default(),
            annotations: fields.annotations.unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(text: &str) -> String {
        runtime::sha256_digest(text.as_bytes())
    }

    #[test]
    fn manifests_and_indexes_name_their_content() {
        let (config, layer, foreign) = (digest("config"), digest("layer"), digest("foreign"));
        let text = format!(
            r#"{{"schemaVersion":2,"config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{config}"}},
                "layers":[{{"digest":"{layer}"}},{{"digest":"{layer}"}},{{"digest":"{foreign}","urls":["https://x"]}}]}}"#
        );
        let manifest = PushedManifest::parse(text.as_bytes(), Some("application/json")).unwrap();
        let mut expected_blobs = vec![config, layer];
        expected_blobs.sort();
        assert_eq!((manifest.media_type.as_str(), manifest.blobs), (OCI_MANIFEST, expected_blobs));

        let (child, subject) = (digest("child"), digest("subject"));
        let text = format!(
            r#"{{"schemaVersion":2,"manifests":[{{"digest":"{child}"}}],"layers":null,
                "subject":{{"digest":"{subject}"}},"artifactType":"a/b"}}"#
        );
        let index = PushedManifest::parse(text.as_bytes(), None).unwrap();
        assert_eq!((index.media_type.as_str(), index.manifests), (OCI_INDEX, vec![child]));
        assert_eq!((index.subject, index.artifact_type.as_str()), (Some(subject), "a/b"));
        let docker_type = PushedManifest::parse(br#"{"schemaVersion":2}"#, Some(DOCKER_MANIFEST)).unwrap();
        assert_eq!(docker_type.media_type, DOCKER_MANIFEST);
    }

    #[test]
    fn invalid_manifests_are_refused() {
        for text in ["", "[]", r#"{"schemaVersion":1}"#, r#"{"layers":[{"digest":"sha256:../x"}]}"#] {
            assert!(PushedManifest::parse(text.as_bytes(), None).is_err(), "{text}");
        }
    }
}
