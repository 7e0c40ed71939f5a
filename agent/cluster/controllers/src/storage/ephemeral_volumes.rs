//! Creates the claims for generic ephemeral volumes of pods. The garbage collector deletes them together with
//! the pod.

use api_client::ApiEvent;
use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, Pod, Volume},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::pod;
use crate::workloads::shared::ownership::{self, is_namespace_terminating, owner_reference};

const COMPONENT: &str = "ephemeral_volume";

/// Creates the claims of generic ephemeral volumes. Keys contain the pod's name.
pub(crate) static EPHEMERAL_VOLUME_CONTROLLER: Controller = Controller {
    name: "ephemeral-volume-controller",
    reconcile: reconcile_ephemeral_volumes,
    kind: None,
    owns: &[],
    watches: &[&Watch(pods_with_ephemeral_volumes), &Watch(pod_of_claim)],
};

fn pods_with_ephemeral_volumes(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    names_of(Some(change.object).filter(|p| generic_ephemeral_volumes(p).next().is_some()))
}

fn pod_of_claim(change: &ObjectChange<'_, PersistentVolumeClaim>) -> Vec<ObjectName> {
    Vec::from_iter(ObjectName::of_managing_controller(&change.object.metadata, "Pod"))
}

fn generic_ephemeral_volumes(p: &Pod) -> impl Iterator<Item = &Volume> {
    let volumes = p.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| volume.ephemeral.is_some())
}

/// Creates the claims that a pod does not have yet.
fn reconcile_ephemeral_volumes(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let Some(p) = cx.cluster.pods.get(namespace, name) else { return ReconcileOutcome::default() };
    if p.metadata.deletion_timestamp.is_some()
        || pod::is_pod_finished(p)
        || is_namespace_terminating(cx.cluster, namespace)
    {
        return ReconcileOutcome::default();
    }
    ReconcileOutcome::new(
        generic_ephemeral_volumes(p).filter_map(|volume| create_ephemeral_claim(p, volume, cx)).collect(),
    )
}

fn create_ephemeral_claim(p: &Pod, volume: &Volume, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let name = volume.persistent_volume_claim.as_ref()?.claim_name.clone();
    let namespace = p.metadata.namespace.as_deref().unwrap_or_default();
    let new_failure_event =
        |message: String| ApiEvent::warning(COMPONENT, p, "FailedEphemeralVolume", message);
    if let Some(existing_claim) = cx.cluster.persistent_volume_claims.get(namespace, &name) {
        let is_own = ownership::is_controlled_by(
            &existing_claim.metadata,
            p.metadata.uid.as_deref().unwrap_or_default(),
        );
        let message = format!("PVC {namespace}/{name} was not created for the pod (pod is not owner)");
        return (!is_own).then(|| ApiWrite::RecordEvent(new_failure_event(message)));
    }
    let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
    let template_metadata = template.metadata.clone().unwrap_or_default();
    let claim = PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: p.metadata.namespace.clone(),
            labels: template_metadata.labels,
            annotations: template_metadata.annotations,
            owner_references: Some(vec![owner_reference(p)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    };
    let failure_event = new_failure_event(format!("ephemeral volume {}: create PVC: ", volume.name));
    Some(ApiWrite::Create { object: claim.wrap(), success_event: None, failure_event: Some(failure_event) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ControllerFixture;
    use serde_json::json;

    #[test]
    fn claim_is_created_for_ephemeral_volume() {
        let mut fixture = ControllerFixture::new(&[&EPHEMERAL_VOLUME_CONTROLLER]);
        let template = json!({"metadata": {"labels": {"type": "scratch"}}, "spec": {"accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}}});
        fixture
            .sim
            .add::<Pod>(json!({"metadata": {"name": "a", "namespace": "default"}, "spec": {"containers": [],
            "volumes": [{"name": "data", "ephemeral": {"volumeClaimTemplate": template}}]}}));
        fixture.reconcile_until_idle();
        let claims = fixture.sim.all::<PersistentVolumeClaim>();
        let [claim] = claims.as_slice() else { panic!("{claims:?}") };
        assert_eq!(claim.metadata.name.as_deref(), Some("a-data"));
        assert_eq!(claim.metadata.labels.as_ref().unwrap()["type"], "scratch");
        let pod = fixture.sim.get::<Pod>("default", "a").unwrap();
        assert!(ownership::is_controlled_by(&claim.metadata, pod.metadata.uid.as_deref().unwrap()));
    }
}
