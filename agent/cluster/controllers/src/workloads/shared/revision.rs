//! Manages ControllerRevisions: the earlier pod templates of DaemonSets and StatefulSets. They tell old pods
//! from new ones and allow a rollback.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{apps::v1::ControllerRevision, core::v1::PodTemplateSpec},
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, ObjectMeta},
        runtime::RawExtension,
    },
};
use serde_json::{Value, json};

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::write::{ApiWrite, TargetObject};
use crate::selector;
use crate::workloads::deployment::{LAST_APPLIED_ANNOTATION, REVISION_ANNOTATION};
use crate::workloads::shared::generated_names::pod_template_hash;
use crate::workloads::shared::ownership::{self, owner_reference};
use crate::workloads::shared::pod_template;

/// The label that says to which revision an object belongs.
pub(crate) const CONTROLLER_REVISION_HASH_LABEL: &str = "controller-revision-hash";

/// Manages the revisions of one DaemonSet or StatefulSet.
pub(crate) struct RevisionManager<'a, K> {
    pub(crate) object: &'a K,
    pub(crate) template: &'a PodTemplateSpec,
    pub(crate) selector: &'a LabelSelector,
    pub(crate) collision_count: i32,
    pub(crate) history_limit: Option<i32>,
    /// Whether old revisions that pods still use count towards the limit, as they do for a DaemonSet.
    pub(crate) counts_used_revisions: bool,
    /// The label in which the revisions store their hash.
    pub(crate) hash_label: &'static str,
}

/// The revisions of one object, the oldest first.
pub(crate) struct RevisionHistory<'a> {
    pub(crate) revisions: Vec<&'a ControllerRevision>,
    /// The revision of the current template.
    pub(crate) current: Option<&'a ControllerRevision>,
}

/// What has to happen before pods can be compared with the current revision.
pub(crate) enum RevisionAction {
    /// The current template already has the newest revision.
    UpToDate,
    /// A revision has to be created, or to get a new number.
    Write(Box<ApiWrite>),
    /// Another object already has the name for the next revision, so the collision count has to increase.
    NameCollision,
}

pub(crate) fn revision_name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

/// Returns the revision to which an object belongs, according to its label.
pub(crate) fn revision_label(meta: &ObjectMeta) -> Option<&str> {
    meta.labels.as_ref()?.get(CONTROLLER_REVISION_HASH_LABEL).map(String::as_str)
}

/// Returns the data of a revision: a patch that restores the template. `kubectl rollout undo` applies it.
fn template_patch(template: &PodTemplateSpec) -> Value {
    let mut template = serde_json::to_value(template).unwrap_or_default();
    template["$patch"] = json!("replace");
    json!({ "spec": { "template": template } })
}

pub(crate) fn revision_template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    api_client::convert_json(revision.data.as_ref()?.0.pointer("/spec/template")?).ok()
}

impl<'a, K: TypedKind> RevisionManager<'a, K> {
    fn owner_uid(&self) -> &str {
        self.object.meta().uid.as_deref().unwrap_or_default()
    }

    /// Adopts matching revisions that have no controller.
    pub(crate) fn adopt_revisions(&self, cluster: &ClusterState) -> Vec<ApiWrite> {
        let namespace = self.object.meta().namespace.as_deref().unwrap_or_default();
        let revisions = cluster.controller_revisions.in_namespace(namespace);
        let selected_revisions = revisions.filter(|r| {
            selector::non_empty_selector_matches(Some(self.selector), r.metadata.labels.as_ref())
        });
        ownership::claim_objects(selected_revisions, self.selector, &owner_reference(self.object), |_| true)
    }

    pub(crate) fn history(&self, cluster: &'a ClusterState) -> RevisionHistory<'a> {
        let namespace = self.object.meta().namespace.as_deref();
        let mut revisions: Vec<&ControllerRevision> = cluster
            .controller_revisions
            .all()
            .filter(|r| r.metadata.namespace.as_deref() == namespace)
            .filter(|r| {
                ownership::is_controlled_by(&r.metadata, self.owner_uid())
                    && r.metadata.deletion_timestamp.is_none()
            })
            .collect();
        revisions
            .sort_by(|a, b| a.revision.cmp(&b.revision).then_with(|| a.metadata.name.cmp(&b.metadata.name)));
        let has_template = |r: &&&ControllerRevision| revision_template(r).as_ref() == Some(self.template);
        // Normalizing is expensive and rarely needed, so compare the original templates first.
        let current = revisions.iter().rev().find(has_template).copied().or_else(|| {
            let normalized_template = pod_template::normalize_pod_template(self.template);
            let normalize_revision = |r: &ControllerRevision| {
                revision_template(r).as_ref().map(pod_template::normalize_pod_template)
            };
            revisions
                .iter()
                .rev()
                .find(|r| normalize_revision(r).as_ref() == Some(&normalized_template))
                .copied()
        });
        RevisionHistory { revisions, current }
    }

    /// Determines what has to happen so that the current template has the newest revision.
    pub(crate) fn next_action(
        &self,
        history: &RevisionHistory<'_>,
        cluster: &ClusterState,
    ) -> RevisionAction {
        let newest = history.revisions.last().map_or(0, |r| r.revision);
        match history.current {
            None => {
                let revision = self.new_revision(newest + 1);
                let meta = &revision.metadata;
                let (namespace, name) =
                    (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
                if cluster.controller_revisions.get(namespace, name).is_some() {
                    return RevisionAction::NameCollision;
                }
                RevisionAction::Write(Box::new(ApiWrite::create(revision)))
            }
            // The template was changed back to an earlier one, whose revision becomes the newest.
            Some(r) if r.revision < newest => {
                let revision = ControllerRevision { revision: newest + 1, ..r.clone() };
                RevisionAction::Write(Box::new(ApiWrite::update(revision)))
            }
            Some(_) => RevisionAction::UpToDate,
        }
    }

    fn new_revision(&self, number: i64) -> ControllerRevision {
        let meta = self.object.meta();
        let hash = pod_template_hash(self.template, self.collision_count);
        let mut labels: BTreeMap<String, String> =
            self.template.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
        labels.extend(self.selector.match_labels.clone().unwrap_or_default());
        let mut annotations = meta.annotations.clone().unwrap_or_default();
        annotations.retain(|key, _| ![LAST_APPLIED_ANNOTATION, REVISION_ANNOTATION].contains(&key.as_str()));
        labels.insert(self.hash_label.to_owned(), hash.clone());
        ControllerRevision {
            metadata: ObjectMeta {
                name: Some(format!("{}-{hash}", meta.name.as_deref().unwrap_or_default())),
                namespace: meta.namespace.clone(),
                labels: Some(labels),
                annotations: Some(annotations).filter(|map| !map.is_empty()),
                owner_references: Some(vec![owner_reference(self.object)]),
                ..ObjectMeta::default()
            },
            data: Some(RawExtension(template_patch(self.template))),
            revision: number,
        }
    }

    /// Deletes the oldest revisions beyond the history limit. Keeps the current one, and those for which
    /// `is_used` returns `true`.
    pub(crate) fn delete_old_revisions(
        &self,
        history: &RevisionHistory<'_>,
        is_used: &dyn Fn(&ControllerRevision) -> bool,
    ) -> Vec<ApiWrite> {
        let current_uid = history.current.and_then(|r| r.metadata.uid.as_deref());
        let is_current =
            |r: &ControllerRevision| current_uid.is_some() && r.metadata.uid.as_deref() == current_uid;
        let old_revisions: Vec<_> = history
            .revisions
            .iter()
            .filter(|r| !is_current(r) && (self.counts_used_revisions || !is_used(r)))
            .collect();
        let limit = usize::try_from(self.history_limit.unwrap_or(10)).unwrap_or(usize::MAX);
        let surplus_count = old_revisions.len().saturating_sub(limit);
        old_revisions
            .into_iter()
            .filter(|r| !is_used(r))
            .take(surplus_count)
            .map(|r| ApiWrite::delete(TargetObject::from_object(*r)))
            .collect()
    }
}
