//! Creates the objects that every namespace has: the service account `default`, and a ConfigMap with the
//! cluster's CA.

use k8s_openapi::{api::core::v1::Namespace, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde_json::{Value, json};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, WatchMetadata};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};

const DEFAULT_SERVICE_ACCOUNT: &str = "default";
const CA_CONFIG_MAP: &str = "kube-root-ca.crt";

pub(crate) static NAMESPACE_DEFAULTS_CONTROLLER: Controller = Controller {
    name: "namespace-defaults-controller",
    reconcile: |_, name, cx| reconcile_namespace_defaults(name, cx),
    kind: Some(Namespace::KIND),
    owns: &[],
    watches: &[
        &WatchMetadata { group: "", kind: "ServiceAccount", map: namespace_of_default_object },
        &WatchMetadata { group: "", kind: "ConfigMap", map: namespace_of_default_object },
    ],
};

/// Returns the namespace of a changed object if the object may have to be restored. A service account is only
/// restored after its deletion, because it can have any content.
fn namespace_of_default_object(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let name = change.object.name.as_deref().unwrap_or_default();
    if name == CA_CONFIG_MAP || (change.is_deleted && name == DEFAULT_SERVICE_ACCOUNT) {
        return vec![ObjectName::new("", change.object.namespace.as_deref().unwrap_or_default())];
    }
    Vec::new()
}

fn reconcile_namespace_defaults(namespace: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let active_namespace =
        cx.cluster.namespaces.get("", namespace).filter(|ns| ns.metadata.deletion_timestamp.is_none());
    let Some((kinds, namespace_object)) = cx.cluster.kinds.as_ref().zip(active_namespace) else {
        return ReconcileOutcome::default();
    };
    let account = ("ServiceAccount", DEFAULT_SERVICE_ACCOUNT, json!({}));
    let description = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as \
        the internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of \
        Kubernetes clusters.";
    let annotations = json!({"kubernetes.io/description": description});
    let ca_config_map = (
        "ConfigMap",
        CA_CONFIG_MAP,
        json!({"data": {"ca.crt": cx.config.ca_pem}, "metadata": {"annotations": annotations}}),
    );
    let default_objects = [Some(account), (!cx.config.ca_pem.is_empty()).then_some(ca_config_map)];
    let create_or_correct = |(kind, name, mut object): (&str, &str, Value)| {
        let id = kinds.find("v1", kind)?;
        (object["apiVersion"], object["kind"]) = ("v1".into(), kind.into());
        (object["metadata"]["name"], object["metadata"]["namespace"]) = (name.into(), namespace.into());
        match cx.cluster.metadata.get_by_name(id, namespace, name) {
            None => Some(ApiWrite::CreateIfAbsent { kind: id, namespace: namespace.to_owned(), object }),
            Some(entry) if name == CA_CONFIG_MAP => {
                let patch = json!({"data": object["data"]});
                Some(ApiWrite::EnsureFields { target: TargetObject::from_entry(entry), patch })
            }
            Some(_) => None,
        }
    };
    let message = "Another client keeps changing the ConfigMap kube-root-ca.crt, so it is restored less and less \
        often. Exclude it from what that client manages.";
    ReconcileOutcome::new(default_objects.into_iter().flatten().filter_map(create_or_correct).collect())
        .with_rewrite_backoff(NAMESPACE_DEFAULTS_CONTROLLER.name, namespace_object, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::kind::{KindInfo, Kinds};
    use crate::framework::controller::ReconcileKey;
    use crate::testing::{SimulatedApi, run_reconcile, test_config};
    use k8s_openapi::api::core::v1::{ConfigMap, ServiceAccount};
    use kube_core::ApiResource;
    use tokio::time::Instant;

    fn written_objects(sim: &SimulatedApi) -> Vec<String> {
        let config = crate::ControllerManagerConfig { ca_pem: "PEM".into(), ..test_config() };
        let (key, now) = (ReconcileKey::new(&NAMESPACE_DEFAULTS_CONTROLLER, "", "home"), Instant::now());
        let outcome = run_reconcile(&sim.cluster_state(now), &key, &config, now, 1);
        let name = |write: &ApiWrite| match write {
            ApiWrite::CreateIfAbsent { object, .. } => {
                object["metadata"]["name"].as_str().unwrap().to_owned()
            }
            ApiWrite::EnsureFields { patch, .. } => patch.to_string(),
            write => panic!("{write:?}"),
        };
        outcome.writes.iter().map(name).collect()
    }

    #[test]
    fn namespace_gets_defaults_until_it_is_deleted() {
        let mut sim = SimulatedApi::new();
        let info = |resource| KindInfo { resource, namespaced: true };
        sim.kinds.push(info(ApiResource::erase::<ServiceAccount>(&())));
        sim.kinds.push(info(ApiResource::erase::<ConfigMap>(&())));
        assert!(written_objects(&sim).is_empty());
        sim.add::<Namespace>(json!({"metadata": {"name": "home"}}));
        assert_eq!(written_objects(&sim), ["default", "kube-root-ca.crt"]);
        let kind = Kinds::find(&sim.kinds, "v1", "ServiceAccount").unwrap();
        sim.create(kind, json!({"metadata": {"name": "default", "namespace": "home"}})).unwrap();
        assert_eq!(written_objects(&sim), ["kube-root-ca.crt"]);
        let kind = Kinds::find(&sim.kinds, "v1", "ConfigMap").unwrap();
        sim.create(kind, json!({"metadata": {"name": "kube-root-ca.crt", "namespace": "home"}})).unwrap();
        assert_eq!(written_objects(&sim), ["{\"data\":{\"ca.crt\":\"PEM\"}}"], "other contents are replaced");
        sim.edit::<Namespace>("", "home", |ns| {
            ns["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z")
        });
        assert!(written_objects(&sim).is_empty());
    }
}
