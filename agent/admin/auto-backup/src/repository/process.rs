//! Runs restic so that it takes neither the memory nor the processor from pods, and writes nothing to the card.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use disk_space::{SpaceNeed, make_room_blocking};
use runtime::{BackgroundCgroup, NodeResources};
use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use super::directory::enter_private_namespaces;
use crate::error::{AutoBackupError, Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::recovery_key::{RecoveryKey, SSH_HOST_VARIABLE, SSH_KEY_VARIABLE};

/// restic needs this much to derive the key from the password.
const MIN_MEMORY_BYTES: u64 = 80 << 20;
/// On a node with more than 1 GB, restic may use a third of the memory.
const MAX_MEMORY_BYTES: u64 = 320 << 20;
/// restic is killed when the node is this close to evicting pods. restic's limit leaves twice this margin free.
const MEMORY_MARGIN_BYTES: u64 = 16 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first version with exit codes for each cause, and with REST on a Unix socket.
const MIN_VERSION: [u32; 2] = [0, 17];
/// restic repeats a failed request for 15 minutes. A user who waits for a command gets the error after these attempts.
const MAX_QUICK_RETRIES: usize = 3;
const MAX_MESSAGE_BYTES: usize = 64 << 10;
const MAX_DETAIL_CHARS: usize = 500;
/// No namespace begins with a dot, so these names cannot collide with the directory of a claim.
const SSH_KEY_FILE: &str = ".ssh-key";
pub(super) const KNOWN_HOSTS_FILE: &str = ".known-hosts";

/// For the capacity of a resource, returns the available amount below which the kubelet evicts pods.
pub type EvictionLimit = Arc<dyn Fn(u64) -> u64 + Send + Sync>;

pub(super) struct SessionConfig {
    pub key: RecoveryKey,
    /// The working directory. The session sees a tmpfs there.
    pub directory: PathBuf,
    pub lock_owner: String,
    pub cgroup_root: String,
    pub memory_threshold: EvictionLimit,
    pub cancellation: CancellationToken,
}

#[derive(Clone, Copy)]
pub(super) enum RunMode<'a> {
    /// Fails soon if the target does not answer.
    Quick,
    /// Outlasts an outage of the network.
    Long,
    /// Like `Long`, and fails before the disk of this directory is so full that pods are evicted.
    Download(&'a Path),
}

/// Belongs to the thread that has entered it. All methods block.
pub(crate) struct ResticSession {
    pub(super) config: SessionConfig,
}

impl ResticSession {
    pub(super) fn enter(config: SessionConfig) -> Result<Self> {
        let isolate = || -> io::Result<()> {
            enter_private_namespaces()?;
            // `restic unlock` sends SIGHUP to the PID in each lock with its own host name. After a reboot, that PID
            // belongs to another program, so each session has another name.
            rustix::system::sethostname(
                format!("{}-{:08x}", config.lock_owner, rand::random::<u32>()).as_bytes(),
            )?;
            Ok(rustix::mount::mount("backup", &config.directory, "tmpfs", MountFlags::empty(), c"mode=700")?)
        };
        isolate().map_err(io_error("create the namespaces for restic"))?;
        for (variable, file) in [(SSH_KEY_VARIABLE, SSH_KEY_FILE), (SSH_HOST_VARIABLE, KNOWN_HOSTS_FILE)] {
            if config.key.get(variable).is_some() {
                let path = config.directory.join(file);
                fs::write(&path, config.key.decode(variable)?).map_err(io_error("write the key for SSH"))?;
                rustix::fs::chmod(&path, Mode::RUSR).map_err(io_error("write the key for SSH"))?;
            }
        }
        let output = Command::new("restic").arg("version").output();
        let output = output.map_err(|error| FailureCause::ResticMissing.with_detail(error.to_string()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.split([' ', '.']).skip(1).map_while(|number| number.parse::<u32>().ok());
        if version.lt(MIN_VERSION) {
            return Err(FailureCause::ResticMissing.with_detail(text.trim()).into());
        }
        Ok(Self { config })
    }

    /// Returns how much memory can be used before pods are evicted, and the node's memory.
    fn measure_spare_memory(&self) -> (u64, u64) {
        let memory = NodeResources::read(&self.config.cgroup_root, "").memory;
        (memory.available.saturating_sub((self.config.memory_threshold)(memory.capacity)), memory.capacity)
    }

    /// Returns the standard output.
    pub(super) fn run(&self, mode: RunMode<'_>, arguments: &[&str]) -> Result<Vec<u8>> {
        match self.run_with_messages(mode, arguments)? {
            (_, messages) if messages.contains(SKIPPED_SNAPSHOT_TEXT) => {
                Err(self.describe_failure(None, &messages))
            }
            (output, _) => Ok(output),
        }
    }

    fn describe_failure(&self, code: Option<i32>, messages: &str) -> AutoBackupError {
        classify_failure(code, messages).with_detail(summarize_messages(messages, &self.config.key)).into()
    }

    /// Also returns the standard error, and accepts that restic has skipped a snapshot.
    pub(super) fn run_with_messages(
        &self,
        mode: RunMode<'_>,
        arguments: &[&str],
    ) -> Result<(Vec<u8>, String)> {
        let (spare_bytes, capacity) = self.measure_spare_memory();
        let limit =
            spare_bytes.saturating_sub(2 * MEMORY_MARGIN_BYTES).min(MAX_MEMORY_BYTES.max(capacity / 3));
        let lack_of_memory =
            || FailureCause::NoMemory.with_detail(format!("restic may use {} MiB", limit >> 20)).into();
        if limit < MIN_MEMORY_BYTES {
            return Err(lack_of_memory());
        }
        let run_error = io_error("run restic");
        let cgroup = BackgroundCgroup::create(&self.config.cgroup_root, limit).map_err(&run_error)?;
        let [output_path, error_path] = [".stdout", ".stderr"].map(|name| self.config.directory.join(name));
        let start = || {
            let mut command = self.build_command(limit);
            command.args(arguments).stdout(File::create(&output_path)?).stderr(File::create(&error_path)?);
            confine_process(&mut command, cgroup.open_process_lists()?);
            Ok((File::open(&error_path)?, command.spawn()?))
        };
        let (error_file, mut child) = start().map_err(&run_error)?;
        // restic has inherited the low priority. Busy pods must not delay the thread that makes room for them.
        let _priority = sys::NormalPriority::acquire();
        let mut messages = String::new();
        let status = self.supervise(&mut child, mode, error_file, &mut messages);
        child.kill().and_then(|()| child.wait()).map_err(&run_error)?;
        let has_failed = FAILURES_WITH_EXIT_CODE_0.iter().any(|text| messages.contains(text));
        match status?.and_then(|status| status.code()) {
            Some(0) if !has_failed => Ok((fs::read(&output_path).map_err(&run_error)?, messages)),
            _ if cgroup.has_oom_kills() => Err(lack_of_memory()),
            code => Err(self.describe_failure(code, &messages)),
        }
    }

    fn build_command(&self, memory_limit: u64) -> Command {
        let SessionConfig { key, directory, .. } = &self.config;
        let mut command = Command::new("restic");
        command
            .current_dir(directory)
            .stdin(Stdio::null())
            .envs(key.restic_variables())
            .env("TMPDIR", directory)
            .env("TZ", "UTC");
        // Go's heap shares the limit with the program's code, and with the packs that wait in the tmpfs.
        command
            .env("GOMEMLIMIT", (memory_limit / 3 * 2).to_string())
            .envs([("GOGC", "20"), ("GOMAXPROCS", "1")]);
        let (backend, _) = key.repository().split_once(':').unwrap_or_default();
        command.args([
            "--quiet",
            "--no-cache",
            "--pack-size=4",
            &format!("--option={backend}.connections=2"),
        ]);
        if backend == "sftp" {
            let checking = if key.get(SSH_HOST_VARIABLE).is_some() { "yes" } else { "accept-new" };
            // With the alias, the recovery key still works when the server has another address.
            command.arg(format!(
                "--option=sftp.args=-F none -i {SSH_KEY_FILE} -oIdentitiesOnly=yes -oBatchMode=yes -oLogLevel=ERROR \
                 -oUserKnownHostsFile={KNOWN_HOSTS_FILE} -oHostKeyAlias=backups -oStrictHostKeyChecking={checking} \
                 -oConnectTimeout=30 -oServerAliveInterval=60"
            ));
        }
        command
    }

    /// Returns `None` if restic's messages show that further attempts are useless.
    fn supervise(
        &self,
        child: &mut Child,
        mode: RunMode<'_>,
        mut error_file: File,
        messages: &mut String,
    ) -> Result<Option<ExitStatus>> {
        loop {
            let (status, mut bytes) = (child.try_wait().map_err(io_error("wait for restic"))?, Vec::new());
            error_file.read_to_end(&mut bytes).map_err(io_error("read the messages of restic"))?;
            if !bytes.is_empty() && messages.len() > MAX_MESSAGE_BYTES {
                messages.clear();
            }
            messages.push_str(&String::from_utf8_lossy(&bytes));
            let is_absent =
                matches!(mode, RunMode::Quick) && messages.matches(RETRY_TEXT).count() >= MAX_QUICK_RETRIES;
            if status.is_some() || is_absent || (!bytes.is_empty() && is_target_full(messages)) {
                return Ok(status);
            }
            if self.config.cancellation.is_cancelled() {
                return Err(AutoBackupError::Interrupted);
            }
            if self.measure_spare_memory().0 < MEMORY_MARGIN_BYTES {
                return Err(FailureCause::NoMemory
                    .with_detail("restic was stopped to make room for pods")
                    .into());
            }
            if matches!(mode, RunMode::Download(path) if make_room_blocking(path, SpaceNeed::Estimated(0)).is_err())
            {
                return Err(FailureCause::NodeDiskFull.into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The process joins the cgroup, is the first choice of the OOM killer, and ends with the agent.
#[allow(unsafe_code)]
fn confine_process(command: &mut Command, process_lists: Vec<File>) {
    let confine = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        rustix::io::write(
            rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty())?,
            b"1000",
        )?;
        Ok(process_lists.iter().try_for_each(|file| rustix::io::write(file, b"0").map(drop))?)
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(confine) };
}

pub(super) const SKIPPED_SNAPSHOT_TEXT: &str = "Ignoring \"";
const FAILURES_WITH_EXIT_CODE_0: [&str; 3] =
    ["unable to modify the tags", "could not load snapshots", "unable to remove"];
const RETRY_TEXT: &str = "returned error, retrying after";

fn is_target_full(messages: &str) -> bool {
    let signs = [
        "insufficient storage",
        "no space left",
        "quota exceeded",
        "minimum free drive threshold",
        "cap exceeded",
    ];
    let mut lines = messages.lines().map(str::to_lowercase);
    lines.any(|line| line.contains("save") && signs.iter().any(|sign| line.contains(sign)))
}

/// `code` is restic's exit code.
fn classify_failure(code: Option<i32>, messages: &str) -> FailureCause {
    let has_any = |signs: &[&str]| signs.iter().any(|sign| messages.contains(sign));
    match code {
        Some(10) => FailureCause::RepositoryMissing,
        Some(11) => FailureCause::Locked,
        Some(12) => FailureCause::WrongPassword,
        _ if has_any(&["bucket does not exist"]) => FailureCause::RepositoryMissing,
        _ if has_any(&["Permission denied ("]) => FailureCause::SshKeyRefused,
        _ if is_target_full(messages) => FailureCause::TargetFull,
        _ if has_any(&["no space left on device"]) => FailureCause::NodeDiskFull,
        _ if has_any(&["repository contains errors", "invalid data returned"]) => FailureCause::Damaged,
        _ if has_any(&[
            RETRY_TEXT,
            "unable to open",
            "create repository",
            "403 Forbidden",
            "ssh command exited",
        ]) =>
        {
            FailureCause::TargetUnreachable
        }
        _ => FailureCause::Other,
    }
}

/// The first line usually has the cause, and the line with `Fatal` its consequence.
fn summarize_messages(messages: &str, key: &RecoveryKey) -> String {
    let unwrap_json = |line: &str| {
        let value: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        let message = value["message"].as_str().or(value["error"]["message"].as_str()).unwrap_or(line);
        key.hide_credentials(message).lines().next().unwrap_or_default().trim().to_owned()
    };
    let mut lines = messages
        .lines()
        .map(unwrap_json)
        .filter(|line| line.contains(char::is_alphabetic) && !line.contains("@@@"));
    let lines: Vec<String> =
        [lines.next(), lines.rfind(|line| line.starts_with("Fatal"))].into_iter().flatten().collect();
    let text = if lines.is_empty() { "ended without a message".to_owned() } else { lines.join("; ") };
    format!("restic: {text}")
        .chars()
        .filter(|character| !character.is_control())
        .take(MAX_DETAIL_CHARS)
        .collect()
}
