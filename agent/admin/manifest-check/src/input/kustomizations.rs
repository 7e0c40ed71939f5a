//! Reads as much of `kustomization.yaml` as is needed to check the files next to it. It renders nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use agent_socket::{FindingStatus, ManifestText};
use manifests::{ManifestObject, normalize_path, read_kustomization};
use serde_json::Value;

use crate::findings::{FindingList, INVALID_OBJECT_REMEDY};
use crate::text_fields::{TextField, text_fields};

/// The fields that name files which are not complete objects.
const FRAGMENT_FIELDS: [&str; 8] = [
    "configMapGenerator.files",
    "configurations",
    "helmCharts.valuesFile",
    "patches",
    "patches.path",
    "patchesJson6902.path",
    "patchesStrategicMerge",
    "secretGenerator.files",
];
/// The fields that change nothing of what the check looks at.
const NEUTRAL_FIELDS: [&str; 8] =
    ["apiVersion", "commonLabels", "images", "kind", "labels", "metadata", "namespace", "resources"];

#[derive(Debug, Default)]
pub(crate) struct Kustomizations {
    /// The Kustomizations themselves, their patches, and the inputs of their generators.
    own_files: BTreeSet<PathBuf>,
    namespaces_by_directory: BTreeMap<PathBuf, String>,
    /// The files that Kustomizations list as resources, with the namespace that each one sets.
    namespaces_by_resource: BTreeMap<PathBuf, Option<String>>,
    /// The files and directories whose objects an overlay may change.
    bases: BTreeSet<PathBuf>,
}

impl Kustomizations {
    /// Reports the Kustomizations whose result differs from the files.
    pub(crate) fn read(files: &[ManifestText], findings: &mut FindingList) -> Self {
        let mut kustomizations = Self::default();
        for file in files {
            let path = normalize_path(Path::new(&file.name));
            let Some(value) = read_kustomization(&path, &file.text) else { continue };
            let (directory, fields) = (path.parent().unwrap_or(&path), text_fields(&value));
            for field in fields.iter().filter(|field| FRAGMENT_FIELDS.contains(&field.path.as_str())) {
                // A generator can name a file as `KEY=PATH`.
                let name = field.text.rsplit('=').next().unwrap_or_default();
                kustomizations.own_files.insert(normalize_path(&directory.join(name)));
            }
            if let Some(namespace) = value["namespace"].as_str() {
                kustomizations.namespaces_by_directory.insert(directory.to_owned(), namespace.to_owned());
            }
            let resources = fields.iter().filter(|field| field.path == "resources");
            let resources: Vec<PathBuf> =
                resources.map(|field| normalize_path(&directory.join(&field.text))).collect();
            for resource in &resources {
                let namespace = value["namespace"].as_str().map(str::to_owned);
                kustomizations.namespaces_by_resource.insert(resource.clone(), namespace);
            }
            // The overlays of a base can be in another repository.
            if directory.ends_with("base") {
                kustomizations.bases.insert(directory.to_owned());
            }
            if fields
                .iter()
                .any(|field| field.path.starts_with("patches") || field.path.starts_with("replacements"))
            {
                kustomizations.bases.extend(resources);
            }
            if fields.iter().any(changes_objects) {
                let message = "has patches, generators or remote resources, which are not checked";
                let remedy = "pass the output of `kubectl kustomize DIRECTORY`";
                findings.add_for_file(FindingStatus::Unknown, &file.name, message, remedy);
            }
            kustomizations.own_files.insert(path);
        }
        kustomizations
    }

    /// An object of a base need not be valid before its overlay has completed it.
    pub(crate) fn qualify_findings_about_bases(&self, findings: &mut FindingList) {
        for finding in
            findings.iter_mut().filter(|finding| finding.remedy.as_deref() == Some(INVALID_OBJECT_REMEDY))
        {
            if normalize_path(Path::new(&finding.file)).ancestors().any(|path| self.bases.contains(path)) {
                finding.status = FindingStatus::Unknown;
                let remedy = "correct the object, unless an overlay does that: \
                    pass the output of `kubectl kustomize OVERLAY`";
                finding.remedy = Some(remedy.to_owned());
            }
        }
    }

    pub(super) fn owns_file(&self, file: &str) -> bool {
        self.own_files.contains(&normalize_path(Path::new(file)))
    }

    /// Makes the changes that Kustomize makes to each object of a file, even without patches.
    pub(super) fn transform_object(&self, file: &str, object: &mut ManifestObject) {
        let path = normalize_path(Path::new(file));
        let listing = self.namespaces_by_resource.get(&path);
        if listing.is_some() {
            quote_strings(object);
        }
        let nearest_namespace =
            || path.ancestors().find_map(|directory| self.namespaces_by_directory.get(directory));
        // A file that is not listed may be applied without Kustomize, so it keeps its own namespace.
        let namespace = match listing {
            Some(Some(namespace)) => Some(namespace),
            _ => nearest_namespace().filter(|_| object.id.namespace.is_empty()),
        };
        // The scope of a custom kind is not known yet. The API ignores the namespace if the kind has none.
        let kind = resources::find_builtin_by_kind(&object.id.api_version, &object.id.kind);
        if let Some(namespace) = namespace.filter(|_| kind.is_none_or(|kind| kind.namespaced)) {
            object.id.namespace.clone_from(namespace);
            object.content["metadata"]["namespace"] = namespace.as_str().into();
        }
    }
}

/// Kustomize quotes all annotations, and words such as `on`. It leaves other numbers such as `0644` without quotes.
fn quote_strings(object: &mut ManifestObject) {
    let annotations = object.content.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut);
    for value in annotations.into_iter().flat_map(|annotations| annotations.values_mut()) {
        if value.is_number() || value.is_boolean() {
            *value = value.to_string().into();
        }
    }
    object.unquoted_strings.retain(|string| {
        let warning = string.to_string();
        let is_word = warning.trim_end_matches('"').ends_with(char::is_alphabetic);
        !is_word && !warning.starts_with("metadata.annotations")
    });
}

fn changes_objects(field: &TextField) -> bool {
    let name = field.path.split('.').next().unwrap_or_default();
    let is_remote = field.text.contains("://") || field.text.starts_with("github.com/");
    !NEUTRAL_FIELDS.contains(&name) || (name == "resources" && is_remote)
}
