//! Which objects came from which file, and what a changed file means for the cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::file::{FileContent, ManifestFile, ManifestProblem};
use crate::foreign_files::{ForeignFiles, resembles_manifest};
use crate::object::{ManifestObject, ObjectId};
use crate::parser::parse_manifest;

/// The objects of all files of a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inventory {
    /// Identifies the directory that contains the files. Empty for add-ons.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) directory_id: String,
    /// Whether the cluster's copy of the directory has all applied files. The agent of release 25db34d3 stores no copy, and
    /// drops this field when it applies a file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_copied: bool,
    /// By path.
    pub(crate) files: BTreeMap<String, FileRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRecord {
    /// SHA-256 of the file. Empty while its objects are being applied for the first time.
    pub(crate) checksum: String,
    pub(crate) objects: Vec<ObjectId>,
    /// The objects that the API refused to change or to delete, or that wait for a deletion. Only they are tried again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_objects: Vec<ObjectId>,
}

/// What has to be done after a change of files.
#[derive(Debug, Default)]
pub(crate) struct SyncPlan {
    /// The objects of new and changed files, with the paths of the files, in the order in which they are applied.
    pub(crate) objects: Vec<(String, ManifestObject)>,
    /// The inventory after the plan has been executed.
    pub(crate) target: Inventory,
    /// Files that cannot be read. Their objects stay as they are.
    pub(crate) problems: Vec<ManifestProblem>,
}

impl SyncPlan {
    pub(crate) fn new(inventory: &Inventory, files: &[ManifestFile]) -> Self {
        let foreign_files = ForeignFiles::find(files);
        let mut plan = Self { problems: foreign_files.problems.clone(), ..Self::default() };
        (plan.target.directory_id, plan.target.is_copied) =
            (inventory.directory_id.clone(), inventory.is_copied);
        for ManifestFile { path, content } in files {
            let old_record = inventory.files.get(path);
            let has_defined_objects = old_record.is_some_and(|record| !record.objects.is_empty());
            let mut new_record = old_record.cloned();
            if let FileContent::Unreadable { message, is_temporary } = content {
                let (message, is_temporary) = (message.clone(), *is_temporary);
                plan.problems.push(ManifestProblem { file: path.clone(), message, is_temporary });
                let prefix = format!("{path}/");
                let files_below = inventory.files.iter().filter(|(other, _)| other.starts_with(&prefix));
                plan.target.files.extend(files_below.map(|(path, record)| (path.clone(), record.clone())));
            }
            if let FileContent::Text(text) = content
                && (has_defined_objects || !foreign_files.contains(path))
            {
                let checksum = hex_digest(text);
                let unchanged_record = old_record.filter(|record| record.checksum == checksum);
                if unchanged_record.is_none_or(|record| !record.failed_objects.is_empty()) {
                    match parse_manifest(text) {
                        Ok(objects) => {
                            let ids = objects.iter().map(|object| object.id.clone()).collect();
                            new_record =
                                Some(FileRecord { checksum, objects: ids, failed_objects: Vec::new() });
                            let is_planned = |object: &ManifestObject| {
                                unchanged_record
                                    .is_none_or(|record| record.failed_objects.contains(&object.id))
                            };
                            let planned_objects = objects.into_iter().filter(is_planned);
                            plan.objects.extend(planned_objects.map(|object| (path.clone(), object)));
                        }
                        Err(_) if !has_defined_objects && !resembles_manifest(text) => {}
                        Err(error) => plan.problems.push(ManifestProblem {
                            file: path.clone(),
                            message: error.to_string(),
                            is_temporary: false,
                        }),
                    }
                }
            }
            plan.target.files.extend(new_record.map(|record| (path.clone(), record)));
        }
        plan.objects.sort_by_key(|(_, object)| object.id.apply_order());
        plan
    }
}

impl Inventory {
    /// Returns an inventory with the objects of both, for the time in which files are being applied.
    pub(crate) fn merged_with(&self, target: &Self) -> Self {
        let mut merged = self.clone();
        for (path, new_record) in &target.files {
            let record = merged.files.entry(path.clone()).or_default();
            // If only failed objects are tried again, the record already contains them.
            if record.checksum != new_record.checksum {
                let new_ids = new_record.objects.iter().filter(|id| !record.objects.contains(id)).cloned();
                let new_ids: Vec<ObjectId> = new_ids.collect();
                record.objects.extend(new_ids);
                record.checksum.clear();
            }
        }
        merged
    }

    /// Returns the objects that `target` does not contain, with the paths of their files. Those that others depend on
    /// come last.
    pub(crate) fn objects_missing_in(&self, target: &Self) -> Vec<(String, ObjectId)> {
        let target_ids: HashSet<&ObjectId> = target.objects().collect();
        let all_objects =
            self.files.iter().flat_map(|(path, record)| record.objects.iter().map(move |id| (path, id)));
        let mut missing: Vec<(String, ObjectId)> = all_objects
            .filter(|(_, id)| !target_ids.contains(id))
            .map(|(path, id)| (path.clone(), id.clone()))
            .collect();
        missing.sort_by_key(|(_, id)| Reverse(id.apply_order()));
        missing
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = &ObjectId> {
        self.files.values().flat_map(|record| &record.objects)
    }

    /// Records an object that could not be applied or deleted, so that the next synchronization tries again.
    pub(crate) fn record_failure(&mut self, path: &str, id: ObjectId) {
        let record = self.files.entry(path.to_owned()).or_default();
        if !record.objects.contains(&id) {
            record.objects.push(id.clone());
        }
        if !record.failed_objects.contains(&id) {
            record.failed_objects.push(id);
        }
    }

    /// Makes the next plan apply all files again.
    pub(crate) fn forget_checksums(&mut self) {
        self.files.values_mut().for_each(|record| record.checksum.clear());
    }
}

pub(crate) fn hex_digest(text: &str) -> String {
    hex::encode(digest(&SHA256, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_below_an_unreadable_path_stay() {
        let files = ["repo/a.yaml", "repo2/b.yaml"].map(|path| ManifestFile {
            path: path.to_owned(),
            content: FileContent::Text(format!(
                "{{apiVersion: v1, kind: Secret, metadata: {{name: {path}}}}}"
            )),
        });
        let inventory = SyncPlan::new(&Inventory::default(), &files).target;
        let content = FileContent::Unreadable { message: "no target".to_owned(), is_temporary: true };
        let plan = SyncPlan::new(&inventory, &[ManifestFile { path: "repo".to_owned(), content }]);
        let missing = inventory.objects_missing_in(&plan.target);
        assert_eq!(missing.iter().map(|(path, _)| path).collect::<Vec<_>>(), ["repo2/b.yaml"]);
        assert_eq!(plan.problems[0].to_string(), "repo: no target");
    }

    fn config_map(name: &str) -> String {
        format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
    }

    fn file(path: &str, content: FileContent) -> ManifestFile {
        ManifestFile { path: path.to_owned(), content }
    }

    fn text_file(path: &str, names: &[&str]) -> ManifestFile {
        file(path, FileContent::Text(names.iter().map(|name| config_map(name)).collect()))
    }

    fn removed_names(old: &Inventory, plan: &SyncPlan) -> Vec<String> {
        old.objects_missing_in(&plan.target).into_iter().map(|(_, id)| id.name).collect()
    }

    #[test]
    fn only_changes_are_planned() {
        let files = [text_file("a.yaml", &["one", "two"]), text_file("b.yaml", &["three"])];
        let inventory = SyncPlan::new(&Inventory::default(), &files).target;
        let plan = SyncPlan::new(&inventory, &files);
        assert!(plan.objects.is_empty() && plan.target == inventory);

        // Object `two` moves to another file, and `three` is removed.
        let files = [text_file("a.yaml", &["one"]), text_file("c.yaml", &["two"])];
        let plan = SyncPlan::new(&inventory, &files);
        let applied: Vec<&str> = plan.objects.iter().map(|(_, object)| object.id.name.as_str()).collect();
        assert_eq!(applied, ["one", "two"]);
        assert_eq!(removed_names(&inventory, &plan), ["three"]);
    }

    #[test]
    fn objects_of_invalid_and_ignored_files_stay() {
        let files = [text_file("a.yaml", &["one"]), text_file("b.yaml", &["two"])];
        let inventory = SyncPlan::new(&Inventory::default(), &files).target;
        let files = [
            file("a.yaml", FileContent::Text("kind: ConfigMap".to_owned())),
            file("b.yaml", FileContent::Ignored),
            file("new.yaml", FileContent::Ignored),
        ];
        let plan = SyncPlan::new(&inventory, &files);
        assert_eq!(plan.target, inventory);
        let [problem] = &plan.problems[..] else { panic!("{:?}", plan.problems) };
        assert_eq!(problem.to_string(), "a.yaml: document 1: apiVersion is missing or not a text");
    }

    fn checkout(files: &[(&str, &str)]) -> Vec<ManifestFile> {
        files.iter().map(|(path, text)| file(path, FileContent::Text((*text).to_owned()))).collect()
    }

    #[test]
    fn files_of_other_programs_are_skipped() {
        let (web, other) = (config_map("web"), config_map("other"));
        let files = checkout(&[
            ("apps/web.yaml", &web),
            (
                "apps/kustomization.yaml",
                "apiVersion: kustomize.config.k8s.io/v1beta1\nmetadata: {name: a}\nresources: [web.yaml]",
            ),
            ("renovate.json", r#"{"extends": ["config:recommended"]}"#),
            ("compose.yml", "services: {web: {image: nginx}}"),
            ("playbook.yaml", "- hosts: all"),
            ("kubeconfig.yaml", "{apiVersion: v1, kind: Config, clusters: []}"),
            ("charts/shop/Chart.yaml", "{apiVersion: v2, name: shop}"),
            ("charts/shop/values.yaml", "{kind: Deployment, spec: {}}"),
            ("charts/shop/templates/web.yaml", "apiVersion: v1\n{{- if .Values.a }}"),
            ("charts/shop/templates/plain.yaml", &other),
        ]);
        let plan = SyncPlan::new(&Inventory::default(), &files);
        assert_eq!(plan.problems, []);
        assert_eq!(plan.target.files.keys().collect::<Vec<_>>(), ["apps/web.yaml"]);
    }

    #[test]
    fn mistakes_are_not_skipped() {
        let inventory = SyncPlan::new(&Inventory::default(), &[text_file("old.yaml", &["old"])]).target;
        let patch = config_map("patch");
        let files = checkout(&[
            ("kustomization.yaml", "patches: [{path: ./patch.yaml}]"),
            ("patch.yaml", &patch),
            ("old.yaml", "404: Not Found"),
            ("no-metadata.yaml", "{apiVersion: v1, kind: ConfigMap, data: {a: b}}"),
            ("syntax.yaml", "apiVersion: v1\nkind: [Pod"),
        ]);
        let plan = SyncPlan::new(&inventory, &files);
        let files: Vec<&str> = plan.problems.iter().map(|problem| problem.file.as_str()).collect();
        assert_eq!(files, ["kustomization.yaml", "old.yaml", "no-metadata.yaml", "syntax.yaml"]);
        assert!(plan.problems[0].message.starts_with("the field patches needs Kustomize"));
        assert_eq!(plan.target, inventory);

        let files =
            checkout(&[("kustomization.yaml", "patches: [{path: patch.yaml"), ("patch.yaml", &patch)]);
        let plan = SyncPlan::new(&Inventory::default(), &files);
        assert_eq!((plan.objects.len(), plan.problems.len()), (0, 1));
    }

    #[test]
    fn new_resources_that_kustomize_would_change_are_skipped() {
        let inventory = SyncPlan::new(&Inventory::default(), &[text_file("base/old.yaml", &["old"])]).target;
        for field in ["namespace: shop", "components: [../sign-in]"] {
            let mut files = checkout(&[
                ("base/kustomization.yaml", "resources: [web.yaml, old.yaml, ../common]"),
                ("common/kustomization.yaml", "bases: [../base]"),
                ("shop/kustomization.yaml", &format!("resources: [../base/, ./site.yaml]\n{field}")),
            ]);
            let paths =
                ["base/old.yaml", "base/web.yaml", "common/db.yaml", "shop/site.yaml", "shop/unlisted.yaml"];
            files.extend(paths.map(|path| text_file(path, &["new"])));
            let plan = SyncPlan::new(&inventory, &files);
            let applied: Vec<&str> = plan.objects.iter().map(|(path, _)| path.as_str()).collect();
            assert_eq!(applied, ["base/old.yaml", "shop/unlisted.yaml"], "{field}");
            assert_eq!(plan.problems.len(), 1, "{field}");
        }
    }

    #[test]
    fn only_failed_objects_are_tried_again() {
        let old = SyncPlan::new(&Inventory::default(), &[text_file("a.yaml", &["old"])]).target;
        let files = [text_file("a.yaml", &["one", "two"])];
        let plan = SyncPlan::new(&old, &files);
        let mut inventory = plan.target.clone();
        inventory.record_failure("a.yaml", plan.objects[1].1.id.clone());
        inventory.record_failure("a.yaml", old.files["a.yaml"].objects[0].clone());
        let retry = SyncPlan::new(&inventory, &files);
        let applied: Vec<&str> = retry.objects.iter().map(|(_, object)| object.id.name.as_str()).collect();
        assert_eq!(applied, ["two"]);
        assert_eq!(removed_names(&inventory, &retry), ["old"]);
        assert_eq!(inventory.merged_with(&retry.target), inventory);
        assert_eq!(retry.target, plan.target);

        inventory.forget_checksums();
        assert_eq!(SyncPlan::new(&inventory, &files).objects.len(), 2);
    }

    #[test]
    fn interrupted_synchronization_is_repeated() {
        let old = SyncPlan::new(&Inventory::default(), &[text_file("a.yaml", &["one"])]).target;
        let files = [text_file("a.yaml", &["two"])];
        let plan = SyncPlan::new(&old, &files);
        // The agent stops before it has saved `plan.target`.
        let interrupted = old.merged_with(&plan.target);
        assert_eq!(interrupted.objects().count(), 2);
        let plan = SyncPlan::new(&interrupted, &files);
        assert_eq!(plan.objects.len(), 1);
        assert_eq!(removed_names(&interrupted, &plan), ["one"]);
        // The same if the file has its old content again.
        let plan = SyncPlan::new(&interrupted, &[text_file("a.yaml", &["one"])]);
        assert_eq!((plan.objects.len(), removed_names(&interrupted, &plan)), (1, vec!["two".to_owned()]));
    }
}
