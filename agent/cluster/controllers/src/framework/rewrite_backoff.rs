//! Slows down a controller whose writes another client keeps undoing, such as a second load balancer. Otherwise both
//! would write to the cards of all voters without a pause.
//!
//! Only a write that equals the previous one of the same key is delayed. A real change is written at once.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use serde_json::Value;
use tokio::time::Instant;

use crate::framework::controller::ReconcileKey;
use crate::framework::write::{ApiWrite, ReconcileOutcome};

/// This many equal writes are not delayed, so that a single mistake of a user is corrected at once.
const UNDELAYED_WRITES: u32 = 3;
const INITIAL_DELAY: Duration = Duration::from_secs(10);
const MAX_DELAY: Duration = Duration::from_secs(3600);
/// A write that is undone only after this time is not part of a loop. GitOps tools, for example, reset the rules of an
/// aggregated role every few minutes, and a delay would leave the role empty.
const STABLE_TIME: Duration = Duration::from_secs(60);
/// A write that is older than this no longer counts.
const HISTORY_LIFETIME: Duration = Duration::from_secs(2 * 3600);

/// The latest writes of a key, which all had the same content.
struct RepeatedWrite {
    fingerprint: u64,
    count: u32,
    last_time: Instant,
    is_reported: bool,
    /// True while the next write waits for its delay.
    is_delayed: bool,
}

#[derive(Default)]
pub(crate) struct RewriteBackoff(HashMap<ReconcileKey, RepeatedWrite>);

impl RewriteBackoff {
    /// Replaces the writes with a later reconcile if they are repeated too early. Otherwise returns their fingerprint
    /// for [`Self::record_write`], if the controller uses this backoff.
    pub(crate) fn delay_rewrite(
        &mut self,
        key: &ReconcileKey,
        outcome: &mut ReconcileOutcome,
        now: Instant,
    ) -> Option<u64> {
        let warning = outcome.rewrite_warning.take()?;
        let fingerprint = fingerprint(&outcome.writes)?;
        let Some(previous) = self.0.get_mut(key).filter(|previous| previous.fingerprint == fingerprint)
        else {
            return Some(fingerprint);
        };
        if !previous.is_delayed && now.saturating_duration_since(previous.last_time) >= STABLE_TIME {
            self.0.remove(key);
            return Some(fingerprint);
        }
        let delay = previous
            .count
            .checked_sub(UNDELAYED_WRITES)
            .map_or(Duration::ZERO, |doublings| sys::doubled_delay(INITIAL_DELAY, doublings, MAX_DELAY));
        let remaining_time = (previous.last_time + delay).saturating_duration_since(now);
        previous.is_delayed = !remaining_time.is_zero();
        if !previous.is_delayed {
            return Some(fingerprint);
        }
        outcome.writes.clear();
        outcome.requeue_within(remaining_time);
        // The first delay causes no warning: it can also follow a check of the last write that finds nothing to do.
        if previous.count > UNDELAYED_WRITES && !std::mem::replace(&mut previous.is_reported, true) {
            outcome.writes.push(ApiWrite::RecordEvent(warning));
        }
        None
    }

    /// Counts writes that have changed an object.
    pub(crate) fn record_write(&mut self, key: &ReconcileKey, fingerprint: u64, now: Instant) {
        self.0.retain(|_, write| {
            // Only a write that can be delayed has to outlast its delay.
            let lifetime = if write.count < UNDELAYED_WRITES { STABLE_TIME } else { HISTORY_LIFETIME };
            now.saturating_duration_since(write.last_time) < lifetime
        });
        let previous = self.0.get(key).filter(|previous| previous.fingerprint == fingerprint);
        let (count, is_reported) =
            previous.map_or((0, false), |previous| (previous.count, previous.is_reported));
        let write = RepeatedWrite {
            fingerprint,
            count: count.saturating_add(1),
            last_time: now,
            is_reported,
            is_delayed: false,
        };
        self.0.insert(key.clone(), write);
    }
}

/// Hashes what the writes set. Returns `None` if they create or delete objects, or change nothing.
fn fingerprint(writes: &[ApiWrite]) -> Option<u64> {
    let mut contents = Vec::new();
    for write in writes {
        contents.push(match write {
            ApiWrite::UpdateStatus { object } => {
                (object.meta().uid.clone()?, object.to_json()?["status"].take())
            }
            ApiWrite::SetPodConditions { target, conditions } => {
                (target.uid.clone(), serde_json::to_value(conditions).ok()?)
            }
            ApiWrite::Update { object, .. } => {
                let mut content = object.to_json()?;
                content["metadata"] = content["metadata"]["labels"].take();
                (object.meta().uid.clone()?, content)
            }
            ApiWrite::Patch { target, patch, .. } | ApiWrite::EnsureFields { target, patch } => {
                (target.uid.clone(), patch.clone())
            }
            ApiWrite::RecordEvent(_) => continue,
            _ => return None,
        });
    }
    let mut hasher = DefaultHasher::new();
    for (uid, content) in &mut contents {
        remove_volatile_fields(content);
        (uid, content.to_string()).hash(&mut hasher);
    }
    (!contents.is_empty()).then(|| hasher.finish())
}

/// Removes the fields that differ between two writes of the same content.
fn remove_volatile_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !["resourceVersion", "lastTransitionTime"].contains(&name.as_str()));
            fields.values_mut().for_each(remove_volatile_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_volatile_fields),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::{
        core::v1::{Endpoints, Node, Service},
        discovery::v1::EndpointSlice,
        rbac::v1::ClusterRole,
    };
    use serde_json::json;

    use super::*;
    use crate::cache::kind::TypedKind;
    use crate::testing::ControllerFixture;

    fn cluster_with_load_balancer() -> ControllerFixture {
        let mut fixture = ControllerFixture::new(&[
            &crate::services::load_balancer::SERVICE_LOAD_BALANCER_CONTROLLER,
            &crate::services::endpoints::ENDPOINTS_CONTROLLER,
            &crate::services::endpoint_slices::ENDPOINT_SLICE_CONTROLLER,
            &crate::access::cluster_role_aggregation::CLUSTER_ROLE_AGGREGATION_CONTROLLER,
        ]);
        add_node(&mut fixture, "n1", "192.168.1.1");
        fixture.sim.add::<Service>(json!({"metadata": {"name": "web", "namespace": "default"}, "spec": {
            "type": "LoadBalancer", "clusterIP": "10.0.0.7", "selector": {"app": "web"}, "ports": [{"port": 80}]}}));
        fixture.sim.add::<ClusterRole>(json!({"metadata": {"name": "all"},
            "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}}));
        fixture.reconcile_until_idle();
        fixture
    }

    fn add_node(fixture: &mut ControllerFixture, name: &str, ip: &str) {
        fixture.sim.add::<Node>(json!({"metadata": {"name": name}, "status": {
            "addresses": [{"type": "InternalIP", "address": ip}], "conditions": [{"type": "Ready", "status": "True"}]}}));
    }

    /// For ten minutes, another client sets a field of the only object of a kind whenever the field differs. Returns
    /// how often it did.
    fn count_rewrites<K: TypedKind>(fixture: &mut ControllerFixture, field: &str, value: &Value) -> usize {
        let key = fixture.sim.objects.keys().find(|key| key.0 == K::KIND).unwrap().clone();
        let mut count = 0;
        for _ in 0..600 {
            if fixture.sim.objects[&key][field] != *value {
                fixture.sim.edit::<K>(&key.1, &key.2, |object| object[field] = value.clone());
                count += 1;
            }
            fixture.advance_time(Duration::from_secs(1));
        }
        count
    }

    #[test]
    fn load_balancer_backs_off_but_writes_real_changes_at_once() {
        let mut fixture = cluster_with_load_balancer();
        assert_eq!(count_rewrites::<Service>(&mut fixture, "status", &json!({"loadBalancer": {}})), 8);
        let [event] = fixture.recorded_events.as_slice() else { panic!("{:?}", fixture.recorded_events) };
        assert!(event.starts_with("ControllerConflict") && event.contains("loadBalancer: false"), "{event}");
        add_node(&mut fixture, "n2", "192.168.1.2");
        fixture.reconcile_until_idle();
        let status = json!(fixture.sim.get::<Service>("default", "web").unwrap().status);
        assert_eq!(status["loadBalancer"]["ingress"][1]["ip"], "192.168.1.2");
    }

    #[test]
    fn change_every_few_minutes_is_always_corrected_at_once() {
        let mut fixture = cluster_with_load_balancer();
        for round in 0..12 {
            fixture.advance_time(3 * STABLE_TIME);
            fixture.sim.edit::<ClusterRole>("", "all", |role| role["rules"] = json!([{"verbs": ["get"]}]));
            fixture.reconcile_until_idle();
            let rules = fixture.sim.get::<ClusterRole>("", "all").unwrap().rules;
            assert!(rules.unwrap_or_default().is_empty(), "round {round}");
        }
    }

    #[test]
    fn other_controllers_back_off() {
        let mut fixture = cluster_with_load_balancer();
        let counts = [
            count_rewrites::<Endpoints>(
                &mut fixture,
                "subsets",
                &json!([{"addresses": [{"ip": "10.1.0.9"}]}]),
            ),
            count_rewrites::<EndpointSlice>(&mut fixture, "endpoints", &json!([{"addresses": ["10.1.0.9"]}])),
            count_rewrites::<ClusterRole>(&mut fixture, "rules", &json!([{"verbs": ["get"]}])),
        ];
        assert!(counts.iter().all(|count| (4..12).contains(count)), "{counts:?}");
    }
}
