//! The service account token controller: gets tokens for Secrets that were created before their service
//! account.
//!
//! The API server signs the tokens. It adds one to each new Secret of type
//! `kubernetes.io/service-account-token`, and to those without a token when they are updated. So an update
//! without changes is enough, and no controller needs the signing key.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::framework::controller::{Controller, ObjectChange, ObjectName, WatchMetadata};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};

/// Keys contain the uid of a Secret instead of its name.
pub(crate) static SERVICE_ACCOUNT_TOKEN_CONTROLLER: Controller = Controller {
    name: "serviceaccount-token-controller",
    reconcile: |_, uid, cx| request_token(uid, cx),
    kind: None,
    owns: &[],
    watches: &[
        &WatchMetadata { group: "", kind: "Secret", map: secret_without_token },
        &WatchMetadata { group: "", kind: "ServiceAccount", map: secrets_of_account },
    ],
};

fn secret_without_token(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let uid = change.object.uid.as_deref().filter(|uid| change.cluster.missing_tokens.contains_key(*uid));
    uid.map(|uid| ObjectName::new("", uid)).into_iter().collect()
}

fn secrets_of_account(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let missing_tokens = change.cluster.missing_tokens.iter();
    let account_secrets = missing_tokens.filter(|(_, account)| change.object.name.as_ref() == Some(*account));
    account_secrets.map(|(uid, _)| ObjectName::new("", uid)).collect()
}

fn request_token(uid: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let cluster = cx.cluster;
    let account_and_secret = cluster.missing_tokens.get(uid).zip(cluster.metadata.get(uid));
    let update = account_and_secret.and_then(|(account, secret)| {
        let accounts = cluster.kinds.as_ref()?.find("v1", "ServiceAccount")?;
        cluster.metadata.get_by_name(accounts, &secret.namespace, account)?;
        let patch = json!({"metadata": {"uid": uid}});
        Some(ApiWrite::Patch { target: TargetObject::from_entry(secret), patch, success_event: None })
    });
    ReconcileOutcome::new(update.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
    use kube_core::ApiResource;
    use tokio::time::Instant;

    use super::*;
    use crate::cache::cluster_state::{ACCOUNT_NAME_ANNOTATION, ACCOUNT_UID_ANNOTATION, Diff};
    use crate::cache::kind::{KindInfo, Object};
    use crate::framework::controller::{ReconcileKey, keys_to_reconcile};
    use crate::testing::{SimulatedApi, parse_object, run_reconcile, test_config};

    #[test]
    fn secret_is_updated_once_its_account_exists() {
        let mut sim = SimulatedApi::new();
        for resource in [ApiResource::erase::<Secret>(&()), ApiResource::erase::<ServiceAccount>(&())] {
            sim.kinds.push(KindInfo { resource, namespaced: true });
        }
        let kind = |sim: &SimulatedApi, name: &str| sim.kinds.find("v1", name).unwrap();
        let (secrets, accounts) = (kind(&sim, "Secret"), kind(&sim, "ServiceAccount"));
        let with_annotations = |name: &str, annotations| json!({"metadata": {"name": name, "namespace": "home", "annotations": annotations}});
        let early_secret = with_annotations("early", json!({ACCOUNT_NAME_ANNOTATION: "robot"}));
        let complete_annotations = json!({ACCOUNT_NAME_ANNOTATION: "robot", ACCOUNT_UID_ANNOTATION: "u"});
        sim.create(secrets, early_secret).unwrap();
        sim.create(secrets, with_annotations("filled", complete_annotations)).unwrap();
        sim.create(secrets, with_annotations("other", json!({}))).unwrap();
        // Returns the names of the Secrets that are updated after a change of the service account.
        let updated_secrets = |sim: &SimulatedApi, account: Object| -> Vec<String> {
            let (cluster, now) = (sim.cluster_state(Instant::now()), Instant::now());
            let diff = Diff { old: None, new: Some(account) };
            let keys = keys_to_reconcile(&[&SERVICE_ACCOUNT_TOKEN_CONTROLLER], &cluster, &diff);
            let writes = |key: &ReconcileKey| run_reconcile(&cluster, key, &test_config(), now, 1).writes;
            let name = |write: ApiWrite| match write {
                ApiWrite::Patch { target, .. } => target.name,
                write => panic!("{write:?}"),
            };
            keys.iter().flat_map(writes).map(name).collect()
        };
        let account = json!({"metadata": {"name": "robot", "namespace": "home"}});
        assert!(updated_secrets(&sim, parse_object(accounts, account.clone())).is_empty());
        let account = sim.create(accounts, account).unwrap();
        assert_eq!(updated_secrets(&sim, parse_object(accounts, account)), ["early"]);
    }
}
