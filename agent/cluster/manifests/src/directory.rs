//! Applies the manifests in a directory of this node, and follows its changes. The charts in the directory `static`
//! are applied in the same way, each as the manifest of a Secret.

mod copy;
mod handover;
mod scan;
mod stored_copy;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use api_client::{ApiClient, NodeEventRecorder};
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind, Remedy};
use sys::{Backoff, DirectoryWatch};
use tokio::time::{Instant, sleep};

pub use self::handover::delete_unchanged_copies;
pub(crate) use self::scan::ManifestDirectoryKind;
use self::scan::{DirectoryContent, DirectoryIdentity, read_directory};
use crate::master_record::{DirectoryUse, MasterCandidate, StoredMasterRecord};
use crate::{ManifestProblem, ManifestSource, PendingDeletions};

/// Pauses after a failure. They double after each.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// A scan stores the copy again if its Secrets were deleted, and writes nothing otherwise.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// From this pause on, a failure is more than the start or the election of a leader.
const REPORTED_RETRY_DELAY: Duration = Duration::from_secs(30);
/// An object can need a definition that a chart in the same directory installs first.
pub(crate) const FAULT_DELAY: Duration = Duration::from_secs(90);

/// Applies the manifests of one directory, or reports that this node does not apply them.
pub(crate) struct ManifestDirectory<'a> {
    pub path: PathBuf,
    pub kind: ManifestDirectoryKind,
    pub node: &'a MasterCandidate,
    pub events: &'a NodeEventRecorder,
}

/// What one scan has to know of the scans before it.
struct ScanState {
    watch: DirectoryWatch,
    known_identity: Option<DirectoryIdentity>,
    pending_deletions: PendingDeletions,
}

#[derive(Default)]
struct ScanResult {
    problems: Vec<ManifestProblem>,
    /// Concerns the whole directory.
    fault: Option<ObjectFault>,
    is_fault_temporary: bool,
}

impl ManifestDirectory<'_> {
    /// Never returns. Each scan gets a new client, because the certificate of an administrator expires.
    pub(crate) async fn run<F: Future<Output = Result<ApiClient>>>(
        &self,
        create_client: impl Fn() -> F,
        is_master: bool,
        faults: &FaultRegistry,
    ) {
        let reporter = faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::InvalidManifest]);
        let directory_reporter = faults.add_reporter(FAULT_DELAY);
        let directory = self.path.display();
        let watch = match DirectoryWatch::new(&self.path) {
            Ok(watch) => watch,
            Err(error) => {
                tracing::error!(%directory, %error, "cannot watch manifests");
                directory_reporter.set([self.read_fault(&error)]);
                return std::future::pending().await;
            }
        };
        let (mut history, mut backoff) =
            (ProblemHistory::default(), Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY));
        let mut state =
            ScanState { watch, known_identity: None, pending_deletions: PendingDeletions::default() };
        loop {
            let retry_delay = backoff.next_delay();
            let needs_retry = match self.synchronize(create_client(), is_master, &mut state).await {
                Ok(ScanResult { problems, fault, is_fault_temporary }) => {
                    let needs_retry =
                        is_fault_temporary || problems.iter().any(|problem| problem.is_temporary);
                    directory_reporter.set(fault);
                    reporter.set(problems.iter().map(|ManifestProblem { file, message, .. }| {
                        ObjectFault::of_manifest_file(&self.node.name, &self.path.join(file), message)
                    }));
                    report_problems(self.events, history.add(problems)).await;
                    needs_retry
                }
                Err(error) => {
                    // Other errors come from the API, and are no mistake in the directory.
                    directory_reporter.set(error.downcast_ref().map(|error| self.read_fault(error)));
                    log_failure(&error.context(directory.to_string()), retry_delay);
                    true
                }
            };
            tokio::select! {
                () = state.watch.changed() => backoff.reset(),
                () = sleep(retry_delay), if needs_retry => {}
                () = sleep(COPY_CHECK_INTERVAL), if is_master => {}
                () = sys::sleep_until_deadline(state.pending_deletions.next_scan_time()) => {}
            }
        }
    }

    async fn synchronize(
        &self,
        client: impl Future<Output = Result<ApiClient>>,
        is_master: bool,
        state: &mut ScanState,
    ) -> Result<ScanResult> {
        state.pending_deletions.begin_scan(Instant::now());
        let content = match self.scan(state).await {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && !is_master && !self.node.has_manifests_dir =>
            {
                return Ok(ScanResult::default());
            }
            scan => scan.context("cannot read the directory")?,
        };
        let client = client.await?;
        // The record is read for each scan, because a master that was cut off may not know its successor yet.
        let mut stored = StoredMasterRecord::load(&client).await?;
        let (id, digest) = (content.identity.id, content.copy.digest());
        let mut result = ScanResult::default();
        let source = match stored.record.select_use(self.node, self.kind.name(), &id, &digest) {
            DirectoryUse::Outdated => return Ok(result),
            DirectoryUse::Changed if content.files.is_empty() => return Ok(result),
            DirectoryUse::Changed => {
                return Ok(ScanResult { fault: Some(self.unused_fault(&stored.record.master)), ..result });
            }
            DirectoryUse::OfNode { source } => ManifestSource::new(client, source, id),
            DirectoryUse::OfCluster { source } => {
                // The copy comes first. Otherwise a successor could apply files that are older than the objects.
                let copy_error = self.store_copy(&client, &mut stored, &id, content.copy).await?;
                result.fault = copy_error.as_ref().map(|error| self.copy_fault(error));
                result.is_fault_temporary = matches!(copy_error, Some(stored_copy::CopyError::Refused(_)));
                ManifestSource::new(client, source, id).with_copy(copy_error.is_none())
            }
        };
        result.problems = source.synchronize_scan(content.files, &mut state.pending_deletions).await?;
        Ok(result)
    }

    async fn scan(&self, state: &mut ScanState) -> io::Result<DirectoryContent> {
        loop {
            let (root, kind) = (self.path.clone(), self.kind);
            let (open_files, old_identity) = (state.watch.open_files().clone(), state.known_identity.clone());
            let read = move || read_directory(&root, kind, &open_files, old_identity.as_ref());
            let content = sys::run_blocking(read).await?;
            state.known_identity = Some(content.identity.clone());
            // A new directory may have changed before it was watched.
            if !state.watch.add_directories(&content.directories)? {
                return Ok(content);
            }
        }
    }

    pub(crate) fn read_fault(&self, error: &io::Error) -> ObjectFault {
        ObjectFault::of_manifest_file(&self.node.name, &self.path, &error.to_string())
    }

    fn unused_fault(&self, master: &str) -> ObjectFault {
        let (node, path) = (&self.node.name, self.path.display());
        let remedy = Remedy::new()
            .advise(format!("Copy the new and the changed files to that directory on {master}"))
            .correct_file(format!("Rename or delete {path} on {node}"), &path)
            .on_node(node);
        ObjectFault::new(ProblemKind::InvalidManifest, "File", "", &format!("{}-on-{node}", self.kind.name()))
            .with_explanation(format!(
                "The files in {path} on {node} are not applied, because {master} is the master."
            ))
            .with_remedy(remedy)
    }

    fn copy_fault(&self, error: &stored_copy::CopyError) -> ObjectFault {
        let (node, path) = (&self.node.name, self.path.display());
        let remedy = match error {
            stored_copy::CopyError::TooLarge => {
                Remedy::new().correct_file(format!("Move the largest files out of {path} on {node}"), &path)
            }
            stored_copy::CopyError::Refused(_) => Remedy::new()
                .advise("Remove the quota, policy or webhook that refuses Secrets in kube-system"),
        };
        ObjectFault::new(ProblemKind::InvalidManifest, "File", "", self.kind.name())
            .with_explanation(format!(
                "The cluster has no copy of {path}, so the files would be lost with {node}."
            ))
            .with_remedy(remedy.on_node(node))
            .with_detail(error.to_string())
    }
}

pub(crate) fn log_failure(error: &anyhow::Error, retry_delay: Duration) {
    let error = format_args!("{error:#}");
    if retry_delay < REPORTED_RETRY_DELAY {
        tracing::debug!(error, "cannot apply manifests yet");
    } else {
        tracing::warn!(error, "cannot apply manifests");
    }
}

/// Logs problems, and records an event of the node for each.
async fn report_problems(events: &NodeEventRecorder, problems: Vec<ManifestProblem>) {
    if problems.is_empty() {
        return;
    }
    for ManifestProblem { file, message, .. } in &problems {
        tracing::warn!(%file, problem = %message, "cannot apply manifest");
    }
    let messages = problems.iter().map(ToString::to_string);
    events.record_warnings("InvalidManifest", messages).await;
}

/// Remembers problems, so that each is reported once.
#[derive(Debug, Default)]
struct ProblemHistory {
    last: BTreeSet<ManifestProblem>,
    reported: BTreeSet<ManifestProblem>,
}

impl ProblemHistory {
    /// Returns the problems to report. Temporary ones are reported when they happen again: often an object only needs
    /// another one that is created at the same time.
    fn add(&mut self, problems: Vec<ManifestProblem>) -> Vec<ManifestProblem> {
        let problems: BTreeSet<ManifestProblem> = problems.into_iter().collect();
        self.reported.retain(|problem| problems.contains(problem));
        let is_new = |problem: &&ManifestProblem| {
            !self.reported.contains(*problem) && (!problem.is_temporary || self.last.contains(*problem))
        };
        let new_problems: Vec<ManifestProblem> = problems.iter().filter(is_new).cloned().collect();
        self.reported.extend(new_problems.iter().cloned());
        self.last = problems;
        new_problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_reported_once() {
        let problem = |message: &str, is_temporary| ManifestProblem {
            file: "a.yaml".to_owned(),
            message: message.to_owned(),
            is_temporary,
        };
        let (invalid, missing) = (problem("invalid", false), problem("no namespace", true));
        let mut history = ProblemHistory::default();
        let both = || vec![invalid.clone(), missing.clone()];
        assert_eq!(history.add(both()), std::slice::from_ref(&invalid));
        assert_eq!(history.add(both()), std::slice::from_ref(&missing));
        assert!(history.add(both()).is_empty());
        assert!(history.add(Vec::new()).is_empty());
        assert_eq!(history.add(both()), std::slice::from_ref(&invalid));
    }
}
