//! Runs restic so that it takes neither the memory nor the processor from pods, and writes nothing to the card.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use disk_space::{SpaceNeed, make_room_blocking};
use runtime::{BackgroundCgroup, CompressionScope, MemoryCompressor, NodeResources};
use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use super::cache::ResticCache;
use super::directory::enter_private_namespaces;
use crate::error::{AutoBackupError, Result, io_error};
use crate::rules::failure::{BackupFailure, FailureCause};
use crate::rules::messages::{
    RETRY_TEXT, classify_failure, has_failed_request, has_only_stored_lost_data, is_target_full,
    summarize_messages,
};
use crate::rules::recovery_key::{CA_VARIABLE, RecoveryKey, SSH_HOST_VARIABLE, SSH_KEY_VARIABLE};

/// restic needs this much to derive the key from the password.
const MIN_MEMORY_BYTES: u64 = 80 << 20;
/// On a node with more than 1 GB, restic may use a third of the memory.
const MAX_MEMORY_BYTES: u64 = 320 << 20;
/// restic is killed when the node is this close to evicting pods. restic's limit leaves twice this margin free.
const MEMORY_MARGIN_BYTES: u64 = 16 << 20;
/// The memory of pods is compressed until restic can have this much, which suffices for about 200,000 files.
const WANTED_MEMORY_BYTES: u64 = 128 << 20;
/// Each round takes up to half a second.
const MAX_COMPRESSION_ROUNDS: usize = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first version with exit codes for each cause, and with REST on a Unix socket.
const MIN_VERSION: [u32; 2] = [0, 17];
/// restic repeats a failed request for 15 minutes. A user who waits for a command gets the error after these attempts.
const MAX_QUICK_RETRIES: usize = 3;
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// No namespace begins with a dot, so these names cannot collide with the directory of a claim.
const SSH_KEY_FILE: &str = ".ssh-key";
const SSH_LOG_FILE: &str = ".ssh-log";
const CA_FILE: &str = ".ca";
const OUTPUT_FILE: &str = ".stdout";
/// Has all messages of the last run.
pub(super) const ERROR_FILE: &str = ".stderr";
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
    pub compressible_cgroup: Option<&'static str>,
    pub cancellation: CancellationToken,
}

#[derive(Clone, Copy)]
pub(super) enum RunMode<'a> {
    /// Fails soon if the target does not answer.
    Quick,
    /// Outlasts an outage of the network.
    Long,
    /// Like `Long`, and ends restic at a failed read, after which it would take the data for lost.
    Repair,
    /// Like `Long`, and fails before the disk of this directory is so full that pods are evicted.
    Download(&'a Path),
}

/// Reads the standard output while restic runs. It is called again if restic has to begin again without its cache.
pub(super) type OutputReader<'a> = dyn FnMut(&mut dyn BufRead) + Send + 'a;

pub(super) struct ResticRun {
    /// Empty if an [`OutputReader`] has received the output.
    pub output: Vec<u8>,
    /// The standard error. Of a very long list of errors about single files, only the beginning is included.
    pub messages: String,
    pub failure: Option<BackupFailure>,
}

impl ResticRun {
    pub(super) fn ensure_success(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), |failure| Err(failure.into()))
    }
}

/// Belongs to the thread that has entered it. All methods block.
pub(crate) struct ResticSession {
    pub(super) config: SessionConfig,
    /// `None` for a disk or a share, whose requests are cheap, and after the cache has become too large.
    cache: RefCell<Option<ResticCache>>,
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
        for (variable, file) in
            [(SSH_KEY_VARIABLE, SSH_KEY_FILE), (SSH_HOST_VARIABLE, KNOWN_HOSTS_FILE), (CA_VARIABLE, CA_FILE)]
        {
            if config.key.get(variable).is_some() {
                let path = config.directory.join(file);
                fs::write(&path, config.key.decode(variable)?).map_err(io_error("pass a key to restic"))?;
                rustix::fs::chmod(&path, Mode::RUSR).map_err(io_error("pass a key to restic"))?;
            }
        }
        let output = Command::new("restic").arg("version").output();
        let output = output.map_err(|error| FailureCause::ResticMissing.with_detail(error.to_string()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.split([' ', '.']).skip(1).map_while(|number| number.parse::<u32>().ok());
        if version.lt(MIN_VERSION) {
            return Err(FailureCause::ResticMissing.with_detail(text.trim()).into());
        }
        let session = Self { config, cache: RefCell::default() };
        if session.relay_socket().is_none() {
            let cache =
                ResticCache::open(&session.config.directory).map_err(io_error("create restic's cache"))?;
            session.cache.replace(Some(cache));
        }
        Ok(session)
    }

    /// Returns `rest`, `s3` or `sftp`.
    pub(super) fn backend(&self) -> &str {
        self.config.key.repository().split(':').next().unwrap_or_default()
    }

    /// Returns the socket on which the agent serves a repository that is on a disk or a share.
    pub(super) fn relay_socket(&self) -> Option<&str> {
        self.config.key.repository().strip_prefix("rest:http+unix://")?.strip_suffix(":/")
    }

    pub(super) fn clear_cache(&self) -> Result<()> {
        self.cache.borrow().iter().try_for_each(ResticCache::clear).map_err(io_error("clear restic's cache"))
    }

    pub(super) fn stop_caching(&self) -> Result<()> {
        self.clear_cache().map(|()| drop(self.cache.take()))
    }

    fn cached_bytes(&self) -> u64 {
        self.cache.borrow().as_ref().map_or(0, ResticCache::used_bytes)
    }

    /// Makes room if the node compresses memory, and returns how much memory restic and its cache may use now.
    pub(super) fn memory_limit(&self) -> u64 {
        let _priority = sys::NormalPriority::acquire();
        for _ in 0..MAX_COMPRESSION_ROUNDS {
            let Some(compressor) = self.detect_compressor() else { return self.measure_usable_memory() };
            let missing_bytes = WANTED_MEMORY_BYTES.saturating_sub(self.measure_usable_memory());
            if missing_bytes == 0
                || self.config.cancellation.is_cancelled()
                || compressor.compress(missing_bytes, CompressionScope::AllPagesOfIdleContainers) == 0
            {
                break;
            }
        }
        // Such a node reserves nothing for restic, so restic may borrow the memory below the eviction threshold. The kubelet
        // counts that memory as available, and kills restic if pods thrash.
        self.measure_usable_memory().max(MIN_MEMORY_BYTES)
    }

    fn detect_compressor(&self) -> Option<MemoryCompressor> {
        MemoryCompressor::detect(&self.config.cgroup_root, self.config.compressible_cgroup?)
    }

    fn is_memory_exhausted(&self) -> bool {
        let can_borrow = || {
            self.detect_compressor().is_some()
                && NodeResources::read(&self.config.cgroup_root, "").memory.available >= MEMORY_MARGIN_BYTES
        };
        self.measure_spare_memory().0 < MEMORY_MARGIN_BYTES && !can_borrow()
    }

    fn measure_usable_memory(&self) -> u64 {
        let (spare_bytes, capacity) = self.measure_spare_memory();
        let usable_bytes =
            spare_bytes.saturating_add(self.cached_bytes()).saturating_sub(2 * MEMORY_MARGIN_BYTES);
        usable_bytes.min(MAX_MEMORY_BYTES.max(capacity / 3))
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
                Err(self.describe_failure(None, &messages).into())
            }
            (output, _) => Ok(output),
        }
    }

    pub(super) fn describe_failure(&self, code: Option<i32>, messages: &str) -> BackupFailure {
        // restic can end before it has passed on ssh's reason.
        let messages =
            fs::read_to_string(self.config.directory.join(SSH_LOG_FILE)).unwrap_or_default() + messages;
        let cause = match classify_failure(code, &messages) {
            // The agent's own server answers each error of the disk with the status 403.
            FailureCause::DeletionRefused if self.relay_socket().is_some() => FailureCause::TargetUnreachable,
            cause => cause,
        };
        cause.with_detail(summarize_messages(&messages, &self.config.key))
    }

    /// Also returns the standard error, and accepts that restic has skipped a snapshot.
    pub(super) fn run_with_messages(
        &self,
        mode: RunMode<'_>,
        arguments: &[&str],
    ) -> Result<(Vec<u8>, String)> {
        let run = self.execute(mode, arguments, None)?;
        run.ensure_success().map(|()| (run.output, run.messages))
    }

    /// Fails only for a cause on this node. The result has restic's own failure.
    pub(super) fn execute(
        &self,
        mode: RunMode<'_>,
        arguments: &[&str],
        mut reader: Option<&mut OutputReader<'_>>,
    ) -> Result<ResticRun> {
        match self.execute_once(mode, arguments, reader.as_deref_mut()) {
            Err(error) if error.cause() == FailureCause::NoMemory && self.cached_bytes() > 0 => {
                tracing::info!(bytes = self.cached_bytes(), "repeating restic without cache");
                self.stop_caching()?;
                if !arguments.contains(&"--no-lock") {
                    // restic knows that the lock of the killed process is stale, because the host name is the same.
                    self.run(RunMode::Quick, &["unlock"])?;
                }
                self.execute_once(mode, arguments, reader)
            }
            result => result,
        }
    }

    fn execute_once(
        &self,
        mode: RunMode<'_>,
        arguments: &[&str],
        reader: Option<&mut OutputReader<'_>>,
    ) -> Result<ResticRun> {
        let (run_error, path) = (io_error("run restic"), self.config.directory.join(OUTPUT_FILE));
        let Some(reader) = reader else {
            let run = self.run_process(mode, arguments, File::create(&path).map_err(&run_error)?.into())?;
            return Ok(ResticRun { output: fs::read(&path).map_err(&run_error)?, ..run });
        };
        let (output, writer) = io::pipe().map_err(&run_error)?;
        std::thread::scope(|scope| {
            scope.spawn(|| reader(&mut BufReader::new(output)));
            self.run_process(mode, arguments, writer.into())
        })
    }

    fn run_process(&self, mode: RunMode<'_>, arguments: &[&str], output: Stdio) -> Result<ResticRun> {
        let shared_limit = self.memory_limit();
        // The new cgroup counts only the files that this run adds to the cache.
        let limit = shared_limit.saturating_sub(self.cached_bytes());
        let lack_of_memory =
            || FailureCause::NoMemory.with_detail(format!("restic may use {} MiB", limit >> 20)).into();
        if limit < MIN_MEMORY_BYTES {
            return Err(lack_of_memory());
        }
        let run_error = io_error("run restic");
        let cgroup = BackgroundCgroup::create(&self.config.cgroup_root, limit).map_err(&run_error)?;
        let error_path = self.config.directory.join(ERROR_FILE);
        let start = || {
            File::create(self.config.directory.join(SSH_LOG_FILE))?;
            let mut command =
                self.build_command(limit, matches!(arguments, ["backup" | "restore", "--json", ..]));
            command.args(arguments).stdout(output).stderr(File::create(&error_path)?);
            confine_process(&mut command, cgroup.open_process_lists()?);
            Ok((File::open(&error_path)?, command.spawn()?))
        };
        let (error_file, mut child) = start().map_err(&run_error)?;
        // restic has inherited the low priority. Busy pods must not delay the thread that makes room for them.
        let _priority = sys::NormalPriority::acquire();
        let mut messages = String::new();
        let status = self.supervise(&mut child, mode, shared_limit / 4, error_file, &mut messages);
        child.kill().and_then(|()| child.wait()).map_err(&run_error)?;
        let has_failed = FAILURES_WITH_EXIT_CODE_0.iter().any(|text| messages.contains(text));
        let all_messages = BufReader::new(File::open(&error_path).map_err(&run_error)?).lines();
        let failure = match status?.and_then(|status| status.code()) {
            Some(0) if !has_failed => None,
            Some(3) if has_only_stored_lost_data(all_messages.map(io::Result::unwrap_or_default)) => None,
            _ if cgroup.has_oom_kills() => return Err(lack_of_memory()),
            code => Some(self.describe_failure(code, &messages)),
        };
        // `restic tag` has saved the new snapshot when an append-only server refuses to delete the old one.
        let failure = failure.filter(|failure| {
            failure.cause != FailureCause::DeletionRefused || !arguments.starts_with(&["tag", "--set"])
        });
        Ok(ResticRun { output: Vec::new(), messages, failure })
    }

    fn build_command(&self, memory_limit: u64, reports_status: bool) -> Command {
        let SessionConfig { key, directory, .. } = &self.config;
        let mut command = Command::new("restic");
        command
            .current_dir(directory)
            .stdin(Stdio::null())
            .envs(key.restic_variables())
            .env("TMPDIR", directory)
            .env("TZ", "UTC");
        // With --json, this turns on the status lines in spite of --quiet.
        command.envs(reports_status.then_some(("RESTIC_PROGRESS_FPS", "2")));
        // Go's heap shares the limit with the program's code, and with the packs that wait in the tmpfs.
        command
            .env("GOMEMLIMIT", (memory_limit / 3 * 2).to_string())
            .envs([("GOGC", "20"), ("GOMAXPROCS", "1")]);
        let backend = self.backend();
        command.args(["--quiet", "--pack-size=4", &format!("--option={backend}.connections=2")]);
        match &*self.cache.borrow() {
            Some(cache) => command.arg("--cache-dir").arg(cache.path()),
            None => command.arg("--no-cache"),
        };
        command.args(key.get(CA_VARIABLE).map(|_| format!("--cacert={CA_FILE}")));
        if backend == "sftp" {
            let checking = if key.get(SSH_HOST_VARIABLE).is_some() { "yes" } else { "accept-new" };
            // With the alias, the recovery key still works when the server has another address.
            command.arg(format!(
                "--option=sftp.args=-F none -i {SSH_KEY_FILE} -oIdentitiesOnly=yes -oBatchMode=yes -oLogLevel=ERROR \
                 -oUserKnownHostsFile={KNOWN_HOSTS_FILE} -oHostKeyAlias=backups -oStrictHostKeyChecking={checking} \
                 -oConnectTimeout=30 -oServerAliveInterval=60 -E {SSH_LOG_FILE}"
            ));
        }
        command
    }

    /// Returns `None` if restic's messages show that further attempts are useless.
    fn supervise(
        &self,
        child: &mut Child,
        mode: RunMode<'_>,
        max_cached_bytes: u64,
        mut error_file: File,
        messages: &mut String,
    ) -> Result<Option<ExitStatus>> {
        let mut unread = Vec::new();
        loop {
            let status = child.try_wait().map_err(io_error("wait for restic"))?;
            error_file.read_to_end(&mut unread).map_err(io_error("read the messages of restic"))?;
            let end =
                unread.iter().rposition(|byte| status.is_some() || *byte == b'\n').map_or(0, |end| end + 1);
            let new_lines = String::from_utf8_lossy(unread.drain(..end).as_slice()).into_owned();
            append_messages(messages, &new_lines);
            let is_absent =
                matches!(mode, RunMode::Quick) && messages.matches(RETRY_TEXT).count() >= MAX_QUICK_RETRIES;
            let has_failed_read = matches!(mode, RunMode::Repair) && has_failed_request(&new_lines);
            if status.is_some() || has_failed_read || is_absent || is_target_full(&new_lines) {
                return Ok(status);
            }
            if self.config.cancellation.is_cancelled() {
                return Err(AutoBackupError::Interrupted);
            }
            if self.is_memory_exhausted() {
                return Err(FailureCause::NoMemory
                    .with_detail("restic was stopped to make room for pods")
                    .into());
            }
            if self.cached_bytes() > max_cached_bytes {
                return Err(FailureCause::NoMemory.into());
            }
            if matches!(mode, RunMode::Download(path) if make_room_blocking(path, SpaceNeed::Estimated(Default::default())).is_err())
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

/// Errors about single files may fill half of the limit, so that a later failure of the target is still seen.
fn append_messages(messages: &mut String, lines: &str) {
    for line in lines.split_inclusive('\n') {
        let is_about_file = line.starts_with([' ', '{']) || line.starts_with("error for tree");
        if messages.len() < if is_about_file { MAX_MESSAGE_BYTES / 2 } else { MAX_MESSAGE_BYTES } {
            messages.push_str(line);
        }
    }
}
