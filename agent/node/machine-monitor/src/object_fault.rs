//! Faults of Kubernetes objects that only a part of the agent can see, such as a site whose certificate has expired. Events
//! expire, so the part reports such a fault here for as long as it lasts. The node itself stays healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::problem::{ProblemKind, ProblemSeverity, Remedy, RemedyCommand, scale_problem_delay};

/// The message of another program can have any length, and each report of the node contains it.
const MAX_DETAIL_BYTES: usize = 700;
/// Other nodes refuse a report of more than 256 KiB.
const MAX_LISTED_FAULTS: usize = 70;

/// Nodes with other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectFault {
    /// The kind of the object, such as `Ingress`. It is empty for a fault of the whole cluster.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// Identifies the fault together with the object, such as `CertificateExpired`.
    pub reason: String,
    /// What has failed, in whole sentences. Users see it without signing in, so it has only names and the agent's own words.
    pub explanation: String,
    /// The steps as text, for scripts that read `/api/status`.
    next_step: String,
    #[serde(skip_serializing_if = "Remedy::is_empty")]
    remedy_steps: Remedy,
    severity: ProblemSeverity,
    /// Text from objects, containers or other programs. It can contain secrets, so users have to sign in to see it.
    pub detail: String,
    pub update_impact: UpdateImpact,
    /// True if the reporter can withdraw the fault without evidence of a repair, so that its end is not announced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_expiring: bool,
}

/// Whether a problem keeps the nodes from rebooting for an update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateImpact {
    /// A reboot could lose a node, the majority or data.
    Blocks,
    /// A backup is missing. The update makes a backup first, so the problem counts only after that attempt.
    BlocksAfterBackup,
    /// The problem counts only if it appears during the update. A broken application must not keep security fixes away.
    #[default]
    BlocksIfNew,
    Harmless,
    /// A newer agent has reported the fault.
    #[serde(other)]
    Unknown,
}

impl ObjectFault {
    /// Creates a fault without texts. `kind` is the kind of the object.
    pub fn new(problem: ProblemKind, kind: &str, namespace: &str, name: &str) -> Self {
        let [kind, namespace, name, reason] = [kind, namespace, name, problem.reason()].map(str::to_owned);
        Self { kind, namespace, name, reason, severity: problem.severity(), ..Self::default() }
    }

    /// Describes a file of manifests, or the file of a static pod, that a node cannot apply.
    pub fn of_manifest_file(node: &str, path: &Path, error: &str) -> Self {
        let (name, path) = (path.file_name().unwrap_or_default().to_string_lossy(), path.display());
        let remedy = Remedy::new()
            .inspect(
                "See the error in the node's events",
                RemedyCommand::kubectl("", "describe node").arg(node),
            )
            .inspect_agent_log()
            .correct_file(format!("Correct {path} on {node}, or create what it needs"), &path)
            .on_node(node);
        Self::new(ProblemKind::InvalidManifest, "File", "", &name)
            .with_explanation(format!(
                "The node {node} cannot apply {path}, so its objects are missing or outdated."
            ))
            .with_remedy(remedy)
            .with_detail(error)
    }

    /// Describes an object whose port the node cannot open, because another program listens there.
    #[must_use]
    pub fn with_occupied_port(self, node: &str, port: u16) -> Self {
        let Self { kind, namespace, name, .. } = &self;
        let explanation = format!(
            "The {kind} {name} is not served at port {port} of {node}, because another program uses that port."
        );
        let remedy = Remedy::new()
            .inspect(
                "See which program uses the port",
                RemedyCommand::new("ss -ltunp sport =").arg(format!(":{port}")),
            )
            .correct_object(
                format!("Give that program or the {kind} {name} another port"),
                kind,
                namespace,
                name,
            )
            .on_node(node);
        self.with_explanation(explanation).with_remedy(remedy)
    }

    pub fn of_cluster(problem: ProblemKind) -> Self {
        Self::new(problem, "", "", "")
    }

    #[must_use]
    pub fn with_explanation(self, explanation: impl Into<String>) -> Self {
        Self { explanation: explanation.into(), ..self }
    }

    #[must_use]
    pub fn with_remedy(self, remedy: Remedy) -> Self {
        debug_assert!(remedy.is_declared_for(&self.reason), "{} declares no command", self.reason);
        Self { next_step: remedy.to_string(), remedy_steps: remedy, ..self }
    }

    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    #[must_use]
    pub fn with_severity(self, severity: ProblemSeverity) -> Self {
        Self { severity, ..self }
    }

    #[must_use]
    pub fn with_update_impact(self, update_impact: UpdateImpact) -> Self {
        Self { update_impact, ..self }
    }

    #[must_use]
    pub fn expiring_if(self, is_expiring: bool) -> Self {
        Self { is_expiring, ..self }
    }

    #[must_use]
    pub fn blocking_updates(self) -> Self {
        self.with_update_impact(UpdateImpact::Blocks)
    }

    pub fn remedy(&self) -> Remedy {
        self.remedy_steps.clone()
    }

    pub fn severity(&self) -> ProblemSeverity {
        self.severity
    }

    pub fn is(&self, problem: ProblemKind) -> bool {
        self.reason == problem.reason()
    }

    /// Returns a command for the object, such as `kubectl -n shop describe ingress web`.
    pub fn kubectl_command(&self, verb: &'static str, resource: &str) -> RemedyCommand {
        RemedyCommand::kubectl(&self.namespace, verb).arg(resource).arg(&self.name)
    }

    fn identity(&self) -> [String; 4] {
        [&self.kind, &self.namespace, &self.name, &self.reason].map(String::clone)
    }
}

type FindFaults = dyn Fn() -> Vec<ObjectFault> + Send + Sync;

/// The object faults that the parts of this node currently see. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ObjectFaultRegistry {
    finders: Arc<Mutex<Vec<Weak<FindFaults>>>>,
    first_results: Arc<Mutex<Vec<Weak<Mutex<FirstResult>>>>>,
}

/// The registry calls a function for as long as this guard exists.
#[must_use]
pub struct ObjectFaultFinder {
    _find: Arc<FindFaults>,
}

/// The faults by their identity, each with the time since which it has lasted.
type LastingFaults = BTreeMap<[String; 4], (Instant, ObjectFault)>;

/// What a new reporter cannot tell yet. Its predecessor may have reported a fault that still lasts.
#[derive(Debug, Default)]
struct FirstResult {
    reasons: BTreeSet<String>,
    /// When the faults of the first result have lasted for the reporter's delay. `None` before that result.
    listed_at: Option<Instant>,
}

/// Holds the current faults of one part. They are withdrawn when it is dropped.
pub struct ObjectFaultReporter {
    faults: Arc<Mutex<LastingFaults>>,
    first_result: Arc<Mutex<FirstResult>>,
    delay: Duration,
    _finder: ObjectFaultFinder,
}

impl ObjectFaultRegistry {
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
        let faults = Arc::new(Mutex::new(LastingFaults::new()));
        let (listed_faults, delay) = (faults.clone(), scale_problem_delay(delay));
        let finder = self.add_finder(move || {
            let faults = listed_faults.lock();
            let lasting = faults.values().filter(|(since, _)| since.elapsed() >= delay);
            lasting.map(|(_, fault)| fault.clone()).collect()
        });
        let first_result = Arc::default();
        let mut first_results = self.first_results.lock();
        first_results.retain(|result| result.strong_count() > 0);
        first_results.push(Arc::downgrade(&first_result));
        ObjectFaultReporter { faults, first_result, delay, _finder: finder }
    }

    /// Call this before [`Self::list`], so that a fault whose delay ends in between is in one of the two results.
    pub fn list_unjudged_reasons(&self) -> Vec<String> {
        let mut reasons = BTreeSet::new();
        for result in self.first_results.lock().iter().filter_map(Weak::upgrade) {
            let result = result.lock();
            if result.listed_at.is_none_or(|time| Instant::now() < time) {
                reasons.extend(result.reasons.iter().cloned());
            }
        }
        reasons.into_iter().collect()
    }

    /// Returns one fault for each object and reason. A finder can compute for some milliseconds.
    pub fn list(&self) -> Vec<ObjectFault> {
        let finders: Vec<Arc<FindFaults>> = self.finders.lock().iter().filter_map(Weak::upgrade).collect();
        let mut faults: Vec<ObjectFault> = finders.iter().flat_map(|find| find()).collect();
        faults.sort();
        faults.dedup_by_key(|fault| fault.identity());
        if faults.len() > MAX_LISTED_FAULTS {
            // The kinds take turns, so that many faults of one kind do not hide those of another kind.
            let kinds = faults.chunk_by(|a, b| a.kind == b.kind);
            let mut ranked: Vec<(usize, &ObjectFault)> =
                kinds.flat_map(|kind| kind.iter().enumerate()).collect();
            ranked.sort();
            faults = ranked.into_iter().take(MAX_LISTED_FAULTS).map(|(_, fault)| fault.clone()).collect();
        }
        for ObjectFault { detail, .. } in &mut faults {
            detail.truncate(resources::truncate_str(detail, MAX_DETAIL_BYTES).len());
        }
        faults
    }
}

impl ObjectFaultReporter {
    /// Marks these kinds as not judged until the first call of [`Self::set`], and for the reporter's delay after it.
    #[must_use]
    pub fn judging(self, kinds: &[ProblemKind]) -> Self {
        self.first_result.lock().reasons.extend(kinds.iter().map(|kind| kind.reason().to_owned()));
        self
    }

    /// Replaces the faults. Those with the same object and reason become one fault with all their details.
    pub fn set(&self, faults: impl IntoIterator<Item = ObjectFault>) {
        let mut current = self.faults.lock();
        let previous = std::mem::take(&mut *current);
        for fault in faults {
            let identity = fault.identity();
            if let Some((_, first)) = current.get_mut(&identity) {
                if !first.detail.contains(&fault.detail) {
                    first.detail = format!("{}; {}", first.detail, fault.detail);
                }
                continue;
            }
            let since = previous.get(&identity).map_or_else(Instant::now, |(since, _)| *since);
            current.insert(identity, (since, fault));
        }
        let mut first_result = self.first_result.lock();
        if Instant::now() < *first_result.listed_at.get_or_insert_with(|| Instant::now() + self.delay) {
            first_result.reasons.extend(current.values().map(|(_, fault)| fault.reason.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let registry = ObjectFaultRegistry::default();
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
        let registry = ObjectFaultRegistry::default();
        let reporter = registry.add_reporter(Duration::ZERO);
        let service = ObjectFault::new(ProblemKind::NoAddress, "Service", "default", "web");
        reporter.set((0..500).map(|number| fault(&number.to_string(), "")).chain([service.clone()]));
        let faults = registry.list();
        assert!(faults.len() == MAX_LISTED_FAULTS && faults.contains(&service));
    }

    #[tokio::test(start_paused = true)]
    async fn new_reporter_has_no_verdict_until_its_first_faults_are_listed() {
        let (registry, delay) = (ObjectFaultRegistry::default(), Duration::from_secs(30));
        let reporter = registry.add_reporter(delay).judging(&[ProblemKind::InvalidRule]);
        tokio::time::advance(delay * 9).await;
        assert_eq!(registry.list_unjudged_reasons(), ["InvalidRule"]);
        reporter.set([fault("shop", "")]);
        assert_eq!(registry.list_unjudged_reasons(), ["InvalidRule", "Refused"]);
        tokio::time::advance(delay).await;
        assert_eq!((registry.list_unjudged_reasons().len(), registry.list().len()), (0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn only_faults_that_last_without_interruption_are_listed() {
        let registry = ObjectFaultRegistry::default();
        let reporter = registry.add_reporter(Duration::from_secs(30));
        reporter.set([fault("blog", ""), fault("shop", "old")]);
        tokio::time::advance(Duration::from_secs(20)).await;
        reporter.set([fault("shop", "new")]);
        reporter.set([fault("blog", ""), fault("shop", "new")]);
        assert_eq!(registry.list(), []);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(registry.list(), [fault("shop", "new")]);
    }
}
