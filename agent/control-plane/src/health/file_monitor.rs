//! Verifies and repairs the files of a running node, so that damage does not remain until the next start.

use std::time::Duration;

use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind};

use cluster::node_files::NodeFiles;

/// A check only reads a few kilobytes.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub async fn keep_files_intact(files: NodeFiles, faults: FaultRegistry) {
    loop {
        let files = files.clone();
        let first_error = sys::run_blocking(move || files.repair()).await.into_iter().next();
        // A damaged file is only a warning, because the running node has everything that it needs in memory.
        let fault = first_error.map(|error| {
            NodeFault::new(
                ProblemKind::NodeFilesDamaged,
                FaultImpact::Warning,
                format!("{:#}", error.cause),
                error.remedy,
            )
        });
        faults.set(ProblemKind::NodeFilesDamaged, fault);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
