//! The fields of CertificateSigningRequests that belong to the server, to approvers or to signers.

use resources::KindDescriptor;
use serde_json::{Value, json};

use crate::authorization::User;
use crate::object::{array_at, ensure_map, map_field_mut, str_at, timestamp_after};

const APPROVAL_CONDITION_TYPES: [&str; 2] = ["Approved", "Denied"];

pub(super) fn is_certificate_signing_request(kind: &KindDescriptor) -> bool {
    kind.group == "certificates.k8s.io" && kind.plural == "certificatesigningrequests"
}

/// Sets the requesting user in `spec`, and discards what the client wrote there.
pub(super) fn set_requesting_user(user: &User, request: &mut Value) {
    let spec = map_field_mut(ensure_map(request), "spec");
    for field_name in ["username", "uid", "groups", "extra"] {
        spec.remove(field_name);
    }
    spec.insert("username".into(), user.name.as_str().into());
    spec.insert("groups".into(), json!(user.groups));
    if let Some(uid) = &user.uid {
        spec.insert("uid".into(), uid.as_str().into());
    }
    if !user.extra.is_empty() {
        spec.insert("extra".into(), json!(user.extra));
    }
}

/// Limits an update by an approver to the conditions.
pub(super) fn keep_only_condition_changes(old: &Value, new: &mut Value) {
    let conditions = array_at(new, "/status/conditions").to_vec();
    new["status"] = old["status"].clone();
    set_conditions(new, conditions);
}

/// Undoes changes that a signer makes to the conditions `Approved` and `Denied`.
pub(super) fn restore_approval_conditions(old: &Value, new: &mut Value) {
    let is_verdict = |condition: &&Value| APPROVAL_CONDITION_TYPES.contains(&str_at(condition, "/type"));
    let verdict = array_at(old, "/status/conditions").iter().filter(is_verdict);
    let other_conditions =
        array_at(new, "/status/conditions").iter().filter(|condition| !is_verdict(condition));
    let conditions: Vec<Value> = verdict.chain(other_conditions).cloned().collect();
    set_conditions(new, conditions);
}

fn set_conditions(request: &mut Value, conditions: Vec<Value>) {
    let status = map_field_mut(ensure_map(request), "status");
    if conditions.is_empty() {
        status.remove("conditions");
    } else {
        status.insert("conditions".into(), set_condition_defaults(conditions).into());
    }
}

fn set_condition_defaults(mut conditions: Vec<Value>) -> Vec<Value> {
    let now = timestamp_after(0);
    for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
        for time in ["lastUpdateTime", "lastTransitionTime"] {
            if condition.get(time).is_none_or(Value::is_null) {
                condition.insert(time.into(), now.as_str().into());
            }
        }
        condition.entry("status").or_insert_with(|| "True".into());
    }
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approver_and_signer_can_change_only_their_fields() {
        let condition_types = |object: &Value| -> Vec<String> {
            array_at(object, "/status/conditions").iter().map(|c| str_at(c, "/type").to_owned()).collect()
        };
        let old = json!({"status": {"conditions": [{"type": "Approved"}], "certificate": "old"}});
        let mut new = json!({"status": {"certificate": "forged", "conditions": [{"type": "Denied"}]}});
        keep_only_condition_changes(&old, &mut new);
        assert_eq!(
            (condition_types(&new), new["status"]["certificate"].as_str()),
            (vec!["Denied".into()], Some("old"))
        );
        let mut new =
            json!({"status": {"certificate": "new", "conditions": [{"type": "Denied"}, {"type": "Failed"}]}});
        restore_approval_conditions(&old, &mut new);
        assert_eq!(condition_types(&new), ["Approved", "Failed"]);
        let mut new = json!({"status": {"conditions": [{"type": "Approved"}]}});
        restore_approval_conditions(&json!({}), &mut new);
        assert!(condition_types(&new).is_empty(), "a signer approves nothing");
    }
}
