//! Reports the claims whose copy is missing, outdated or damaged. The volume's node knows whether copies succeed, and the
//! node of the copy knows whether its files are intact.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use problem_kinds::{
    ObjectFault, ObjectFaultReporter, PhysicalTask, ProblemKind, Remedy, RemedyCommand, UpdateImpact,
};
use sys::format_error_chain;
use volume_rules::LocalVolume;

use super::VolumeCopyService;
use crate::error::LocalVolumeError;

/// The leader needs a moment to choose another node, and the first pod to create the directory.
const MIN_FAULT_DELAY: Duration = Duration::from_secs(30);
/// A node that restarts or is upgraded is back within this time.
const MAX_FAULT_DELAY: Duration = Duration::from_secs(600);
/// A copy of a large volume takes long on a Pi.
const MIN_OVERDUE_DELAY: Duration = Duration::from_secs(3600);
/// How often a damaged or missing copy is checked for its repair.
const REPAIR_CHECK_INTERVAL: Duration = Duration::from_secs(15);
const CLAIM_KIND: &str = "PersistentVolumeClaim";
const CHOOSE_NODE: &str = "To use another node, name it in the claim's annotation bramble.io/copy-node";

pub(super) enum CopyFault<'a> {
    NoNode,
    Failed(&'a LocalVolumeError),
    Overdue,
    /// The copies would take too much of the card's time at the claim's interval.
    ShortInterval {
        sustainable_interval: Duration,
        is_postponed: bool,
    },
    Damaged,
    /// The node of a default copy has no complete copy.
    Missing,
    /// The node cannot tell whether its directory has the newest data.
    Unconfirmed(&'a LocalVolumeError),
}

impl CopyFault<'_> {
    /// How long the fault has to last before users see it.
    fn delay(&self, volume: &LocalVolume) -> Duration {
        let interval = volume.copy_interval.unwrap_or_default();
        match self {
            Self::NoNode | Self::Unconfirmed(_) => MIN_FAULT_DELAY,
            Self::Failed(_) => interval.clamp(MIN_FAULT_DELAY, MAX_FAULT_DELAY),
            Self::Missing => MAX_FAULT_DELAY,
            Self::Overdue => interval.max(MIN_OVERDUE_DELAY),
            Self::ShortInterval { .. } | Self::Damaged => Duration::ZERO,
        }
    }

    /// Returns `None` if the volume has no claim.
    fn describe(&self, volume: &LocalVolume) -> Option<ObjectFault> {
        let (claim, node) = (&volume.claim, volume.copy_node.as_deref().unwrap_or_default());
        let ((namespace, name), own_node) = (claim.split_once('/')?, &volume.placement.node);
        let correct_claim = |remedy: Remedy, text| remedy.correct_object(text, CLAIM_KIND, namespace, name);
        if volume.has_default_copy && matches!(self, Self::Failed(_) | Self::Overdue | Self::Missing) {
            // The list of problems joins these faults, and leaves out the claims that have a backup.
            let fault = ObjectFault::new(ProblemKind::VolumesUnprotected, CLAIM_KIND, namespace, name);
            let explanation = format!("The volume {claim} has no current copy.");
            return Some(fault.with_explanation(explanation).with_update_impact(UpdateImpact::Harmless));
        }
        let list_volumes = |text| Remedy::new().inspect(text, "kube-config volume list");
        let risk = format!("If {own_node} fails, the changes since the last copy are lost.");
        let (kind, explanation, remedy) = match self {
            Self::NoNode => (
                ProblemKind::CopyHasNoNode,
                format!("The volume {claim} gets no copies, because no other node can keep them."),
                correct_claim(Remedy::new().physical("Add a node", PhysicalTask::AddNode), CHOOSE_NODE).run(
                    "Or go without copies",
                    RemedyCommand::kubectl(namespace, "annotate --overwrite pvc")
                        .arg(name)
                        .words("bramble.io/copy-interval=off"),
                ),
            ),
            Self::Failed(LocalVolumeError::Connect { .. }) => (
                ProblemKind::CopyFailed,
                format!(
                    "The volume {claim} cannot be copied, because {node} is off or is no node of the cluster. {risk}"
                ),
                correct_claim(
                    Remedy::new().physical(format!("Start {node}"), PhysicalTask::PowerOn).on_node(node),
                    CHOOSE_NODE,
                ),
            ),
            Self::Failed(_) => (
                ProblemKind::CopyFailed,
                format!("The copies of the volume {claim} to {node} fail. {risk}"),
                correct_claim(list_volumes("See the cause"), CHOOSE_NODE),
            ),
            Self::Overdue | Self::Missing => (
                ProblemKind::CopyOverdue,
                format!(
                    "The copy of the volume {claim} to {node} is overdue, because it takes very long. {risk}"
                ),
                correct_claim(
                    list_volumes("See the age of the copy"),
                    "To copy less often, raise the claim's annotation bramble.io/copy-interval",
                ),
            ),
            Self::ShortInterval { sustainable_interval, is_postponed } => (
                ProblemKind::CopyOverdue,
                match is_postponed {
                    true if volume.recover_after.is_some() => format!(
                        "The volume {claim} is copied less often than its interval asks, because its copies would load \
                         the cards too much. An automatic recovery refuses a copy that is older than three intervals."
                    ),
                    true => format!(
                        "The volume {claim} is copied less often than its interval asks, because its copies would load \
                         the cards too much. {risk}"
                    ),
                    false => format!(
                        "The copies of the volume {claim} take more than a tenth of the time of {own_node}. They are not \
                         postponed, because an automatic recovery needs a recent copy."
                    ),
                },
                list_volumes("See the age of the copy")
                    .correct_object(
                        format!(
                            "Raise the claim's annotation bramble.io/copy-interval to {}m",
                            sustainable_interval.as_secs().div_ceil(60)
                        ),
                        CLAIM_KIND,
                        namespace,
                        name,
                    )
                    .advise("Or move the volume to a node with a faster disk"),
            ),
            Self::Damaged => (
                ProblemKind::CopyDamaged,
                format!("The copy of the volume {claim} on {node} has damaged files."),
                Remedy::new()
                    .run("Repair the files", RemedyCommand::new("kube-config volume verify").arg(claim))
                    .advise(format!("If this happens again, replace the card or disk of {node}")),
            ),
            Self::Unconfirmed(_) => (
                ProblemKind::DataNotConfirmed,
                format!("{own_node} cannot confirm that it has the newest data of the volume {claim}."),
                list_volumes("See the cause and the remedy"),
            ),
        };
        let detail = match self {
            Self::Failed(error) | Self::Unconfirmed(error) => format_error_chain(*error),
            _ => String::new(),
        };
        let fault = ObjectFault::new(kind, CLAIM_KIND, namespace, name);
        // Slow copies succeed, and an update that waited for them to become faster would never start.
        let is_harmless = match self {
            Self::ShortInterval { .. } => true,
            Self::Unconfirmed(_) => false,
            _ => volume.has_default_copy,
        };
        let fault = if is_harmless {
            fault.with_update_impact(UpdateImpact::Harmless)
        } else {
            fault.blocking_updates()
        };
        Some(fault.with_explanation(explanation).with_remedy(remedy).with_detail(detail))
    }
}

impl VolumeCopyService {
    /// Reports a fault until `reporter` is dropped or emptied. A reporter from an earlier call keeps the fault's age.
    pub(super) fn report_fault(
        &self,
        reporter: &mut Option<ObjectFaultReporter>,
        volume: &LocalVolume,
        fault: &CopyFault<'_>,
    ) {
        reporter
            .get_or_insert_with(|| self.faults.add_reporter(fault.delay(volume)))
            .set(fault.describe(volume));
    }

    /// Runs on the node that has the copy.
    pub(super) async fn report_damage_of_copy(self: Arc<Self>, volume: LocalVolume) {
        let (mut reporter, mut found_damage) = (None, self.found_damage.subscribe());
        let find_fault = |service: &Self, volume: &LocalVolume, path: &Path| {
            let store = service.volumes.files(volume, path).copy_store();
            Ok(if volume.has_default_copy && matches!(store.read_info(), Ok(None)) {
                Some(CopyFault::Missing)
            } else {
                (store.read_health()?.damaged_files > 0).then_some(CopyFault::Damaged)
            })
        };
        loop {
            if let Ok(Some(fault)) = self.run_on_files(&volume, find_fault).await {
                self.report_fault(&mut reporter, &volume, &fault);
                tokio::time::sleep(REPAIR_CHECK_INTERVAL).await;
            } else {
                reporter = None;
                // The wait cannot fail, because the service owns the sender.
                let _ = found_damage.changed().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api_client::EventRecorder;
    use api_client::testing::FakeApiServer;
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;
    use problem_kinds::FaultRegistry;

    use super::*;
    use crate::service::{PeerStream, VolumePeers};
    use crate::volumes::LocalVolumes;

    struct SilentPeers;

    #[async_trait::async_trait]
    impl VolumePeers for SilentPeers {
        async fn connect(&self, _: &str) -> std::io::Result<Box<dyn PeerStream>> {
            std::future::pending().await
        }
    }

    /// Maintains a volume whose copy never gets its turn. Returns the reasons of its faults after `duration`.
    async fn list_reasons_after(
        state_dir: &Path,
        copy_node: Option<&str>,
        duration: Duration,
    ) -> Vec<String> {
        let (api, faults) = (FakeApiServer::new(), FaultRegistry::default());
        let (volumes, peers) = (LocalVolumes::new(state_dir), Box::new(SilentPeers));
        let service = VolumeCopyService::new(volumes, api.client(), peers, Vec::new(), faults.clone());
        service.copy_permits.forget_permits(usize::MAX);
        let volume = LocalVolume {
            claim: "home/db".to_owned(),
            path: state_dir.join("data"),
            copy_node: copy_node.map(str::to_owned),
            copy_interval: Some(Duration::from_secs(60)),
            ..LocalVolume::from_name("pvc-1")
        };
        let recorder = EventRecorder::new(api.client()).0;
        let task = tokio::spawn(service.maintain_volume(volume, PersistentVolumeClaim::default(), recorder));
        tokio::time::sleep(duration).await;
        let reasons = faults.list().into_iter().map(|fault| fault.reason).collect();
        task.abort();
        reasons
    }

    #[tokio::test(start_paused = true)]
    async fn missing_node_slow_copy_and_unreadable_record_are_faults() {
        let (directory, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        for (state_dir, copy_node, delay, reason) in [
            (directory.path(), None, MIN_FAULT_DELAY, "CopyHasNoNode"),
            (directory.path(), Some("b"), MIN_OVERDUE_DELAY, "CopyOverdue"),
            (file.path(), Some("b"), MIN_FAULT_DELAY, "DataNotConfirmed"),
        ] {
            assert!(list_reasons_after(state_dir, copy_node, delay / 2).await.is_empty(), "{reason}");
            assert_eq!(list_reasons_after(state_dir, copy_node, delay * 2).await, [reason]);
        }
    }

    #[test]
    fn postponed_copies_name_an_interval_that_can_be_kept() {
        let volume = LocalVolume { claim: "home/db".to_owned(), ..LocalVolume::default() };
        let fault =
            CopyFault::ShortInterval { sustainable_interval: Duration::from_secs(901), is_postponed: true };
        assert!(fault.describe(&volume).unwrap().remedy().to_string().contains("copy-interval to 16m"));
    }

    #[test]
    fn errors_are_only_in_the_detail_and_a_restart_of_a_node_is_no_fault() {
        let volume = LocalVolume {
            claim: "home/db".to_owned(),
            copy_node: Some("b".to_owned()),
            copy_interval: Some(Duration::from_secs(24 * 3600)),
            ..LocalVolume::default()
        };
        let error = LocalVolumeError::File { path: "/hunter2".into(), source: std::io::Error::other("full") };
        let fault = CopyFault::Failed(&error).describe(&volume).unwrap();
        assert_eq!([&fault.namespace, &fault.name, &fault.reason], ["home", "db", "CopyFailed"]);
        assert!(
            fault.detail.contains("hunter2")
                && !(fault.remedy().to_string() + &fault.explanation).contains("hunter2")
        );
        assert_eq!(CopyFault::Failed(&error).delay(&volume), MAX_FAULT_DELAY);
        assert_eq!(CopyFault::NoNode.describe(&LocalVolume::from_name("pvc-1")), None);

        let volume = LocalVolume { has_default_copy: true, ..volume };
        for fault in [CopyFault::Failed(&error), CopyFault::Overdue, CopyFault::Damaged] {
            assert_eq!(fault.describe(&volume).unwrap().update_impact, UpdateImpact::Harmless);
        }
    }
}
