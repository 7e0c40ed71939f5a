//! Finds everything in a backup that belongs to one namespace.

use std::collections::BTreeSet;

use resources::{array_at, str_at};

use crate::object::{
    CLAIMS, DEFINITIONS, HELM_CHARTS, HELM_GROUP, NAMESPACES, RBAC_GROUP, STORAGE_CLASSES, StateObject,
    StoredKey, VOLUMES,
};
use crate::state::ClusterObjects;

/// Where pods, workloads and CronJobs have the spec of a pod.
const POD_SPEC_POINTERS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];

pub struct SavedNamespace {
    pub name: String,
    /// The Namespace and its objects, without the derived objects.
    pub(crate) objects: Vec<StateObject>,
    /// The objects outside of the namespace that its applications need.
    pub(crate) dependencies: Vec<StateObject>,
    pub(crate) volumes: Vec<StateObject>,
    /// The claims of each pod and of each template of pods.
    pub(crate) claim_groups: BTreeSet<Vec<String>>,
    pub(crate) unreadable: Vec<StoredKey>,
}

impl SavedNamespace {
    /// Returns `None` if the namespace was absent or was being deleted.
    pub fn extract(state: &ClusterObjects, name: &str) -> Option<Self> {
        let namespace = state.find(NAMESPACES, "", name).filter(|namespace| !namespace.is_being_deleted())?;
        let (mut objects, mut claim_groups, mut unreadable) = (vec![namespace], BTreeSet::new(), Vec::new());
        for key in state.keys().filter(|key| key.namespace == name) {
            let Some(object) = state.get(key) else {
                unreadable.push(key.clone());
                continue;
            };
            claim_groups.insert(list_claims(&object));
            // A deleted claim works for as long as its pod runs.
            if !state.is_derived(&object) && (!object.is_being_deleted() || object.is(CLAIMS)) {
                objects.push(object);
            }
        }
        let claims = objects.iter().filter(|object| object.is(CLAIMS));
        let volumes: Vec<_> =
            claims.filter_map(|claim| state.find(VOLUMES, "", claim.text("/spec/volumeName"))).collect();
        let mut dependencies = find_dependencies(state, name, &objects);
        dependencies
            .retain(|dependency| objects.iter().chain(&volumes).all(|object| object.key != dependency.key));
        Some(Self { name: name.to_owned(), objects, dependencies, volumes, claim_groups, unreadable })
    }

    pub(crate) fn contains(&self, key: &StoredKey) -> bool {
        self.objects.iter().any(|object| object.key == *key) || self.unreadable.contains(key)
    }
}

fn list_claims(object: &StateObject) -> Vec<String> {
    let volumes =
        POD_SPEC_POINTERS.iter().flat_map(|spec| array_at(&object.value, &format!("{spec}/volumes")));
    volumes
        .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
        .map(str::to_owned)
        .collect()
}

fn find_dependencies(state: &ClusterObjects, namespace: &str, objects: &[StateObject]) -> Vec<StateObject> {
    let is_own_binding = |object: &StateObject| {
        let subjects = array_at(&object.value, "/subjects");
        object.key.group == RBAC_GROUP
            && !subjects.is_empty()
            && subjects.iter().all(|subject| subject["namespace"] == namespace)
    };
    let related: Vec<_> = (state.select(|key| key.namespace != namespace))
        .filter(|object| object.release_namespace() == Some(namespace) || is_own_binding(object))
        .collect();
    let mut keys: BTreeSet<_> = objects.iter().chain(&related).flat_map(list_references).collect();
    keys.extend(related.into_iter().map(|object| object.key));
    let dependencies = keys.iter().filter_map(|key| state.get(key));
    dependencies
        .filter(|object| !state.is_derived(object) && !object.is_being_deleted() && !object.is_finished())
        .collect()
}

/// Most of the returned keys do not exist.
fn list_references(object: &StateObject) -> Vec<StoredKey> {
    let StoredKey { namespace, group, plural, name } = &object.key;
    let mut keys = vec![StoredKey::new(DEFINITIONS, "", &format!("{plural}.{group}"))];
    for spec in POD_SPEC_POINTERS {
        let class = object.text(&format!("{spec}/priorityClassName"));
        keys.push(StoredKey::new(("scheduling.k8s.io", "priorityclasses"), "", class));
    }
    let role = &object.value["roleRef"];
    keys.extend(match object.key.resource() {
        CLAIMS => Some(StoredKey::new(STORAGE_CLASSES, "", object.text("/spec/storageClassName"))),
        HELM_CHARTS => Some(StoredKey::new((HELM_GROUP, "helmchartconfigs"), namespace, name)),
        (RBAC_GROUP, _) if role["kind"] == "Role" => {
            Some(StoredKey::new((RBAC_GROUP, "roles"), namespace, str_at(role, "/name")))
        }
        (RBAC_GROUP, _) => Some(StoredKey::new((RBAC_GROUP, "clusterroles"), "", str_at(role, "/name"))),
        _ => None,
    });
    keys
}
