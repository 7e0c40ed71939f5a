//! Finds the custom resources whose condition `Ready` stays `False`, such as a Certificate of cert-manager. Nodes may not
//! read custom resources, so the leader searches its replica whenever its report is requested.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use machine_monitor::ObjectFault;
use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::Value;
use store::Kv;

/// `PLURAL.GROUP` follows.
const DEFINITION_KEY_PREFIX: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";
/// An installation or the issuance of a certificate normally ends within this time.
const UNREADY_DELAY: SignedDuration = SignedDuration::from_mins(5);

/// The fields that matter. Objects with another structure are skipped.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CustomObject {
    kind: String,
    metadata: CustomMetadata,
    spec: CustomSpec,
    status: CustomStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CustomMetadata {
    namespace: String,
    name: String,
    creation_timestamp: Option<Time>,
    deletion_timestamp: Option<Time>,
    owner_references: Vec<OwnerReference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CustomSpec {
    suspend: Value,
    paused: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CustomStatus {
    conditions: Vec<Value>,
}

pub fn find_unready_resources(store: &dyn Kv, now: Timestamp) -> Vec<ObjectFault> {
    // Only few objects contain this text, so the others need not be parsed.
    let false_status = Finder::new(r#""status":"False""#);
    let mut faults = Vec::new();
    for definition in store.list(DEFINITION_KEY_PREFIX, None, 0).records {
        let resource = definition.key.trim_start_matches(DEFINITION_KEY_PREFIX);
        let Some((plural, group)) = resource.split_once('.') else { continue };
        let records = store.list(&format!("/registry/{group}/{plural}/"), None, 0).records;
        let candidates = records.iter().filter(|record| false_status.find(&record.value).is_some());
        let objects =
            candidates.filter_map(|record| serde_json::from_slice::<CustomObject>(&record.value).ok());
        faults.extend(objects.filter_map(|object| object.find_fault(resource, group, now)));
    }
    faults
}

impl CustomObject {
    fn find_fault(&self, resource: &str, group: &str, now: Timestamp) -> Option<ObjectFault> {
        let Self { kind, metadata, spec, status } = self;
        let ready = status.conditions.iter().find(|condition| condition["type"] == "Ready")?;
        let transition = ready["lastTransitionTime"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
        let since = transition.or(metadata.creation_timestamp.as_ref().map(|time| time.0))?;
        // The owner shows the result. For example, a Certificate keeps its failed CertificateRequests after a success.
        let is_part_of_owner = metadata.owner_references.iter().any(|owner| {
            owner.controller == Some(true) && owner.api_version.split('/').next() == Some(group)
        });
        let is_stopped = spec.suspend == true || spec.paused == true || metadata.deletion_timestamp.is_some();
        if ready["status"] != "False"
            || now.duration_since(since) < UNREADY_DELAY
            || is_part_of_owner
            || is_stopped
        {
            return None;
        }
        let fault = ObjectFault::new(kind, &metadata.namespace, &metadata.name, "NotReady");
        let texts: Vec<&str> =
            ["reason", "message"].iter().filter_map(|field| ready[field].as_str()).collect();
        Some(ObjectFault {
            explanation: format!("The {kind} {} has not been ready for more than five minutes.", fault.name),
            next_step: format!("`{}` shows the cause.", fault.kubectl_command("describe", resource)),
            detail: texts.join(": "),
            ..fault
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store::{InMemoryKv, KvWrite, Precondition, Txn};

    use super::*;

    #[tokio::test]
    async fn only_active_resources_that_stay_unready_are_faults() {
        let write = |key: String, value: &Value| KvWrite {
            key,
            precondition: Precondition::Any,
            value: Some(value.to_string().into()),
        };
        let mut writes = vec![write(format!("{DEFINITION_KEY_PREFIX}sites.example.com"), &json!({}))];
        let owner = |group: &str| json!([{"apiVersion": format!("{group}/v1"), "kind": "Owner", "name": "o", "uid": "u", "controller": true}]);
        for (name, ready, minute, spec, owners) in [
            ("broken", "False", 0, json!({"suspend": false}), owner("networking.k8s.io")),
            ("ready", "True", 0, json!({}), json!([])),
            ("new", "False", 6, json!({}), json!([])),
            ("suspended", "False", 0, json!({"suspend": true}), json!([])),
            ("part", "False", 0, json!({}), owner("example.com")),
        ] {
            let conditions = json!([{"type": "Stalled", "status": "False"}, {"type": "Ready", "status": ready,
                "lastTransitionTime": format!("2026-01-01T00:0{minute}:00Z"), "reason": "Failed", "message": "hunter2"}]);
            let object = json!({"kind": "Site", "metadata": {"namespace": "d", "name": name, "ownerReferences": owners},
                "spec": spec, "status": {"conditions": conditions}});
            writes.push(write(format!("/registry/example.com/sites/d/{name}"), &object));
        }
        let store = InMemoryKv::default();
        store.commit(Txn { writes }).await.unwrap();
        let expected = ObjectFault {
            explanation: "The Site broken has not been ready for more than five minutes.".to_owned(),
            next_step: "`kubectl -n d describe sites.example.com broken` shows the cause.".to_owned(),
            detail: "Failed: hunter2".to_owned(),
            ..ObjectFault::new("Site", "d", "broken", "NotReady")
        };
        assert_eq!(find_unready_resources(&store, "2026-01-01T00:10:00Z".parse().unwrap()), [expected]);
    }
}
