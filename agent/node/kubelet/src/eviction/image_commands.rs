//! The agent's part of `kube-config image`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_socket::{ImageCommand, LoadImagesRequest, NodeImage, ProgressReporter};
use k8s_openapi::api::core::v1::Pod;
use runtime::{ContainerRuntime, Image, LibcontainerRuntime, RuntimeError};

use super::image_gc::is_image_collectable;
use super::image_usage::find_pods_by_image;

#[derive(Debug, thiserror::Error)]
pub enum ImageCommandError {
    #[error("{0}: this node has no such image; `kube-config image ls` lists its images")]
    NotFound(String),
    #[error("several images have a digest that starts with {0}: type more of it")]
    AmbiguousDigest(String),
    #[error("{image} is used by {pods}: delete these pods first")]
    InUse { image: String, pods: String },
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

type Result<T> = std::result::Result<T, ImageCommandError>;

/// The images of a node, which need not be in a cluster.
pub struct NodeImages<'a> {
    pub runtime: &'a LibcontainerRuntime,
    pub list_pods: Box<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync + 'a>,
}

impl NodeImages<'_> {
    pub async fn run(&self, command: ImageCommand, progress: &ProgressReporter) -> Result<()> {
        match command {
            ImageCommand::Remove { images } => self.remove_images(&images, progress).await,
            ImageCommand::Prune => self.prune_images(progress).await,
            ImageCommand::Pin { images } => self.set_images_pinned(&images, true, progress).await,
            ImageCommand::Unpin { images } => self.set_images_pinned(&images, false, progress).await,
        }
    }

    /// Executes `kube-config load`.
    pub async fn load(&self, request: LoadImagesRequest) -> Result<Vec<String>> {
        let images = self.runtime.load_image_archive(&request.path).await?;
        let lines = images.iter().flat_map(|image| {
            let names = if image.tags.is_empty() { std::slice::from_ref(&image.id) } else { &image.tags };
            names.iter().map(|name| format!("Loaded image: {name}"))
        });
        Ok(lines.collect())
    }

    async fn pods_by_image(&self) -> BTreeMap<String, BTreeSet<String>> {
        find_pods_by_image(self.runtime, &(self.list_pods)()).await
    }

    pub async fn list(&self) -> Vec<NodeImage> {
        let (mut pods_by_image, ages) = (self.pods_by_image().await, self.runtime.image_ages().await);
        let describe = |image: Image| NodeImage {
            age_seconds: ages.get(&image.id).map(|age| age.as_secs()),
            pods: pods_by_image.remove(&image.id).unwrap_or_default().into_iter().collect(),
            id: image.id,
            tags: image.tags,
            digests: image.digests,
            size_bytes: image.size,
            pinned: image.pinned,
        };
        let mut images: Vec<NodeImage> = self.runtime.list_images().await.into_iter().map(describe).collect();
        images.sort_by(|a, b| (&a.tags, &a.digests, &a.id).cmp(&(&b.tags, &b.digests, &b.id)));
        images
    }

    async fn remove_images(&self, names: &[String], progress: &ProgressReporter) -> Result<()> {
        let images = self.find_images(names).await?;
        let pods_by_image = self.pods_by_image().await;
        for image in &images {
            if let Some(pods) = pods_by_image.get(&image.id) {
                let pods = pods.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                return Err(ImageCommandError::InUse { image: display_name(image), pods });
            }
        }
        for image in &images {
            self.runtime.remove_image(&image.id).await?;
            progress.report(format!("Removed image: {}", display_name(image)));
        }
        Ok(())
    }

    /// Removes the images that the kubelet would remove from a full disk.
    async fn prune_images(&self, progress: &ProgressReporter) -> Result<()> {
        let (mut removed_count, mut kept_count) = (0, 0);
        for Image { id, .. } in self.runtime.list_images().await {
            // A removal takes seconds on an SD card. Meanwhile, pods start and the kubelet removes images too.
            let Some(image) = self.runtime.get_image(&id).await else { continue };
            if self.pods_by_image().await.contains_key(&id) {
                continue;
            }
            if is_image_collectable(&image) {
                self.runtime.remove_image(&id).await?;
                progress.report(format!("Removed image: {}", display_name(&image)));
                removed_count += 1;
            } else {
                kept_count += 1;
            }
        }
        progress.report(format!("Unused images removed: {removed_count}"));
        if kept_count > 0 {
            progress.report(format!(
                "Unused images kept because they are pinned or were loaded from an archive: {kept_count}. \
                 `kube-config image rm` removes them"
            ));
        }
        Ok(())
    }

    async fn set_images_pinned(
        &self,
        names: &[String],
        is_pinned: bool,
        progress: &ProgressReporter,
    ) -> Result<()> {
        for image in self.find_images(names).await? {
            self.runtime.set_image_pinned(&image.id, is_pinned).await?;
            let action = if is_pinned { "Pinned" } else { "Unpinned" };
            progress.report(format!("{action} image: {}", display_name(&image)));
        }
        Ok(())
    }

    /// Finds images by name, or by the first digits of a digest or ID. Returns each image once.
    async fn find_images(&self, names: &[String]) -> Result<Vec<Image>> {
        let all_images = self.runtime.list_images().await;
        let mut found_images: Vec<Image> = Vec::new();
        for name in names {
            let image = match self.runtime.get_image(name).await {
                Some(image) => image,
                None => find_by_digest(&all_images, name)?.clone(),
            };
            if found_images.iter().all(|found| found.id != image.id) {
                found_images.push(image);
            }
        }
        Ok(found_images)
    }
}

fn display_name(image: &Image) -> String {
    let names = if image.tags.is_empty() { &image.digests } else { &image.tags };
    if names.is_empty() { image.id.clone() } else { names.join(", ") }
}

/// Finds the only image with a digest or ID that starts with the hex digits `name`.
fn find_by_digest<'a>(images: &'a [Image], name: &str) -> Result<&'a Image> {
    let digits = name.trim_start_matches("sha256:");
    let has_digits = |digest: &String| {
        digest.rsplit_once("sha256:").is_some_and(|(_, hex)| !digits.is_empty() && hex.starts_with(digits))
    };
    let mut matches = images.iter().filter(|image| image.digests.iter().chain([&image.id]).any(has_digits));
    match (matches.next(), matches.next()) {
        (Some(image), None) => Ok(image),
        (Some(_), Some(_)) => Err(ImageCommandError::AmbiguousDigest(name.to_owned())),
        (None, _) => Err(ImageCommandError::NotFound(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_found_by_the_start_of_its_digest_or_id() {
        let new_image = |id: &str, digest: &str| -> Image {
            serde_json::from_value(serde_json::json!({
                "id": format!("sha256:{id}"), "tags": [], "digests": [format!("docker.io/library/a@sha256:{digest}")],
                "size": 1, "entrypoint": [], "cmd": [], "env": [], "working_dir": "", "user": "", "stop_signal": "",
            }))
            .unwrap()
        };
        let images = [new_image("11aa", "22bb"), new_image("33cc", "22dd")];
        let find = |digits: &str| find_by_digest(&images, digits).map(|image| image.id.clone());
        for (digits, expected) in
            [("11", "sha256:11aa"), ("22b", "sha256:11aa"), ("sha256:33cc", "sha256:33cc")]
        {
            assert_eq!(find(digits).unwrap(), expected);
        }
        for (digits, expected) in
            [("22", "several images"), ("cc", "no such image"), ("sha256:", "no such image")]
        {
            let error = find(digits).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
