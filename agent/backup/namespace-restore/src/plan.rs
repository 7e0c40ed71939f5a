//! Decides what a restore does with each object.

pub(crate) mod claims;
mod filling;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use agent_socket::NamespacePlanStep;
use resources::str_at;
use serde_json::Value;

use self::claims::{PlannedHostVolume, PlannedVolume, RestorableVolumes};
use crate::error::{NamespaceRestoreError, Result};
use crate::marker::RestoreMarker;
use crate::object::{CLAIMS, DEFINITIONS, HELM_CHARTS, HELM_GROUP, JOBS, NAMESPACES, PODS, StateObject};
use crate::saved::SavedNamespace;
use crate::state::ClusterObjects;

const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];
const MANIFEST_ANNOTATION: &str = "bramble.io/manifest";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectAction {
    Create,
    Change,
    Unchanged,
}

pub(crate) struct PlannedObject {
    pub saved: StateObject,
    pub manifest: Value,
    pub action: ObjectAction,
}

#[derive(Default)]
pub struct NamespacePlan {
    pub namespace: String,
    /// In the order of their writes.
    pub(crate) objects: Vec<PlannedObject>,
    pub(crate) deletions: Vec<StateObject>,
    /// These objects stay, so they must lose their owners before the garbage collector sees the deletions.
    pub(crate) orphans: Vec<StateObject>,
    /// These PersistentVolumes still refer to a deleted claim, and will be bound to its successor.
    pub(crate) released_volumes: Vec<StateObject>,
    pub volumes: Vec<PlannedVolume>,
    pub host_volumes: Vec<PlannedHostVolume>,
    /// The marker of an unfinished restore.
    pub marker: Option<RestoreMarker>,
    /// What the user is shown, except for `volumes`.
    pub steps: Vec<NamespacePlanStep>,
}

impl NamespacePlan {
    pub fn new(
        saved: &SavedNamespace,
        present: &ClusterObjects,
        sources: &RestorableVolumes<'_>,
    ) -> Result<Self> {
        let name = saved.name.as_str();
        if SYSTEM_NAMESPACES.contains(&name) {
            return Err(NamespaceRestoreError::SystemNamespace(name.to_owned()));
        }
        let mut plan = Self::begin(name, present)?;
        for object in saved.objects.iter().filter(|object| !object.is(CLAIMS)) {
            plan.add_own_object(object, present);
        }
        saved.dependencies.iter().for_each(|object| plan.add_dependency(object, saved, present));
        plan.add_claims(saved, present, sources)?;
        plan.add_deletions(saved, present);
        for key in &saved.unreadable {
            let note = "it is damaged in the backup".to_owned();
            plan.steps.push(NamespacePlanStep { action: "skip".to_owned(), object: key.to_string(), note });
        }
        Ok(plan.into_sorted())
    }

    fn begin(name: &str, present: &ClusterObjects) -> Result<Self> {
        // Stopping the pods would complete the deletion of a claim, which can erase its data.
        let claims = present.select(|key| key.namespace == name && key.resource() == CLAIMS);
        let mut containers = present.find(NAMESPACES, "", name).into_iter().chain(claims);
        if let Some(object) =
            containers.find(|object| object.is_being_deleted() && !present.is_derived(object))
        {
            return Err(NamespaceRestoreError::BeingDeleted(object.to_string()));
        }
        Ok(Self { namespace: name.to_owned(), marker: RestoreMarker::find(present, name), ..Self::default() })
    }

    fn into_sorted(mut self) -> Self {
        self.objects.sort_by_key(|object| object.saved.key.write_order());
        self.steps.sort_by(|a, b| a.action.cmp(&b.action));
        self
    }

    pub fn has_changes(&self) -> bool {
        self.marker.is_some()
            || !self.volumes.is_empty()
            || !self.host_volumes.is_empty()
            || self.is_destructive()
            || self.has_action(ObjectAction::Create)
    }

    /// Whether the restore replaces or deletes something.
    pub fn is_destructive(&self) -> bool {
        !self.deletions.is_empty()
            || self.has_action(ObjectAction::Change)
            || self.volumes.iter().any(|volume| volume.replaces_data)
    }

    /// Whether the namespace will still differ from the backup.
    pub fn has_exceptions(&self) -> bool {
        self.steps.iter().any(|step| matches!(&*step.action, "keep" | "skip"))
    }

    fn has_action(&self, action: ObjectAction) -> bool {
        self.objects.iter().any(|object| object.action == action)
    }

    fn add_step(&mut self, action: &str, object: &StateObject, note: &str) {
        let object = match object.key.namespace.as_str() {
            other if !other.is_empty() && other != self.namespace => format!("{object} in {other}"),
            _ => object.to_string(),
        };
        self.steps.push(NamespacePlanStep { action: action.to_owned(), object, note: note.to_owned() });
    }

    fn add_write(&mut self, saved: &StateObject, manifest: Value, present: Option<&StateObject>, note: &str) {
        let action = match present {
            None => ObjectAction::Create,
            Some(present) if present.matches_manifest(&manifest) => ObjectAction::Unchanged,
            Some(_) => ObjectAction::Change,
        };
        let note = match saved.annotation(MANIFEST_ANNOTATION) {
            _ if saved.is(HELM_CHARTS) && saved.text("/spec/version").is_empty() => {
                "Helm then upgrades the release to the chart's newest version".to_owned()
            }
            _ if saved.is(HELM_CHARTS) => "Helm then applies the chart again".to_owned(),
            Some(file) if note.is_empty() => format!("its manifest {file} is not restored"),
            _ => note.to_owned(),
        };
        match action {
            ObjectAction::Create => self.add_step("create", saved, &note),
            ObjectAction::Change => self.add_step("change", saved, &note),
            ObjectAction::Unchanged => {}
        }
        self.objects.push(PlannedObject { saved: saved.clone(), manifest, action });
    }

    fn add_own_object(&mut self, saved: &StateObject, state: &ClusterObjects) {
        let manifest = saved.to_manifest();
        match state.get(&saved.key).filter(|object| !object.is_being_deleted()) {
            None if saved.is_finished() => {
                self.add_step("skip", saved, "it had finished, and must not run again")
            }
            Some(present)
                if present.is(JOBS)
                    || (present.is_finished() && present.text("/spec/restartPolicy") != "Always") => {}
            Some(present) if present.is(HELM_CHARTS) && self.is_of_other_release(&present) => {
                if !present.matches_manifest(&manifest) {
                    self.add_step("keep", saved, "it has changed, but installs into another namespace");
                }
            }
            // A pod that should always run has been evicted.
            present => self.add_write(saved, manifest, present.filter(|pod| !pod.is_finished()).as_ref(), ""),
        }
    }

    fn is_of_other_release(&self, object: &StateObject) -> bool {
        object.release_namespace().is_some_and(|namespace| namespace != self.namespace)
    }

    /// Other namespaces may use a dependency, so an existing dependency is never changed.
    fn add_dependency(&mut self, object: &StateObject, saved: &SavedNamespace, state: &ClusterObjects) {
        let (manifest, namespace) = (object.to_manifest(), &object.key.namespace);
        let has_namespace = namespace.is_empty()
            || state.find(NAMESPACES, "", namespace).is_some()
            || saved.dependencies.iter().any(|other| other.is(NAMESPACES) && other.key.name == *namespace);
        match state.get(&object.key) {
            Some(present) if present.matches_manifest(&manifest) => {
                self.add_write(object, manifest, Some(&present), "")
            }
            Some(_) if object.key.group == HELM_GROUP => self.add_step(
                "keep",
                object,
                "it has changed since, and Helm applies those changes at its next run",
            ),
            Some(_) if object.release_namespace() == Some(&self.namespace) => {
                self.add_step("keep", object, "it has changed, but is outside of the namespace")
            }
            Some(_) => {}
            // A workload could start without its data.
            None if !has_namespace
                || object.is(CLAIMS)
                || object.is(PODS)
                || matches!(&*object.key.group, "apps" | "batch") =>
            {
                self.add_step("skip", object, "restore its namespace too")
            }
            None if object.is(DEFINITIONS) => {
                self.add_write(object, manifest, None, "its objects also need their operator")
            }
            None => self.add_write(object, manifest, None, "outside of the namespace"),
        }
    }

    fn add_deletions(&mut self, saved: &SavedNamespace, state: &ClusterObjects) {
        let objects: Vec<_> = state.select(|key| key.namespace == saved.name).collect();
        for object in
            objects.iter().filter(|object| !saved.contains(&object.key) && !state.is_derived(object))
        {
            let reason = match object.annotation(MANIFEST_ANNOTATION) {
                _ if object.is(CLAIMS) => Some("a restore deletes no claim".to_owned()),
                _ if object.is_being_deleted() || !object.owners().is_empty() => continue,
                _ if object.is(PODS) => None,
                Some(file) => Some(format!("it is in the manifest {file}")),
                _ if self.is_of_other_release(object) => {
                    Some("its release is in another namespace".to_owned())
                }
                _ if object.has_risky_finalizer() => Some("its finalizer may delete data".to_owned()),
                _ => None,
            };
            match reason {
                Some(reason) => self.add_step("keep", object, &format!("it is newer, but {reason}")),
                None => {
                    self.add_step("delete", object, "");
                    self.deletions.push(object.clone());
                }
            }
        }
        self.deletions.sort_by_key(|object| std::cmp::Reverse(object.key.write_order()));
        let mut owners: Vec<&str> = self.deletions.iter().map(StateObject::uid).collect();
        let mut visited = BTreeSet::new();
        while let Some(uid) = owners.pop() {
            let is_dependent =
                |object: &&StateObject| object.owners().iter().any(|owner| str_at(owner, "/uid") == uid);
            for object in objects.iter().filter(is_dependent).filter(|object| visited.insert(object.uid())) {
                let has_data = if object.is(CLAIMS) {
                    !state.is_derived(object)
                } else {
                    !object.is(PODS) && object.has_risky_finalizer()
                };
                match has_data || saved.contains(&object.key) {
                    true => self.orphans.push(object.clone()),
                    false => owners.push(object.uid()),
                }
            }
        }
    }
}
