//! Finds the files of a repository that are meant for other programs, such as Helm, Kustomize or Renovate.

use std::collections::{HashMap, HashSet};
use std::path::{Component, Path, PathBuf};

use resources::encoding::yaml::{read_document, read_documents};
use resources::{array_at, find_builtin_by_kind, str_at};
use serde_json::Value;

use crate::file::{FileContent, ManifestFile, ManifestProblem};

pub const CHART_FILE: &str = "Chart.yaml";
const KUSTOMIZATION_FILES: [&str; 2] = ["kustomization.yaml", "kustomization.yml"];
/// The fields of a Kustomization that leave the objects as their files define them.
const NEUTRAL_FIELDS: [&str; 5] = ["apiVersion", "bases", "kind", "metadata", "resources"];
/// The lists of files and directories from which a Kustomization takes its objects.
const RESOURCE_LISTS: [&str; 3] = ["/bases", "/components", "/resources"];

#[derive(Debug, Default)]
pub(crate) struct ForeignFiles {
    /// The directories of charts, the Kustomizations, their patches, the inputs of their generators, and the resources
    /// that Kustomize would change.
    paths: HashSet<PathBuf>,
    /// The Kustomizations that ask for other objects than their files define.
    pub problems: Vec<ManifestProblem>,
}

impl ForeignFiles {
    pub(crate) fn find(files: &[ManifestFile]) -> Self {
        let mut foreign = Self::default();
        let (mut resources_by_directory, mut changed_resources) = (HashMap::new(), Vec::<PathBuf>::new());
        for file in files {
            let path = Path::new(&file.path);
            let directory = path.parent().unwrap_or(path);
            if path.ends_with(CHART_FILE) && directory.as_os_str().is_empty() {
                // The directory of manifests can also have files that do not belong to the chart.
                foreign.paths.insert("templates".into());
            } else if path.ends_with(CHART_FILE) {
                foreign.paths.insert(directory.to_owned());
            } else if let FileContent::Text(text) = &file.content
                && let Some(kustomization) = read_kustomization(path, text)
                && let Some(mut fields) = kustomization.as_object().cloned()
            {
                foreign.paths.insert(path.to_owned());
                fields.retain(|name, _| !NEUTRAL_FIELDS.contains(&name.as_str()));
                fields.values().for_each(|value| foreign.add_named_files(directory, value));
                let names = RESOURCE_LISTS
                    .iter()
                    .flat_map(|list| array_at(&kustomization, list))
                    .filter_map(Value::as_str);
                let resources: Vec<PathBuf> =
                    names.map(|name| normalize_path(&directory.join(name))).collect();
                if fields.is_empty() {
                    resources_by_directory.insert(directory, resources);
                } else {
                    changed_resources.extend(resources);
                }
                foreign.problems.extend(fields.keys().next().map(|name| ManifestProblem {
                    file: file.path.clone(),
                    message: format!(
                        "the field {name} needs Kustomize, so new files among the resources are not applied: \
                         replace the directory by the output of `kubectl kustomize`, or delete the field after the patch files"
                    ),
                    is_temporary: false,
                }));
            } else if is_kustomization(path) && !is_readable(&file.content) {
                // A patch that is applied as a manifest removes the other fields of its object.
                foreign.paths.insert(directory.to_owned());
                let message = "the file has a mistake, so new files in its directory are not applied: they may be its patches";
                foreign.problems.push(ManifestProblem {
                    file: file.path.clone(),
                    message: message.to_owned(),
                    is_temporary: false,
                });
            }
        }
        // Without its patches, an object could get the wrong namespace or lack its authentication.
        while let Some(resource) = changed_resources.pop() {
            changed_resources.extend(resources_by_directory.remove(resource.as_path()).unwrap_or_default());
            foreign.paths.insert(resource);
        }
        foreign
    }

    fn add_named_files(&mut self, directory: &Path, value: &Value) {
        match value {
            // A generator can name a file as `KEY=PATH`. A text without an extension, such as a namespace, is no file.
            Value::String(text) if Path::new(text).extension().is_some() => {
                self.paths
                    .insert(normalize_path(&directory.join(text.rsplit('=').next().unwrap_or_default())));
            }
            Value::Array(items) => items.iter().for_each(|item| self.add_named_files(directory, item)),
            Value::Object(fields) => fields.values().for_each(|field| self.add_named_files(directory, field)),
            _ => {}
        }
    }

    pub(crate) fn contains(&self, path: &str) -> bool {
        Path::new(path).ancestors().any(|path| self.paths.contains(path))
    }
}

fn is_kustomization(path: &Path) -> bool {
    KUSTOMIZATION_FILES.iter().any(|name| path.ends_with(name))
}

fn is_readable(content: &FileContent) -> bool {
    match content {
        FileContent::Text(text) => read_documents(text).iter().all(Result::is_ok),
        FileContent::Ignored => true,
        FileContent::Unreadable { .. } => false,
    }
}

/// Returns the content of `kustomization.yaml`. Flux has a kind of the same name, which is an object.
pub fn read_kustomization(path: &Path, text: &str) -> Option<Value> {
    let document = is_kustomization(path).then(|| read_document(text))?;
    Some(document.ok()?.value).filter(|value| !str_at(value, "/apiVersion").contains("fluxcd.io"))
}

/// Whether a text is a manifest, possibly with mistakes. A kubeconfig also has `apiVersion` and `kind`, but neither
/// `metadata` nor `spec`.
pub fn resembles_manifest(text: &str) -> bool {
    read_documents(text).iter().any(|result| match result {
        Ok(document) => {
            let value = &document.value;
            let has_any = |fields: &[&str]| fields.iter().any(|field| value.get(field).is_some());
            (has_any(&["apiVersion", "kind"]) && has_any(&["metadata", "spec", "items"]))
                || find_builtin_by_kind(str_at(value, "/apiVersion"), str_at(value, "/kind")).is_some()
        }
        Err(_) => text.contains("apiVersion"),
    })
}

/// Resolves `.` and `..` without the file system.
pub fn normalize_path(path: &Path) -> PathBuf {
    let mut result = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if result.file_name().is_some() => drop(result.pop()),
            _ => result.push(component),
        }
    }
    result
}
