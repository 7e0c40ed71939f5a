//! Checks and waits that several tests run on a guest.

use std::time::Duration;

use crate::Guest;
use anyhow::{Context, Result, ensure};
use serde_json::json;

pub const MINUTE: Duration = Duration::from_secs(60);

/// Waits until systemd has started all units. Fails if one of them has failed.
pub fn check_system_is_healthy(guest: &mut Guest) -> Result<()> {
    let state = guest.run_command("systemctl is-system-running --wait", 5 * MINUTE)?;
    let failed_units = guest.run_successfully("systemctl list-units --failed --no-legend --plain", MINUTE)?;
    ensure!(
        failed_units.trim().is_empty() && state.text.contains("running"),
        "the system is {}, failed units: {failed_units}\n{}",
        state.text.trim(),
        guest.run_command("journalctl -b -p warning --no-pager | tail -40", MINUTE)?.text
    );
    Ok(())
}

/// If `result` is an error, adds the output of a command on the guest to it.
pub fn with_output_on_error<T>(result: Result<T>, guest: &mut Guest, command: &str) -> Result<T> {
    result.with_context(|| {
        guest.run_command(command, MINUTE).map_or_else(|error| format!("{error:#}"), |output| output.text)
    })
}

/// Waits until the cluster has a problem with this reason, which mentions `cause`.
pub fn wait_for_problem(guest: &mut Guest, reason: &str, cause: &str) -> Result<()> {
    guest.wait_for_json("kube-config info --json; true", 3 * MINUTE, |info| {
        let mut problems = info["clusterProblems"]["problems"].as_array().into_iter().flatten();
        problems.any(|problem| problem["key"]["reason"] == reason && problem.to_string().contains(cause))
    })?;
    Ok(())
}

/// Waits until a Node reports this version as its update. The public status page names no version.
pub fn wait_for_available_update(guest: &mut Guest, version: &str) -> Result<()> {
    guest.wait_for_json("kubectl get nodes -o json", 5 * MINUTE, |list| {
        let mut nodes = list["items"].as_array().into_iter().flatten();
        nodes.any(|node| node["metadata"]["annotations"]["bramble.io/update-available"] == version)
    })?;
    Ok(())
}

/// Prints a measurement in the format that `hack/bench image` reads.
pub fn print_measurement(name: &str, value: f64) {
    println!("measured: {name} = {value:.1}");
}

/// Returns the seconds from the kernel's start until the shell on the console starts, and until the node is
/// Ready.
pub fn boot_times(guest: &mut Guest) -> Result<(f64, f64)> {
    let shell_start = "systemctl show -P ActiveEnterTimestampMonotonic console-getty.service";
    let login: f64 = guest.run_successfully(shell_start, MINUTE)?.trim().parse()?;
    let get_ready_time = "kubectl get nodes -o jsonpath='{.items[0].status.conditions[?(@.type==\"Ready\")].lastTransitionTime}'";
    let read_times = format!("date -d \"$({get_ready_time})\" +%s && sed -n 's/^btime //p' /proc/stat");
    let output = guest.run_successfully(&read_times, MINUTE)?;
    let (ready_at, booted_at) =
        output.trim().split_once('\n').context("the guest has not printed two times")?;
    Ok((login / 1e6, ready_at.trim().parse::<f64>()? - booted_at.trim().parse::<f64>()?))
}

/// Memory that the whole system uses, in MB.
pub struct UsedMemory {
    /// Unlike `free`, this does not count the kernel's per-CPU lists of free pages, which can hold tens of megabytes after a
    /// program has ended.
    pub total: f64,
    /// The part that is locked. On a card, this is the code of the agent.
    pub locked: f64,
}

pub fn used_memory(guest: &mut Guest) -> Result<UsedMemory> {
    let command = "echo PageSize: $(getconf PAGESIZE); grep -h : /proc/meminfo /proc/zoneinfo";
    let output = guest.run_successfully(command, MINUTE)?;
    let sum = |label: &str| {
        let values = output.lines().filter_map(|line| line.trim().strip_prefix(label));
        let numbers = values.filter_map(|value| value.trim_end_matches("kB").trim().parse::<f64>().ok());
        numbers.reduce(|a, b| a + b).with_context(|| format!("{label} is missing in {output}"))
    };
    let per_cpu_free_bytes = sum("count:")? * sum("PageSize:")?;
    let total_bytes = (sum("MemTotal:")? - sum("MemAvailable:")?) * 1024.0 - per_cpu_free_bytes;
    Ok(UsedMemory { total: total_bytes / 1e6, locked: sum("Mlocked:")? * 1024.0 / 1e6 })
}

/// Waits for a default route, because the shell on the console starts before the network is up.
pub fn wait_for_network(guest: &mut Guest) -> Result<()> {
    guest.wait_for_output("ip route", "default", 8 * MINUTE).map(drop)
}

/// Runs `kube-config enable-master`, and waits until the node is Ready.
pub fn enable_master(guest: &mut Guest) -> Result<()> {
    println!("{}", guest.run_successfully("kube-config enable-master", 4 * MINUTE)?);
    guest.wait_for_output("kubectl get nodes", " Ready ", 8 * MINUTE)?;
    Ok(())
}

/// Loads an image that is created on the node, runs a pod with it, and checks the pod's output.
pub fn check_pod_with_loaded_image(guest: &mut Guest) -> Result<()> {
    load_hello_image(guest)?;
    guest.run_successfully(
        "kubectl run hello --image=example.org/hello:1 --image-pull-policy=Never --restart=Never",
        MINUTE,
    )?;
    guest.wait_for_output("kubectl get pod hello", "Completed", 4 * MINUTE)?;
    guest.wait_for_output("kubectl logs hello", "hello from the card", MINUTE)?;
    guest.run_successfully("kubectl delete pod hello", 2 * MINUTE)?;
    Ok(())
}

/// Creates the image `example.org/hello:1` from the node's own bash, and loads it.
pub fn load_hello_image(guest: &mut Guest) -> Result<()> {
    guest.run_successfully(&create_hello_archive_script(), 3 * MINUTE)?;
    guest.run_successfully("kube-config load /root/hello.tar", 3 * MINUTE)?;
    Ok(())
}

/// Creates a pod that appends a line to a file in its volume whenever it starts.
pub fn create_pod_with_volume(guest: &mut Guest) -> Result<()> {
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", "echo started >>/data/starts; coproc read; wait"],
        "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "notes"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "notes"}, "spec": {"containers": [container],
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "notes"}}]}},
    ]});
    guest.write_file("/root/objects.json", &objects.to_string())?;
    guest.run_successfully("kubectl create --validate=false -f /root/objects.json", 3 * MINUTE).map(drop)
}

pub fn wait_for_pod_starts(guest: &mut Guest, count: usize) -> Result<()> {
    let result = guest.wait_for_count("cat /var/lib/bramble/volumes/*/starts | wc -l", count, 8 * MINUTE);
    with_output_on_error(result, guest, "journalctl -b -u bramble --no-pager | tail -n 40")
}

/// Sets the time of the nightly backups to the next minute, and waits until the state and all claims are saved.
pub fn wait_for_scheduled_backup(guest: &mut Guest) -> Result<()> {
    let now: i64 = guest.run_successfully("date +%s", MINUTE)?.trim().parse()?;
    guest.wait_for_success("kube-config auto-backup enable --at $(date -d 70sec +%R)", 3 * MINUTE)?;
    // The pause leaves the guest's processor to restic, which has the lowest priority.
    let status = guest.wait_for_json("sleep 10; kube-config auto-backup --json", 20 * MINUTE, |status| {
        let (status, claims) = (&status["backups"], status["backups"]["claims"].as_array());
        let mut times =
            claims.into_iter().flatten().map(|claim| &claim["savedAt"]).chain([&status["stateSavedAt"]]);
        let is_saved = times.all(|time| time.as_i64() > Some(now));
        status["isRunning"] == false && (is_saved || status["problems"] != json!([]))
    })?;
    ensure!(status["backups"]["problems"] == json!([]), "{status}");
    Ok(())
}

/// A shell script that creates a docker-save archive with one layer: bash and the libraries that it needs.
fn create_hello_archive_script() -> String {
    let config = r#"{\"architecture\":\"$arch\",\"os\":\"linux\",\"config\":{\"Cmd\":[\"/bin/bash\",\"-c\",\"echo hello from the card\"]},\"rootfs\":{\"type\":\"layers\",\"diff_ids\":[\"sha256:$digest\"]}}"#;
    [
        "rm -rf /root/img && mkdir -p /root/img/root/bin /root/img/out && cd /root/img",
        "cp /bin/bash root/bin/",
        "case $(uname -m) in aarch64) arch=arm64 ;; x86_64) arch=amd64 ;; *) arch=arm ;; esac",
        "for l in $(ldd /bin/bash | grep -o '/[^ ]*'); do mkdir -p root$(dirname $l); cp -L $l root$l; done",
        "tar -C root -cf out/layer.tar .",
        "digest=$(sha256sum out/layer.tar | cut -d' ' -f1)",
        &format!("echo \"{config}\" > out/config.json"),
        r#"echo '[{"Config":"config.json","RepoTags":["example.org/hello:1"],"Layers":["layer.tar"]}]' > out/manifest.json"#,
        "tar -C out -cf /root/hello.tar config.json layer.tar manifest.json",
        "cd",
    ]
    .join(" && ")
}
