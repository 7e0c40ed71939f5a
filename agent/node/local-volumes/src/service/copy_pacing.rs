//! Limits the regular copies of a node's volumes to a tenth of the time, so that the card stays available to applications.
//!
//! The whole duration of a copy counts, which is an upper limit for the time of both nodes' cards.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube_core::params::ListParams;
use parking_lot::Mutex;
use volume_rules::{LocalVolume, VolumeSettings};

const NODE_SHARE: f64 = 0.1;
/// A volume may owe this much waiting time, so that a few slow copies delay nothing.
const MAX_OWED_WAIT: Duration = Duration::from_secs(600);
const REMEMBERED_COPIES: usize = 16;
/// Unless most copies take longer, a copy counts at most this long, which postpones the next copy by about an hour.
const MAX_UNUSUAL_COST: Duration = Duration::from_secs(360);

/// An automatic recovery refuses an old copy, so the interval is kept if the claim asks for such a recovery or cannot be read.
pub(super) async fn may_postpone_copy(client: &ApiClient, volume: &LocalVolume) -> bool {
    let Some((namespace, name)) = volume.claim.split_once('/') else { return true };
    // A node may list all claims, but may ask for a claim by its name only while one of its pods uses that claim.
    let claims = ResourceApi::<PersistentVolumeClaim>::namespaced(client.clone(), namespace);
    let Ok(claims) = claims.list(&ListParams::default()).await else { return false };
    let claim = claims.items.iter().find(|claim| claim.metadata.name.as_deref() == Some(name));
    claim.is_some_and(|claim| matches!(VolumeSettings::parse_recover_after(claim), Ok(None)))
}

/// The share of the time that each volume of the node would need to keep its interval.
#[derive(Default)]
pub(super) struct CopyDemands(Mutex<Vec<Weak<Mutex<f64>>>>);

/// Decides when the next copy of one volume begins.
pub(super) struct CopyPacer<'a> {
    demands: &'a CopyDemands,
    own_demand: Arc<Mutex<f64>>,
    recent_durations: VecDeque<Duration>,
    owed_wait: Duration,
}

impl<'a> CopyPacer<'a> {
    pub(super) fn new(demands: &'a CopyDemands) -> Self {
        let (own_demand, mut all_demands) = (Arc::default(), demands.0.lock());
        all_demands.retain(|demand| demand.strong_count() > 0);
        all_demands.push(Arc::downgrade(&own_demand));
        Self { demands, own_demand, recent_durations: VecDeque::new(), owed_wait: Duration::ZERO }
    }

    /// Records a copy, and returns the delay of the next copy, which is at least `interval`.
    pub(super) fn record_copy(&mut self, duration: Duration, interval: Duration) -> Duration {
        self.recent_durations.push_front(duration);
        self.recent_durations.truncate(REMEMBERED_COPIES);
        let cost = duration.min(self.max_cost());
        *self.own_demand.lock() = cost.div_duration_f64(cost.saturating_add(interval));
        self.owed_wait += cost.div_f64(self.fair_share()).saturating_sub(cost);
        let delay = self.owed_wait.saturating_sub(MAX_OWED_WAIT).max(interval);
        self.owed_wait = self.owed_wait.saturating_sub(delay);
        delay
    }

    /// An interval that the volume could keep with its recent copies.
    pub(super) fn sustainable_interval(&self) -> Duration {
        self.max_cost().div_f64(self.fair_share())
    }

    /// A few long copies, as after imports of photos, must not leave the volume without copies for hours.
    fn max_cost(&self) -> Duration {
        let mut durations = Vec::from(self.recent_durations.clone());
        durations.sort_unstable();
        let nth_longest = |rank: usize| durations.iter().nth_back(rank).copied().unwrap_or_default();
        nth_longest(1).min(nth_longest(durations.len() / 2).max(MAX_UNUSUAL_COST))
    }

    /// Max-min fairness: volumes with small demands keep their intervals, and the others share the rest equally.
    fn fair_share(&self) -> f64 {
        let all_demands = self.demands.0.lock();
        let others = all_demands
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|other| !Arc::ptr_eq(other, &self.own_demand));
        let mut demands: Vec<f64> = others.map(|demand| *demand.lock()).collect();
        demands.sort_by(f64::total_cmp);
        let volumes_left = (2..demands.len() + 2).rev();
        demands
            .iter()
            .zip(volumes_left)
            .fold(NODE_SHARE, |rest, (demand, count)| rest - demand.min(rest / count as f64))
    }
}

#[cfg(test)]
mod tests {
    use api_client::testing::FakeApiServer;
    use serde_json::json;
    use volume_rules::RECOVER_AFTER_ANNOTATION;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn volumes_share_a_tenth_and_small_volumes_keep_their_interval() {
        let demands = CopyDemands::default();
        let mut volumes =
            [1, 90, 300].map(|seconds| (CopyPacer::new(&demands), Duration::from_secs(seconds), MINUTE));
        for _ in 0..5 {
            for (pacer, duration, delay) in &mut volumes {
                *delay = pacer.record_copy(*duration, MINUTE);
            }
        }
        let shares = volumes.iter().map(|(_, duration, delay)| duration.div_duration_f64(*duration + *delay));
        assert!((shares.sum::<f64>() - 0.1).abs() < 1e-6);
        let [small, (mut pacer, duration, _), large] = volumes;
        assert_eq!(small.2, MINUTE);
        let interval = pacer.sustainable_interval();
        assert!((0..50).all(|_| pacer.record_copy(duration, interval) == interval));
        drop((small, large));
        assert_eq!(pacer.sustainable_interval(), 10 * duration);
    }

    #[tokio::test]
    async fn copies_for_an_automatic_recovery_are_not_postponed() {
        let (server, path) = (FakeApiServer::new(), "/api/v1/namespaces/home/persistentvolumeclaims/db");
        let volume = LocalVolume { claim: "home/db".to_owned(), ..LocalVolume::default() };
        assert!(!may_postpone_copy(&server.client(), &volume).await);
        for (annotations, expected) in [
            (json!({}), true),
            (json!({RECOVER_AFTER_ANNOTATION: "5m"}), false),
            (json!({RECOVER_AFTER_ANNOTATION: "off"}), true),
        ] {
            server.put(
                path,
                json!({"metadata": {"name": "db", "namespace": "home", "annotations": annotations}}),
            );
            assert_eq!(may_postpone_copy(&server.client(), &volume).await, expected);
        }
    }

    #[test]
    fn only_repeated_long_copies_cause_a_delay() {
        let demands = CopyDemands::default();
        let mut pacer = CopyPacer::new(&demands);
        let delays = [1, 3600, 1, 3600, 3600, 1]
            .map(|seconds| pacer.record_copy(Duration::from_secs(seconds), MINUTE));
        assert_eq!(delays, [1, 1, 1, 44, 540, 1].map(|minutes| minutes * MINUTE));
    }
}
