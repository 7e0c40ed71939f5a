//! Reports objects that worked with an earlier version and work differently now, each with the command that restores their
//! behaviour.

use apiserver::{ApiServer, RefusingLimitRange};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use machine_monitor::{
    ObjectFault, ObjectFaultFinder, ObjectFaultRegistry, ProblemKind, Remedy, RemedyCommand, UpdateImpact,
};
use parking_lot::Mutex;
use resources::rules::ingress_classes::{
    AdoptedClass, IngressOwner, KUBERNETES_PATH_MATCHING, PATH_MATCHING_ANNOTATION, ingress_class_name,
};
use resources::rules::traefik_middlewares::MIDDLEWARES_ANNOTATION;
use serde_json::json;
use store::{Kv, KvRecord, Revision, Store};

/// The version that began to match paths like Traefik, and to check the host names of status pages, also began to create this
/// Service. Its creation therefore marks the upgrade, without a clock.
const MARKER_KEY: &str = "/registry/core/services/kube-system/kube-dns";
/// A new cluster creates this object after the marker.
const PRIORITY_CLASS_KEY: &str = "/registry/scheduling.k8s.io/priorityclasses/system-node-critical";

/// Whether the cluster was created by a version whose status pages answered at any host name. A node without a replica does
/// not know that, and returns false.
pub fn has_accepted_any_host_name(kv: &dyn Kv) -> bool {
    kv.get(PRIORITY_CLASS_KEY).is_some_and(|record| is_older_than_marker(kv, &record))
}

fn is_older_than_marker(kv: &dyn Kv, record: &KvRecord) -> bool {
    kv.get(MARKER_KEY).is_some_and(|marker| record.create_revision < marker.create_revision)
}

pub fn report_changed_behaviour(
    api_server: ApiServer,
    store: Store,
    registry: &ObjectFaultRegistry,
) -> ObjectFaultFinder {
    let scan = Mutex::new(LimitRangeScan::default());
    registry.add_finder(move || {
        let mut faults = list_changed_ingresses(&store);
        let mut scan = scan.lock();
        scan.update(&store, || api_server.list_refusing_limit_ranges());
        faults.extend(scan.ranges.iter().map(describe_limit_range));
        faults
    })
}

/// Keeps its result until a LimitRange or a workload changes, because a scan decodes the workloads.
#[derive(Default)]
struct LimitRangeScan {
    revisions: Vec<Revision>,
    ranges: Vec<RefusingLimitRange>,
}

impl LimitRangeScan {
    fn update(&mut self, kv: &dyn Kv, list_ranges: impl FnOnce() -> Vec<RefusingLimitRange>) {
        let pages = ["/registry/core/limitranges/", "/registry/apps/"].map(|prefix| kv.list(prefix, None, 0));
        let revisions: Vec<_> =
            pages.iter().flat_map(|page| &page.records).map(|record| record.mod_revision).collect();
        if revisions != self.revisions {
            *self = Self { revisions, ranges: list_ranges() };
        }
    }
}

fn list_changed_ingresses(kv: &dyn Kv) -> Vec<ObjectFault> {
    let list = |prefix| kv.list(prefix, None, 0).records.into_iter();
    let classes = list("/registry/networking.k8s.io/ingressclasses/");
    let classes: Vec<IngressClass> =
        classes.filter_map(|record| serde_json::from_slice(&record.value).ok()).collect();
    list("/registry/networking.k8s.io/ingresses/")
        .filter(|record| is_older_than_marker(kv, record))
        .filter_map(|record| find_changed_path(&serde_json::from_slice(&record.value).ok()?, &classes))
        .collect()
}

fn find_changed_path(ingress: &Ingress, classes: &[IngressClass]) -> Option<ObjectFault> {
    let has_annotation =
        |name| ingress.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(name));
    let is_for_traefik = match AdoptedClass::of_ingress(ingress) {
        Some(class) => class == AdoptedClass::Traefik,
        None => has_annotation(MIDDLEWARES_ANNOTATION),
    };
    let is_served = ingress_class_name(ingress)
        .is_none_or(|name| IngressOwner::of_class(name, classes).is_served_by_nodes());
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let mut paths = rules.flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let has_prefix =
        paths.any(|path| path.path_type != "Exact" && path.path.as_ref().is_some_and(|text| text.len() > 1));
    if !(is_for_traefik && is_served && has_prefix) || has_annotation(PATH_MATCHING_ANNOTATION) {
        return None;
    }
    let (namespace, name) = (ingress.metadata.namespace.as_ref()?, ingress.metadata.name.as_ref()?);
    let fault = ObjectFault::new(ProblemKind::PathMatchingChanged, "Ingress", namespace, name);
    let command = fault
        .kubectl_command("annotate", "ingress")
        .arg(format!("{PATH_MATCHING_ANNOTATION}={KUBERNETES_PATH_MATCHING}"));
    let remedy = Remedy::new()
        .run("Restore the earlier matching", command)
        .advise("If the site works as it is, mute this problem.");
    let explanation = format!(
        "Since an upgrade, the Ingress {name} matches paths like Traefik. A path like /app also takes /apple, and a path like /api/ \
         does not take /api."
    );
    Some(fault.with_explanation(explanation).with_remedy(remedy).with_update_impact(UpdateImpact::Harmless))
}

fn describe_limit_range(
    RefusingLimitRange { namespace, name, workloads, violations }: &RefusingLimitRange,
) -> ObjectFault {
    let patch: Vec<_> = violations.keys().map(|path| json!({"op": "remove", "path": path})).collect();
    let command = RemedyCommand::kubectl(namespace, "patch limitrange")
        .arg(name)
        .words("--type json -p")
        .arg(json!(patch));
    let remedy = Remedy::new()
        .run("To accept these pods as they are, remove the bounds that they violate", command)
        .advise("To keep the bounds, correct the resources of the containers instead.");
    let workloads = Vec::from_iter(workloads.iter().map(String::as_str)).join(", ");
    ObjectFault::new(ProblemKind::LimitRangeRefusesPods, "LimitRange", namespace, name)
        .with_explanation(format!("The LimitRange {name} refuses new pods of {workloads}, so a drain or a rollout cannot replace their pods."))
        .with_remedy(remedy)
        .with_detail(Vec::from_iter(violations.values().map(String::as_str)).join("; "))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use store::{InMemoryKv, KvWrite, Precondition, Txn};

    use super::*;

    #[tokio::test]
    async fn limit_ranges_are_scanned_only_after_a_relevant_change() {
        let (kv, mut scan) = (InMemoryKv::default(), LimitRangeScan::default());
        for (resource, value, expected) in [
            ("core/limitranges", Some("1"), true),
            ("apps/deployments", Some("1"), true),
            ("core/pods", Some("1"), false),
            ("apps/deployments", Some("2"), true),
            ("core/limitranges", None, true),
        ] {
            let key = format!("/registry/{resource}/default/a");
            let write = KvWrite { key, precondition: Precondition::Any, value: value.map(Into::into) };
            kv.commit(Txn { writes: vec![write] }).await.unwrap();
            let mut is_scanned = false;
            scan.update(&kv, || {
                is_scanned = true;
                Vec::new()
            });
            assert_eq!(is_scanned, expected, "{resource} {value:?}");
        }
    }

    #[test]
    fn only_prefixes_of_ingresses_for_traefik_have_changed() {
        let class =
            |name, controller| json!({"metadata": {"name": name}, "spec": {"controller": controller}});
        let classes = json!([
            class("bramble", "bramble.io/ingress"),
            class("traefik", "traefik.io/ingress-controller")
        ]);
        let classes: Vec<IngressClass> = serde_json::from_value(classes).unwrap();
        let is_changed =
            |class: &str, annotations: Value, path_type: &str, path: &str, classes: &[IngressClass]| {
                let paths = json!([{"pathType": path_type, "path": path, "backend": {}}]);
                let ingress = json!({"metadata": {"namespace": "a", "name": "b", "annotations": annotations},
                "spec": {"ingressClassName": class, "rules": [{"http": {"paths": paths}}]}});
                find_changed_path(&serde_json::from_value(ingress).unwrap(), classes).is_some()
            };
        for (class, annotations, path_type, path, expected) in [
            ("traefik", json!({}), "Prefix", "/app", true),
            ("bramble", json!({MIDDLEWARES_ANNOTATION: "a"}), "ImplementationSpecific", "/api/", true),
            ("nginx", json!({MIDDLEWARES_ANNOTATION: "a"}), "Prefix", "/app", false),
            ("bramble", json!({}), "Prefix", "/app", false),
            ("traefik", json!({}), "Prefix", "/", false),
            ("traefik", json!({}), "Exact", "/app", false),
            ("traefik", json!({PATH_MATCHING_ANNOTATION: "kubernetes"}), "Prefix", "/app", false),
        ] {
            assert_eq!(
                is_changed(class, annotations, path_type, path, &classes[..1]),
                expected,
                "{class} {path}"
            );
        }
        assert!(
            !is_changed("traefik", json!({}), "Prefix", "/app", &classes),
            "Traefik itself serves the Ingress"
        );
    }
}
