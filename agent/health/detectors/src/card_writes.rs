//! Reports that the node writes enough to wear out its SD card.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use card_wear::{
    CardWriter, SAMPLES_PER_DAY, SdCard, WearRecord, WriteCounters, WritingWorkload, describe_wear,
};
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use kubelet::{Kubelet, PodDiskIo};
use problem_kinds::{FaultRegistry, ProblemKind};
use problems::rows::PodOwner;
use procfs::process::Process;

const RECORD_FILE: &str = "card-wear.json";
const DAY_SECONDS: u64 = 24 * 3600;

/// Runs until the future is dropped. Ends at once on a machine without an SD card.
pub async fn report_card_wear(
    node: String,
    kubelet: Arc<Kubelet>,
    data_dir: PathBuf,
    registry: FaultRegistry,
) {
    let reporter = registry.add_reporter(Duration::ZERO).judging(&[ProblemKind::CardWearsOut]);
    let day_seconds = std::env::var("BRAMBLE_WEAR_DAY_SECONDS").ok().and_then(|text| text.parse().ok());
    let interval = Duration::from_secs(day_seconds.unwrap_or(DAY_SECONDS)) / SAMPLES_PER_DAY;
    let Some(mut card) = find_card(&data_dir).await else { return };
    let file = data_dir.join(RECORD_FILE);
    let saved_record = sys::run_blocking(move || std::fs::read(file)).await.unwrap_or_default();
    let mut record: WearRecord = serde_json::from_slice(&saved_record).unwrap_or_default();
    // The first reading waits until the kubelet knows its pods. Otherwise, all their earlier writes would count as new.
    let mut last_counters = None;
    loop {
        reporter.set(record.excessive_writes().map(|day| describe_wear(&node, &card, day)));
        tokio::time::sleep(interval).await;
        let Some(current_card) = find_card(&data_dir).await else { continue };
        card = current_card;
        let counters = read_counters(card.clone(), &kubelet).await;
        if let Some(earlier) = &last_counters {
            record.add_sample(earlier, &counters);
        }
        last_counters = Some(counters);
        let (file, content) =
            (data_dir.join(RECORD_FILE), record.needs_saving(&card).then(|| record.clone()));
        if let Err(error) = sys::run_blocking(move || replace_record(&file, content.as_ref())).await {
            tracing::warn!(%error, "cannot record wear of card");
        }
    }
}

fn replace_record(file: &Path, record: Option<&WearRecord>) -> io::Result<()> {
    match record {
        Some(record) => sys::write_atomic(file, &serde_json::to_vec(record)?),
        None => sys::ignore_missing(std::fs::remove_file(file)).map(drop),
    }
}

async fn find_card(data_dir: &Path) -> Option<SdCard> {
    let data_dir = data_dir.to_owned();
    sys::run_blocking(move || SdCard::find(Path::new("/sys"), &data_dir)).await
}

async fn read_counters(card: SdCard, kubelet: &Kubelet) -> WriteCounters {
    let (pods, pods_cgroup) = (kubelet.read_pod_disk_io().await, kubelet.pod_cgroup_parents().swap_remove(0));
    sys::run_blocking(move || {
        let mut counters = WriteCounters::new(card);
        counters.add_cgroups(Path::new("/sys/fs/cgroup"), &pods_cgroup);
        for pod in &pods {
            add_pod(&mut counters, pod);
        }
        // The counters of threads and processes do not tell the disk.
        if counters.card.has_data_directory {
            for thread in store::LOG_THREADS {
                counters.add(CardWriter::ClusterState, thread, sys::read_thread_writes(thread));
            }
            counters.add(CardWriter::VolumeCopies, "", sys::read_thread_writes(local_volumes::COPY_THREAD));
        }
        counters
    })
    .await
}

fn add_pod(counters: &mut WriteCounters, PodDiskIo { pod, disks, container_pids }: &PodDiskIo) {
    let Some(workload) = find_workload(pod) else { return };
    if counters.card.has_data_directory {
        for pid in container_pids {
            if let Some(bytes) = read_shim_writes(*pid) {
                counters.add(CardWriter::Logs(workload.clone()), &pid.to_string(), bytes);
            }
        }
    }
    if let Some(disk) = disks.iter().find(|disk| disk.device == counters.card.device_path) {
        counters.add(CardWriter::Workload(workload), &pod.uid().unwrap_or_default(), disk.written_bytes);
    }
}

/// Returns `None` for the pod of a Job, whose name changes with each run.
fn find_workload(pod: &Pod) -> Option<WritingWorkload> {
    let (kind, name) = match PodOwner::new(pod) {
        None => ("Pod".to_owned(), pod.name_any()),
        Some(owner) if owner.kind == "Job" => return None,
        Some(PodOwner { deployment_name: Some(name), .. }) => ("Deployment".to_owned(), name),
        Some(owner) => (owner.kind, owner.name),
    };
    Some(WritingWorkload { kind, namespace: pod.namespace()?, name })
}

/// The shim is the parent of a container's first process, and writes the container's log.
fn read_shim_writes(container_pid: u32) -> Option<u64> {
    let shim_pid = Process::new(container_pid.try_into().ok()?).ok()?.stat().ok()?.ppid;
    // The counter of the whole process would include its ended children.
    Some(Process::new(shim_pid).ok()?.task_main_thread().ok()?.io().ok()?.write_bytes)
}
