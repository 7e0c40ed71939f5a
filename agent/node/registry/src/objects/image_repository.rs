//! The Kubernetes object of a repository. It contains the repository's tags, and what each of its manifests
//! needs, while the content is in the [blob stores](crate::BlobStore) of the nodes. The functions here do no
//! I/O.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::{ClusterResourceScope, ObjectMeta, Resource};
use serde::{Deserialize, Serialize};

use crate::api::pushed_manifest::PushedManifest;
use crate::api::repository_name::repository_object_name;

pub(crate) const API_GROUP: &str = "registry.bramble.io";
pub(crate) const API_VERSION: &str = "v1";
pub(crate) const PLURAL: &str = "imagerepositories";
pub(crate) const KIND: &str = "ImageRepository";

/// A repository of the cluster's registry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageRepository {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    pub metadata: ObjectMeta,
    pub spec: ImageRepositorySpec,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageRepositorySpec {
    /// The name in image references, such as `team/app`.
    pub repository: String,
    /// The digests of manifests by tag.
    pub tags: BTreeMap<String, String>,
    /// The manifests and indexes by digest.
    pub manifests: BTreeMap<String, StoredManifest>,
}

/// What the registry knows about a manifest without reading it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoredManifest {
    pub media_type: String,
    /// The size of the manifest itself in bytes.
    pub size: u64,
    /// The digests of the config and the layers.
    pub blobs: Vec<String>,
    /// The digests of an index's manifests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<String>,
    /// The digest of the manifest that this one describes, for example as its signature.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// When the last tag was moved to another manifest. `None` if there is a tag, or never was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub untagged_since: Option<Time>,
}

impl Resource for ImageRepository {
    type DynamicType = ();
    type Scope = ClusterResourceScope;

    fn kind(_: &()) -> Cow<'_, str> {
        KIND.into()
    }

    fn group(_: &()) -> Cow<'_, str> {
        API_GROUP.into()
    }

    fn version(_: &()) -> Cow<'_, str> {
        API_VERSION.into()
    }

    fn plural(_: &()) -> Cow<'_, str> {
        PLURAL.into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl ImageRepository {
    /// Creates the object of an empty repository.
    pub(crate) fn new(repository: &str) -> Self {
        Self {
            api_version: Self::api_version(&()).into_owned(),
            kind: KIND.to_owned(),
            metadata: ObjectMeta { name: Some(repository_object_name(repository)), ..ObjectMeta::default() },
            spec: ImageRepositorySpec { repository: repository.to_owned(), ..ImageRepositorySpec::default() },
        }
    }
}

impl ImageRepositorySpec {
    /// Returns the digest and the record of the manifest that a tag or digest refers to.
    pub(crate) fn find_manifest(&self, reference: &str) -> Option<(&String, &StoredManifest)> {
        let digest = self.tags.get(reference).map_or(reference, String::as_str);
        self.manifests.get_key_value(digest)
    }

    /// The digests of all blobs that the repository needs, including the manifests.
    pub(crate) fn used_blobs(&self) -> impl Iterator<Item = &String> {
        self.manifests.iter().flat_map(|(digest, manifest)| manifest.blobs.iter().chain([digest]))
    }

    /// Adds a manifest, and moves the tag to it.
    pub(crate) fn add_manifest(
        &mut self,
        digest: &str,
        size: u64,
        manifest: &PushedManifest,
        tag: Option<&str>,
        now: Timestamp,
    ) {
        let stored_manifest = StoredManifest {
            media_type: manifest.media_type.clone(),
            size,
            blobs: manifest.blobs.clone(),
            manifests: manifest.manifests.clone(),
            subject: manifest.subject.clone(),
            untagged_since: None,
        };
        self.manifests.entry(digest.to_owned()).or_insert(stored_manifest).untagged_since = None;
        let previous_digest = tag.and_then(|tag| self.tags.insert(tag.to_owned(), digest.to_owned()));
        if let Some(previous_digest) = previous_digest.filter(|previous| !self.is_tagged(previous))
            && let Some(previous_manifest) = self.manifests.get_mut(&previous_digest)
        {
            previous_manifest.untagged_since = Some(Time(now));
        }
    }

    fn is_tagged(&self, digest: &str) -> bool {
        self.tags.values().any(|tagged| tagged == digest)
    }

    /// Deletes a tag, or a manifest with all of its tags. Returns false if it does not exist.
    pub(crate) fn delete(&mut self, reference: &str, now: Timestamp) -> bool {
        if let Some(digest) = self.tags.remove(reference) {
            if !self.is_tagged(&digest)
                && let Some(manifest) = self.manifests.get_mut(&digest)
            {
                manifest.untagged_since = Some(Time(now));
            }
            return true;
        }
        if !self.manifests.contains_key(reference) {
            return false;
        }
        self.tags.retain(|_, digest| digest != reference);
        self.remove_manifests(BTreeSet::from([reference.to_owned()]));
        true
    }

    /// Deletes manifests whose last tag was moved or deleted at least `lifetime` ago.
    pub(crate) fn delete_untagged(&mut self, lifetime: Duration, now: Timestamp) {
        let is_expired = |since: &Time| {
            Duration::try_from(now.duration_since(since.0)).is_ok_and(|elapsed| elapsed >= lifetime)
        };
        let expired = self.manifests.iter().filter(|(digest, manifest)| {
            manifest.untagged_since.as_ref().is_some_and(is_expired) && !self.is_part_of_index(digest)
        });
        let expired = expired.map(|(digest, _)| digest.clone()).collect();
        self.remove_manifests(expired);
    }

    fn is_part_of_index(&self, digest: &str) -> bool {
        self.manifests.values().any(|manifest| manifest.manifests.iter().any(|child| child == digest))
    }

    /// Removes manifests, and also those that were only parts or descriptions of them.
    fn remove_manifests(&mut self, mut removed: BTreeSet<String>) {
        while let Some(digest) = removed.pop_first() {
            let Some(manifest) = self.manifests.remove(&digest) else { continue };
            let is_unused = |child: &&String| !self.is_tagged(child) && !self.is_part_of_index(child);
            removed.extend(manifest.manifests.iter().filter(is_unused).cloned());
            let descriptions = self.manifests.iter().filter(|(description, manifest)| {
                manifest.subject.as_ref() == Some(&digest) && is_unused(description)
            });
            removed.extend(descriptions.map(|(description, _)| description.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn manifest(blobs: &[&str], children: &[&str], subject: Option<&str>) -> PushedManifest {
        let strings = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        PushedManifest {
            blobs: strings(blobs),
            manifests: strings(children),
            subject: subject.map(str::to_owned),
            ..PushedManifest::default()
        }
    }

    fn digests(repository: &ImageRepositorySpec) -> Vec<&str> {
        repository.manifests.keys().map(String::as_str).collect()
    }

    #[test]
    fn deleting_an_index_deletes_its_parts_and_signatures() {
        let mut repository = ImageRepositorySpec::default();
        for (digest, manifest, tag) in [
            ("arm", manifest(&["layer-arm"], &[], None), None),
            ("x86", manifest(&["layer-x86"], &[], None), None),
            ("index", manifest(&[], &["arm", "x86"], None), Some("latest")),
            ("signature", manifest(&["s"], &[], Some("index")), None),
            ("other", manifest(&[], &["x86"], None), Some("other")),
        ] {
            repository.add_manifest(digest, 1, &manifest, tag, NOW);
        }
        assert_eq!(repository.find_manifest("latest").unwrap().0, "index");
        assert_eq!(repository.used_blobs().count(), 8);
        assert!(repository.delete("index", NOW) && !repository.delete("index", NOW));
        assert_eq!((digests(&repository), repository.tags.len()), (vec!["other", "x86"], 1));
        assert!(repository.find_manifest("latest").is_none());
    }

    #[test]
    fn replaced_images_are_deleted_after_some_time_if_this_is_enabled() {
        let mut repository = ImageRepositorySpec::default();
        repository.add_manifest("by-digest", 1, &manifest(&[], &[], None), None, NOW);
        repository.add_manifest("old", 1, &manifest(&[], &[], None), Some("latest"), NOW);
        repository.add_manifest("new", 1, &manifest(&[], &[], None), Some("latest"), NOW);
        repository.delete_untagged(DAY, NOW);
        assert_eq!(digests(&repository), ["by-digest", "new", "old"]);
        repository.delete_untagged(DAY, NOW + DAY);
        assert_eq!(digests(&repository), ["by-digest", "new"], "the first never had a tag");
        // Deleting a tag keeps the manifest until then.
        assert!(repository.delete("latest", NOW));
        assert_eq!(digests(&repository), ["by-digest", "new"]);
        // It is pushed again.
        repository.add_manifest("new", 1, &manifest(&[], &[], None), Some("1"), NOW);
        repository.delete_untagged(DAY, NOW + 2 * DAY);
        assert_eq!(digests(&repository), ["by-digest", "new"]);
    }

    #[test]
    fn object_has_the_form_of_the_kubernetes_api() {
        let mut repository = ImageRepository::new("team/app");
        repository.spec.add_manifest("d", 1, &manifest(&["b"], &[], None), Some("1"), NOW);
        let json = serde_json::to_value(&repository).unwrap();
        assert_eq!(json["apiVersion"], "registry.bramble.io/v1");
        assert_eq!((&json["kind"], &json["spec"]["tags"]["1"]), (&"ImageRepository".into(), &"d".into()));
        assert_eq!(serde_json::from_value::<ImageRepository>(json).unwrap(), repository);
    }
}
