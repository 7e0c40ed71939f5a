//! The one place where the parts of a node record their faults. `/readyz` and the node's report read it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::{FaultImpact, NodeFault, ObjectFault, ProblemKind, scale_problem_delay};

/// The message of another program can have any length, and each report of the node contains it.
const MAX_DETAIL_BYTES: usize = 700;
/// Other nodes refuse a report of more than 256 KiB.
const MAX_LISTED_FAULTS: usize = 70;

type FindFaults = dyn Fn() -> Vec<ObjectFault> + Send + Sync;

/// The faults that the parts of this node currently see. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FaultRegistry {
    node_faults: Arc<watch::Sender<Vec<NodeFault>>>,
    finders: Arc<Mutex<Vec<Weak<FindFaults>>>>,
    reporters: Arc<Mutex<Vec<Weak<Mutex<ReporterState>>>>>,
}

/// The registry calls a function for as long as this guard exists.
#[must_use]
pub struct ObjectFaultFinder {
    _find: Arc<FindFaults>,
}

#[derive(Debug, Default)]
struct ReporterState {
    /// The faults by their identity, each with the time at which it is listed.
    faults: BTreeMap<[String; 4], (Instant, ObjectFault)>,
    /// What a new reporter cannot tell yet. Its predecessor may have reported a fault that still lasts.
    unjudged_kinds: Vec<ProblemKind>,
}

/// Holds the current faults of one part. They are withdrawn when it is dropped.
pub struct ObjectFaultReporter {
    state: Arc<Mutex<ReporterState>>,
    delay: Duration,
}

impl FaultRegistry {
    /// Records a fault of the node in the place of an earlier one with the same name. Logs it if it or its impact is new, unless it is
    /// part of each start.
    pub fn record(&self, fault: NodeFault) {
        self.node_faults.send_if_modified(|faults| {
            let known = faults.iter_mut().find(|known| known.name == fault.name);
            let is_new = known.as_ref().is_none_or(|known| known.impact != fault.impact);
            if is_new && fault.impact != FaultImpact::Starting {
                tracing::warn!(name = %fault.name, fault = fault.to_string(), "found fault");
            }
            match known {
                Some(known) if *known == fault => return false,
                Some(known) => *known = fault,
                None => faults.push(fault),
            }
            true
        });
    }

    /// Removes the fault with this name, if there is one.
    pub fn clear(&self, name: impl AsRef<str>) {
        let name = name.as_ref();
        self.node_faults.send_if_modified(|faults| {
            let position = faults.iter().position(|fault| fault.name == name);
            let Some(fault) = position.map(|position| faults.remove(position)) else { return false };
            if fault.impact != FaultImpact::Starting {
                tracing::info!(%name, "fault ended");
            }
            true
        });
    }

    /// Records the result of the check with this name.
    pub fn set(&self, name: impl AsRef<str>, fault: Option<NodeFault>) {
        match fault {
            Some(fault) => self.record(fault),
            None => self.clear(name),
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Vec<NodeFault>> {
        self.node_faults.subscribe()
    }

    /// Calls `find` for each list. This suits faults that begin without an event, such as the expiry of a certificate.
    pub fn add_finder(
        &self,
        find: impl Fn() -> Vec<ObjectFault> + Send + Sync + 'static,
    ) -> ObjectFaultFinder {
        let find: Arc<FindFaults> = Arc::new(find);
        let mut finders = self.finders.lock();
        finders.retain(|finder| finder.strong_count() > 0);
        finders.push(Arc::downgrade(&find));
        ObjectFaultFinder { _find: find }
    }

    /// The reporter's faults are listed after they have lasted for `delay`, so that a normal start or change raises none.
    pub fn add_reporter(&self, delay: Duration) -> ObjectFaultReporter {
        let (state, mut reporters) = (Arc::default(), self.reporters.lock());
        reporters.retain(|reporter| reporter.strong_count() > 0);
        reporters.push(Arc::downgrade(&state));
        ObjectFaultReporter { state, delay: scale_problem_delay(delay) }
    }

    /// Returns the reasons of the reporters without a result, and of the faults that wait for their delay. Call this before
    /// [`Self::list`], so that a fault whose delay ends in between is in one of the two results.
    pub fn list_unjudged_reasons(&self) -> Vec<String> {
        let mut reasons = BTreeSet::new();
        for state in self.reporters.lock().iter().filter_map(Weak::upgrade) {
            let state = state.lock();
            let waiting = state.faults.values().filter(|(listed_at, _)| Instant::now() < *listed_at);
            reasons.extend(waiting.map(|(_, fault)| fault.reason.clone()));
            reasons.extend(state.unjudged_kinds.iter().map(|kind| kind.reason().to_owned()));
        }
        reasons.into_iter().collect()
    }

    /// Returns the worst fault for each object and reason. A finder can compute for some milliseconds.
    pub fn list(&self) -> Vec<ObjectFault> {
        let finders: Vec<Arc<FindFaults>> = self.finders.lock().iter().filter_map(Weak::upgrade).collect();
        let mut faults: Vec<ObjectFault> = finders.iter().flat_map(|find| find()).collect();
        for state in self.reporters.lock().iter().filter_map(Weak::upgrade) {
            let state = state.lock();
            let lasting = state.faults.values().filter(|(listed_at, _)| Instant::now() >= *listed_at);
            faults.extend(lasting.map(|(_, fault)| fault.clone()));
        }
        faults.sort_by_cached_key(|fault| (fault.identity(), fault.severity()));
        faults.dedup_by_key(|fault| fault.identity());
        if faults.len() > MAX_LISTED_FAULTS {
            // Within a severity, the kinds take turns, so that many faults of one kind do not hide those of another kind.
            let mut counts = BTreeMap::new();
            faults.sort_by_cached_key(|fault| {
                let count = counts.entry((fault.severity(), fault.kind.clone())).or_insert(0);
                *count += 1;
                (fault.severity(), *count)
            });
            faults.truncate(MAX_LISTED_FAULTS);
        }
        for ObjectFault { detail, .. } in &mut faults {
            detail.truncate(resources::truncate_str(detail, MAX_DETAIL_BYTES).len());
        }
        faults
    }
}

impl ObjectFaultReporter {
    /// Marks these kinds as not judged until the first call of [`Self::set`].
    #[must_use]
    pub fn judging(self, kinds: &[ProblemKind]) -> Self {
        self.state.lock().unjudged_kinds.extend(kinds);
        self
    }

    /// Replaces the faults. Of those with the same object and reason, the worst gets the details of all.
    pub fn set(&self, faults: impl IntoIterator<Item = ObjectFault>) {
        let mut faults = Vec::from_iter(faults);
        faults.sort_by_key(ObjectFault::severity);
        let mut state = self.state.lock();
        let previous = std::mem::take(&mut *state).faults;
        for fault in faults {
            let identity = fault.identity();
            if let Some((_, worst)) = state.faults.get_mut(&identity) {
                if !worst.detail.contains(&fault.detail) {
                    worst.detail = format!("{}; {}", worst.detail, fault.detail);
                }
                continue;
            }
            let listed_at = previous.get(&identity).map_or(Instant::now() + self.delay, |(time, _)| *time);
            state.faults.insert(identity, (listed_at, fault));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProblemSeverity, Remedy};

    fn fault(name: &str, detail: &str) -> ObjectFault {
        ObjectFault::new(ProblemKind::SiteRefused, "Ingress", "default", name).with_detail(detail)
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "Refused declares no command")]
    fn undeclared_command_is_refused() {
        let _ = fault("shop", "").with_remedy(Remedy::new().run("Restart the node", "reboot"));
    }

    #[test]
    fn faults_end_with_the_part_that_has_reported_them() {
        let registry = FaultRegistry::default();
        let reporter = registry.add_reporter(Duration::ZERO);
        let finder = registry.add_finder(|| vec![fault("blog", &"€".repeat(500))]);
        reporter.set([fault("shop", "a"), fault("shop", "b"), fault("shop", "a")]);
        assert_eq!(registry.list(), [fault("blog", &"€".repeat(233)), fault("shop", "a; b")]);
        drop(finder);
        assert_eq!(registry.list(), [fault("shop", "a; b")]);
        drop(reporter);
        assert_eq!(registry.list(), []);
    }

    #[test]
    fn many_faults_of_one_kind_do_not_hide_another_kind() {
        let registry = FaultRegistry::default();
        let reporter = registry.add_reporter(Duration::ZERO);
        let service = ObjectFault::new(ProblemKind::NoAddress, "Service", "default", "web");
        reporter.set((0..500).map(|number| fault(&number.to_string(), "")).chain([service.clone()]));
        let faults = registry.list();
        assert!(faults.len() == MAX_LISTED_FAULTS && faults.contains(&service));
    }

    #[test]
    fn advice_hides_no_outage() {
        let registry = FaultRegistry::default();
        let advice = |name: &str| fault(name, "").with_severity(ProblemSeverity::Advice);
        let (reporter, _finder) =
            (registry.add_reporter(Duration::ZERO), registry.add_finder(move || vec![advice("z")]));
        reporter.set((0..500).map(|number| advice(&number.to_string())).chain([advice("z"), fault("z", "")]));
        assert_eq!(registry.list()[0], fault("z", ""));
    }

    #[tokio::test(start_paused = true)]
    async fn new_reporter_has_no_verdict_until_its_first_faults_are_listed() {
        let (registry, delay) = (FaultRegistry::default(), Duration::from_secs(30));
        let reporter = registry.add_reporter(delay).judging(&[ProblemKind::InvalidRule]);
        tokio::time::advance(delay * 9).await;
        assert_eq!(registry.list_unjudged_reasons(), ["InvalidRule"]);
        reporter.set([fault("shop", "")]);
        assert_eq!(registry.list_unjudged_reasons(), ["Refused"]);
        tokio::time::advance(delay).await;
        assert_eq!((registry.list_unjudged_reasons().len(), registry.list().len()), (0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn only_faults_that_last_without_interruption_are_listed() {
        let registry = FaultRegistry::default();
        let reporter = registry.add_reporter(Duration::from_secs(30));
        reporter.set([fault("blog", ""), fault("shop", "old")]);
        tokio::time::advance(Duration::from_secs(20)).await;
        reporter.set([fault("shop", "new")]);
        reporter.set([fault("blog", ""), fault("shop", "new")]);
        assert_eq!(registry.list(), []);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(registry.list(), [fault("shop", "new")]);
    }

    #[test]
    fn each_check_has_at_most_one_fault() {
        let registry = FaultRegistry::default();
        let mut faults = registry.subscribe();
        let fault =
            |kind, message| NodeFault::new(kind, FaultImpact::Writes, message, Remedy::new().advise("wait"));
        registry.record(fault(ProblemKind::DiskFull, "full"));
        registry.record(fault(ProblemKind::StoreQuota, "exceeded"));
        registry.record(fault(ProblemKind::DiskFull, "read-only"));
        assert_eq!(
            *faults.borrow_and_update(),
            [fault(ProblemKind::DiskFull, "read-only"), fault(ProblemKind::StoreQuota, "exceeded")]
        );
        registry.record(fault(ProblemKind::DiskFull, "read-only"));
        registry.clear("keys");
        assert!(!faults.has_changed().unwrap());
        registry.set(ProblemKind::DiskFull, None);
        assert_eq!(*faults.borrow(), [fault(ProblemKind::StoreQuota, "exceeded")]);
    }
}
