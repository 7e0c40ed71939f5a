//! The status of GatewayClasses, Gateways and routes. Users and cert-manager read their conditions.

use jiff::Timestamp;
use kube_core::Object;
use serde_json::{Value, json};

use super::listeners::{ConditionReason, ListenerState, class_rejection};
use super::routes::{GatewayState, RouteState};
use super::types::{GATEWAY_GROUP, GatewayClass};
use crate::GATEWAY_CONTROLLER_NAME;

/// Writes conditions with the generation of their object. A condition keeps its time until its status changes.
struct ConditionWriter<'a> {
    old_conditions: &'a Value,
    generation: Option<i64>,
    now: Timestamp,
}

impl<'a> ConditionWriter<'a> {
    fn new<P: Clone>(object: &Object<P, Value>, old_conditions: &'a Value, now: Timestamp) -> Self {
        Self { old_conditions, generation: object.metadata.generation, now }
    }

    /// Returns a condition that is false for `problem`, and otherwise true for `reason`.
    fn positive(&self, condition_type: &str, reason: &str, problem: Option<&ConditionReason>) -> Value {
        match problem {
            Some(problem) => self.write(condition_type, false, problem.reason, &problem.message),
            None => self.write(condition_type, true, reason, ""),
        }
    }

    fn write(&self, condition_type: &str, is_true: bool, reason: &str, message: &str) -> Value {
        let status = if is_true { "True" } else { "False" };
        let mut old_conditions = self.old_conditions.as_array().into_iter().flatten();
        let old = old_conditions.find(|old| old["type"] == condition_type && old["status"] == status);
        let time = old.map_or_else(
            || format!("{}", self.now.strftime("%Y-%m-%dT%H:%M:%SZ")).into(),
            |old| old["lastTransitionTime"].clone(),
        );
        json!({"type": condition_type, "status": status, "reason": reason, "message": message,
            "observedGeneration": self.generation, "lastTransitionTime": time})
    }
}

/// Returns the new status of an object if it differs from the current one.
fn changed_status<P: Clone>(object: &Object<P, Value>, new_status: Value) -> Option<Value> {
    (object.status.as_ref() != Some(&new_status)).then_some(new_status)
}

pub(crate) fn gateway_class_status(class: &GatewayClass, now: Timestamp) -> Option<Value> {
    let mut status = class.status.clone().unwrap_or_else(|| json!({}));
    let writer = ConditionWriter::new(class, &status["conditions"], now);
    let conditions = json!([writer.positive("Accepted", "Accepted", class_rejection(class).as_ref())]);
    status["conditions"] = conditions;
    changed_status(class, status)
}

/// `addresses` are the cluster address or those of the nodes.
pub(crate) fn gateway_status(state: &GatewayState, addresses: &[String], now: Timestamp) -> Option<Value> {
    let old_status = state.gateway.status.clone().unwrap_or_default();
    let writer = ConditionWriter::new(&state.gateway, &old_status["conditions"], now);
    let has_valid_listener = state.listeners.iter().any(ListenerState::is_programmed);
    let is_valid =
        |listener: &ListenerState| listener.is_programmed() && listener.route_kind_problem.is_none();
    let accepted_reason = if state.listeners.iter().all(is_valid) { "Accepted" } else { "ListenersNotValid" };
    let no_listener = ConditionReason::new("ListenersNotValid", "no listener is valid");
    let rejection = state.rejection.as_ref().or((!has_valid_listener).then_some(&no_listener));
    let no_address = ConditionReason::new("AddressNotAssigned", "no node is ready");
    let program_problem = match rejection {
        Some(rejection) => Some(ConditionReason::new("Invalid", &rejection.message)),
        None => addresses.is_empty().then_some(no_address),
    };
    // Programs such as external-dns publish the addresses.
    let addresses = if state.rejection.is_some() { &[] } else { addresses };
    let listeners = state.listeners.iter().map(|listener| listener_status(state, listener, &old_status, now));
    let addresses = addresses.iter().map(|address| json!({"type": "IPAddress", "value": address}));
    let new_status = json!({
        "addresses": addresses.collect::<Vec<_>>(),
        "conditions": [
            writer.positive("Accepted", accepted_reason, rejection),
            writer.positive("Programmed", "Programmed", program_problem.as_ref()),
        ],
        "listeners": listeners.collect::<Vec<_>>(),
    });
    changed_status(&state.gateway, new_status)
}

fn listener_status(
    state: &GatewayState,
    listener: &ListenerState,
    old_status: &Value,
    now: Timestamp,
) -> Value {
    let mut old_listeners = old_status["listeners"].as_array().into_iter().flatten();
    let old_listener =
        old_listeners.find(|old| old["name"] == listener.name.as_str()).cloned().unwrap_or_default();
    let writer = ConditionWriter::new(&state.gateway, &old_listener["conditions"], now);
    let conflict = listener.rejection.as_ref().filter(|rejection| rejection.reason.ends_with("Conflict"));
    let conflicted = match conflict {
        Some(conflict) => writer.write("Conflicted", true, conflict.reason, &conflict.message),
        None => writer.write("Conflicted", false, "NoConflicts", ""),
    };
    let invalid = ConditionReason::new("Invalid", "see the other conditions");
    let supported_kinds =
        listener.route_kinds.iter().map(|kind| json!({"group": GATEWAY_GROUP, "kind": kind.name()}));
    json!({
        "name": listener.name,
        "attachedRoutes": listener.attached_routes,
        "supportedKinds": supported_kinds.collect::<Vec<_>>(),
        "conditions": [
            writer.positive("Accepted", "Accepted", listener.rejection.as_ref()),
            writer.positive("Programmed", "Programmed", (!listener.is_programmed()).then_some(&invalid)),
            writer.positive("ResolvedRefs", "ResolvedRefs", listener.unresolved_reference()),
            conflicted,
        ],
    })
}

/// Keeps what other controllers have written about their Gateways.
pub(crate) fn route_status(state: &RouteState, now: Timestamp) -> Option<Value> {
    let old_status = state.route.status.clone().unwrap_or_else(|| json!({"parents": []}));
    let old_parents: Vec<Value> = old_status["parents"].as_array().cloned().unwrap_or_default();
    let is_own = |parent: &&Value| parent["controllerName"] == GATEWAY_CONTROLLER_NAME;
    let foreign_parents = old_parents.iter().filter(|parent| !is_own(parent)).cloned();
    let own_parents = state.parents.iter().map(|parent| {
        let reference = json!(parent.parent);
        let mut old_parents = old_parents.iter().filter(is_own);
        let old_parent = old_parents.find(|old| old["parentRef"] == reference).cloned().unwrap_or_default();
        let writer = ConditionWriter::new(&state.route, &old_parent["conditions"], now);
        json!({
            "parentRef": reference,
            "controllerName": GATEWAY_CONTROLLER_NAME,
            "conditions": [
                writer.positive("Accepted", "Accepted", parent.rejection.as_ref()),
                writer.positive("ResolvedRefs", "ResolvedRefs", parent.unresolved_reference.as_ref()),
            ],
        })
    });
    let parents: Vec<Value> = foreign_parents.chain(own_parents).collect();
    let has_parents = !parents.is_empty() || !old_parents.is_empty();
    let mut new_status = old_status;
    new_status["parents"] = parents.into();
    changed_status(&state.route, new_status).filter(|_| has_parents)
}
