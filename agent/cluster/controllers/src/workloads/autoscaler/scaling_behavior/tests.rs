use serde_json::{Value, json};

use super::*;

/// An autoscaler whose metrics demand a number of replicas, and a workload that it scales at once.
struct Simulation {
    spec: HorizontalPodAutoscalerSpec,
    history: ScalingHistory,
    now: Instant,
    replicas: i32,
}

impl Simulation {
    /// Starts with `replicas`, of which one to 100 are allowed.
    fn new(replicas: i32, behavior: Value) -> Self {
        let target = json!({"kind": "Deployment", "name": "web"});
        let spec =
            json!({"minReplicas": 1, "maxReplicas": 100, "scaleTargetRef": target, "behavior": behavior});
        let (mut history, now) = (ScalingHistory::default(), Instant::now());
        history.record_initial_size(replicas, now);
        Self { spec: serde_json::from_value(spec).unwrap(), history, now, replicas }
    }

    /// Syncs the autoscaler after some seconds, and returns the result.
    fn sync_after(&mut self, seconds: u64, desired: i32) -> LimitedReplicas {
        self.now += Duration::from_secs(seconds);
        let limited = self.history.limit_replicas(&self.spec, self.replicas, desired, self.now);
        if limited.replicas != self.replicas {
            self.history.record_change(limited.replicas - self.replicas, self.now);
            self.replicas = limited.replicas;
        }
        limited
    }

    /// Syncs every 15 seconds while metrics demand `desired` replicas, and returns the sizes of the workload.
    fn sizes(&mut self, desired: i32, sync_count: usize) -> Vec<i32> {
        (0..sync_count).map(|_| self.sync_after(15, desired).replicas).collect()
    }
}

#[test]
fn workload_doubles_quickly_and_shrinks_after_five_minutes() {
    let mut simulation = Simulation::new(1, Value::Null);
    assert_eq!(simulation.sizes(30, 5), [4, 8, 16, 30, 30]);
    // The last of these recommendations was made at the last sync.
    let sizes = simulation.sizes(2, 21);
    assert!(sizes[..19].iter().all(|size| *size == 30), "{sizes:?}");
    assert_eq!(sizes[19..], [2, 2]);
}

#[test]
fn conditions_name_the_limit() {
    let mut simulation = Simulation::new(10, Value::Null);
    let mut limits_after = |seconds, desired| {
        let LimitedReplicas { replicas, stabilization, is_limited, limit } =
            simulation.sync_after(seconds, desired);
        (replicas, stabilization.0, is_limited, limit.0)
    };
    assert_eq!(limits_after(15, 10), (10, "ReadyForNewScale", false, "DesiredWithinRange"));
    assert_eq!(limits_after(15, 25), (20, "ReadyForNewScale", true, "ScaleUpLimit"));
    assert_eq!(limits_after(15, 8), (25, "ScaleDownStabilized", false, "DesiredWithinRange"));
    assert_eq!(limits_after(600, 0), (1, "ReadyForNewScale", true, "TooFewReplicas"));
    let mut large = Simulation::new(60, Value::Null);
    assert_eq!(large.sync_after(15, 110).limit, TOO_MANY_REPLICAS);
    assert_eq!(large.replicas, 100);
}

#[test]
fn policies_limit_the_rate() {
    let policy =
        |kind: &str, value: i32, period: i32| json!({"type": kind, "value": value, "periodSeconds": period});
    for (select_policy, policies, expected) in [
        // Two replicas a minute.
        ("Max", json!([policy("Pods", 2, 60)]), [12, 12, 12, 12, 14]),
        // A tenth of the replicas at the start of each period, rounded up.
        ("Max", json!([policy("Percent", 10, 15)]), [11, 13, 15, 17, 19]),
        ("Max", json!([policy("Pods", 1, 15), policy("Percent", 50, 15)]), [15, 23, 35, 50, 50]),
        ("Min", json!([policy("Pods", 1, 15), policy("Percent", 50, 15)]), [11, 12, 13, 14, 15]),
        ("Disabled", json!([policy("Pods", 1, 15)]), [10; 5]),
    ] {
        let rules = json!({"selectPolicy": select_policy, "policies": policies});
        let mut simulation = Simulation::new(10, json!({"scaleUp": rules}));
        assert_eq!(simulation.sizes(50, 5), expected, "{select_policy} {policies}");
    }
    for (select_policy, policies, expected) in [
        ("Max", json!([policy("Pods", 2, 60)]), [18, 18, 18, 18, 16]),
        ("Max", json!([policy("Pods", 1, 15), policy("Percent", 50, 15)]), [10, 5, 2, 1, 1]),
        ("Min", json!([policy("Pods", 1, 15), policy("Percent", 50, 15)]), [19, 18, 17, 16, 15]),
        ("Disabled", json!([policy("Pods", 1, 15)]), [20; 5]),
    ] {
        let rules =
            json!({"selectPolicy": select_policy, "policies": policies, "stabilizationWindowSeconds": 0});
        let mut simulation = Simulation::new(20, json!({"scaleDown": rules}));
        assert_eq!(simulation.sizes(1, 5), expected, "{select_policy} {policies}");
    }
}

#[test]
fn stabilization_windows_delay_changes() {
    let behavior = json!({"scaleUp": {"stabilizationWindowSeconds": 60},
        "scaleDown": {"stabilizationWindowSeconds": 30}});
    let mut simulation = Simulation::new(5, behavior);
    assert_eq!(simulation.sizes(9, 4), [5, 5, 5, 9]);
    assert_eq!(simulation.sync_after(15, 12).stabilization.0, "ScaleUpStabilized");
    assert_eq!(simulation.sync_after(15, 3).stabilization.0, "ScaleDownStabilized");
    assert_eq!(simulation.sizes(3, 2), [3, 3]);
}

#[test]
fn behavior_without_rules_has_the_default_limits() {
    let mut simulation = Simulation::new(1, json!({}));
    assert_eq!(simulation.sizes(30, 5), [5, 10, 20, 30, 30]);
    let sizes = simulation.sizes(1, 21);
    assert_eq!(sizes[18..], [30, 1, 1]);
}
