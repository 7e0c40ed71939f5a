//! The messages of `kube-config image`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImageQuery {
    List,
}

/// `images` are names, digests or IDs of images on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImageCommand {
    /// Remove images that no pod uses.
    Remove { images: Vec<String> },
    /// Remove all images that no pod uses, except pinned and loaded ones.
    Prune,
    /// Keep images although no pod uses them and the disk fills up.
    Pin { images: Vec<String> },
    /// Undo `Pin`.
    Unpin { images: Vec<String> },
}

/// An image on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeImage {
    /// The digest of the image's config.
    pub id: String,
    /// The names of the image, such as `docker.io/library/nginx:1.29`.
    pub tags: Vec<String>,
    /// The names with the digest of the manifest, such as `docker.io/library/nginx@sha256:...`. Loaded images can have
    /// none.
    pub digests: Vec<String>,
    /// Size on disk, including layers that are shared with other images.
    pub size_bytes: u64,
    /// How long ago the image was pulled or loaded.
    pub age_seconds: Option<u64>,
    pub pinned: bool,
    /// The pods that use the image, as `NAMESPACE/NAME`.
    pub pods: Vec<String>,
}
