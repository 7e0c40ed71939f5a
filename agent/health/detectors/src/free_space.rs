//! Reports the disks and volumes that will soon be full. It reads counters of the kernel, and no directories.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use disk_space::{SpaceForecast, SpaceLevel, SpaceShortage};
use kubelet::{Kubelet, MountedClaimName};
use problem_kinds::{
    FaultRegistry, ObjectFault, PhysicalTask, ProblemKind, ProblemSeverity, Remedy, RemedyCommand,
    UpdateImpact, problem_clock_speed, scale_problem_delay,
};
use sys::format_size;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the future is dropped.
pub async fn report_disk_space(node: String, data_dir: PathBuf, registry: FaultRegistry) {
    let reporter = registry.add_reporter(CHECK_INTERVAL * 3 / 2).judging(&[ProblemKind::DiskFillsUp]);
    let directory = data_dir.clone();
    let mount_point = sys::run_blocking(move || find_mount_point(&directory)).await;
    let (mut forecast, start) = (SpaceForecast::default(), Instant::now());
    loop {
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
        let Some(level) = SpaceLevel::measure_node_disk(&data_dir).await else { continue };
        let shortage = forecast.add_level(level, start.elapsed() * problem_clock_speed());
        reporter.set(shortage.map(|shortage| describe_disk(&node, &mount_point, level, shortage)));
    }
}

/// Reports the mounted local volumes that have a size limit or another disk. Runs until the future is dropped.
pub async fn report_volume_space(kubelet: Arc<Kubelet>, data_dir: PathBuf, registry: FaultRegistry) {
    let reporter = registry.add_reporter(CHECK_INTERVAL * 3 / 2).judging(&[ProblemKind::VolumeFillsUp]);
    let (mut forecasts, start) = (BTreeMap::<MountedClaimName, SpaceForecast>::new(), Instant::now());
    loop {
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
        let (mut earlier_forecasts, mut faults) = (std::mem::take(&mut forecasts), Vec::new());
        for (claim, link) in kubelet.list_claim_links() {
            let data_dir = data_dir.clone();
            let Some(space) = sys::run_blocking(move || VolumeSpace::read(&link, &data_dir)).await else {
                continue;
            };
            let mut forecast = earlier_forecasts.remove(&claim).unwrap_or_default();
            let shortage = forecast.add_level(space.level, start.elapsed() * problem_clock_speed());
            faults.extend(shortage.map(|shortage| space.describe(&claim, shortage)));
            forecasts.insert(claim, forecast);
        }
        reporter.set(faults);
    }
}

fn find_mount_point(directory: &Path) -> PathBuf {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    directory
        .ancestors()
        .take_while(|path| device(path) == device(directory))
        .last()
        .unwrap_or(directory)
        .to_owned()
}

/// An import looks like a runaway log until it ends, so a trend is only advice.
fn judge_shortage(shortage: SpaceShortage) -> ProblemSeverity {
    match shortage {
        SpaceShortage::FewBytes | SpaceShortage::FewInodes => ProblemSeverity::AtRisk,
        SpaceShortage::FullIn(_) => ProblemSeverity::Advice,
    }
}

fn describe_shortage(level: SpaceLevel, shortage: SpaceShortage) -> String {
    let space =
        format!("{} of {} are free", format_size(level.free_bytes), format_size(level.capacity_bytes));
    match shortage {
        SpaceShortage::FewBytes => format!("is nearly full: {space}"),
        SpaceShortage::FewInodes => {
            format!("has too many files: {} of {} inodes are free", level.free_inodes, level.inodes)
        }
        SpaceShortage::FullIn(time) => {
            let time = match time.as_secs().div_ceil(3600) {
                ..=1 => "an hour".to_owned(),
                hours @ 2..48 => format!("{hours} hours"),
                hours => format!("{} days", hours.div_ceil(24)),
            };
            format!("will be full within {time} if its data keeps growing: {space}")
        }
    }
}

fn describe_disk(node: &str, mount_point: &Path, level: SpaceLevel, shortage: SpaceShortage) -> ObjectFault {
    let usage = match shortage {
        SpaceShortage::FewInodes => RemedyCommand::new("du -x -d 4 --inodes -t 5000"),
        _ => RemedyCommand::new("du -x -a -d 4 -h -t 100M"),
    };
    let remedy = Remedy::new()
        .inspect("See the sizes of the volumes", "kube-config volume ls")
        .inspect("See what takes the space", usage.arg(mount_point.display()))
        .physical(
            "Delete files of your own or of your applications that you no longer need. Leave the agent's files alone",
            PhysicalTask::FreeDiskSpace,
        )
        .advise("If you need all the data, move a volume to another node, or give the node a data disk")
        .on_node(node);
    let state = describe_shortage(level, shortage);
    ObjectFault::new(ProblemKind::DiskFillsUp, "Node", "", node)
        .with_explanation(format!(
            "The disk of {node} {state}. The node evicts pods before the disk is completely full."
        ))
        .with_remedy(remedy)
        .with_severity(judge_shortage(shortage))
        .with_update_impact(UpdateImpact::Harmless)
}

struct VolumeSpace {
    level: SpaceLevel,
    has_size_limit: bool,
}

impl VolumeSpace {
    /// Returns `None` for a volume that is not mounted, or that only the node's disk limits.
    fn read(link: &Path, data_dir: &Path) -> Option<Self> {
        let level = SpaceLevel::read(link).ok()?;
        let has_same_size = |path: &Path| {
            SpaceLevel::read(path).is_ok_and(|other| other.capacity_bytes == level.capacity_bytes)
        };
        let has_size_limit = local_volumes::has_project_quotas(link) && !has_same_size(&link.join(".."));
        (!has_same_size(data_dir)).then_some(Self { level, has_size_limit })
    }

    fn describe(
        &self,
        MountedClaimName { namespace, name }: &MountedClaimName,
        shortage: SpaceShortage,
    ) -> ObjectFault {
        const KIND: &str = "PersistentVolumeClaim";
        let (subject, remedy) = if self.has_size_limit {
            let text = format!("Raise the storage that the claim {name} requests");
            ("volume", Remedy::new().correct_object(text, KIND, namespace, name))
        } else {
            ("disk", Remedy::new())
        };
        let text = format!("Delete the data on this {subject} that you no longer need");
        let state = describe_shortage(self.level, shortage);
        ObjectFault::new(ProblemKind::VolumeFillsUp, KIND, namespace, name)
            .with_explanation(format!(
                "The {subject} of the claim {name} {state}. Writes to a full {subject} fail."
            ))
            .with_remedy(remedy.physical(text, PhysicalTask::FreeDiskSpace))
            .with_severity(judge_shortage(shortage))
            .with_update_impact(UpdateImpact::Harmless)
    }
}
