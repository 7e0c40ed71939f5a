//! Sends requests to the agent. If it does not answer, the error says how to start it.

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use agent_socket::{
    AdministratorAccessRequest, AgentCommand, AgentInfo, AgentRequestError, CommandErrorCode, command_as_root,
};
use api_client::ApiClient;
use data_disk::DataLocks;
use tokio::time::{sleep, timeout};

use crate::host::systemd_service::{has_systemd, is_service_installed};
use crate::output::progress_printer::call_agent_and_print;

/// An election takes about this long, and is not worth a message.
const ELECTION_TIME: Duration = Duration::from_secs(1);
/// Each check makes the agent ask the leader for its health.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Limits the requests that a command can do without. They would wait for minutes in a cluster without a leader.
pub(crate) const OPTIONAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request to the agent failed, with instructions for the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentCommandError {
    #[error("the agent does not answer at {}: {}", socket.display(), explain_connect_error(source))]
    Unreachable {
        socket: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the agent waits for its data: {0}")]
    WaitsForData(String),
    #[error(transparent)]
    Request(AgentRequestError),
}

impl AgentCommandError {
    /// Returns `None` if the agent has not reported an error.
    pub(crate) fn code(&self) -> Option<CommandErrorCode> {
        if let Self::Request(error) = self { error.code() } else { None }
    }
}

impl From<AgentRequestError> for AgentCommandError {
    fn from(error: AgentRequestError) -> Self {
        match error {
            AgentRequestError::Connect { socket, source } => match read_data_wait_reason(&socket) {
                Some(reason) => Self::WaitsForData(reason),
                None => Self::Unreachable { socket, source },
            },
            other => Self::Request(other),
        }
    }
}

/// Returns why the agent of this socket waits for its data, if it does.
pub(crate) fn read_data_wait_reason(socket: &Path) -> Option<String> {
    DataLocks::new(socket.parent()?).read_wait_reason()
}

/// Executes a command of the agent and prints its progress. Returns the result.
pub(crate) async fn post_to_agent<C: AgentCommand>(
    socket: &Path,
    command: &C,
) -> Result<C::Response, AgentCommandError> {
    Ok(call_agent_and_print(socket, command, |line| println!("{line}")).await?)
}

/// Prints the progress to the standard error, for commands whose output users redirect to a file.
pub(crate) async fn fetch_from_agent<C: AgentCommand>(
    socket: &Path,
    command: &C,
) -> Result<C::Response, AgentCommandError> {
    Ok(call_agent_and_print(socket, command, |line| eprintln!("{line}")).await?)
}

pub(crate) async fn request_agent_info(socket: &Path) -> Result<AgentInfo, AgentCommandError> {
    Ok(agent_socket::request_agent_info(socket).await?)
}

/// Runs a command, and tells the user once if the cluster has no leader. Some requests are repeated for minutes then, so that
/// the command seems to hang. Others fail with an error of the connection, which does not name the cause.
pub(crate) async fn with_majority_notice<T>(
    socket: &Path,
    command: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut command = pin!(command);
    let notice = tokio::select! {
        result = &mut command => {
            if result.is_err() && let Some(notice) = describe_missing_majority(socket).await {
                print_notice(&format!("The cluster has no majority: {notice}"));
            }
            return result;
        }
        notice = wait_for_missing_majority(socket) => notice,
    };
    print_notice(&format!("Waiting for a majority: {notice}"));
    command.await
}

async fn wait_for_missing_majority(socket: &Path) -> String {
    // A command that begins outside of a cluster, such as a restore, waits only for its own first election.
    if !request_agent_info(socket).await.is_ok_and(|info| info.role.is_in_cluster()) {
        std::future::pending::<()>().await;
    }
    loop {
        if describe_missing_majority(socket).await.is_some() {
            sleep(ELECTION_TIME).await;
            if let Some(notice) = describe_missing_majority(socket).await {
                return notice;
            }
        }
        sleep(LEADER_CHECK_INTERVAL).await;
    }
}

async fn describe_missing_majority(socket: &Path) -> Option<String> {
    let info = timeout(LEADER_CHECK_INTERVAL, request_agent_info(socket)).await.ok()?.ok()?;
    let voters =
        if info.voters.is_empty() { String::new() } else { format!(" ({})", info.voters.join(", ")) };
    let remedy =
        format!("More than half of the voters{voters} have to run. `kube-config info` says what to do.");
    (info.raft.is_some() && info.leader.is_none()).then(|| format!("{} finds no leader. {remedy}", info.node))
}

/// `eprintln` would end a command whose terminal was closed.
fn print_notice(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Works on every node that may vote. The credentials stay in memory.
pub(crate) async fn connect_as_administrator(socket: &Path) -> anyhow::Result<ApiClient> {
    let text = post_to_agent(socket, &AdministratorAccessRequest).await?;
    let mut file =
        std::fs::File::from(rustix::fs::memfd_create("kubeconfig", rustix::fs::MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(api_client::client_from_kubeconfig(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())))?)
}

/// Prefers the node's kubeconfig, which also works while the agent's socket does not answer.
pub(crate) async fn connect_to_api(kubeconfig: &Path, socket: &Path) -> anyhow::Result<ApiClient> {
    if kubeconfig.exists() {
        return Ok(api_client::client_from_kubeconfig(kubeconfig)?);
    }
    connect_as_administrator(socket).await
}

/// Tells the user what to do if the connection to the agent failed.
fn explain_connect_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::PermissionDenied {
        return format!("only root can ask it: {} ...", command_as_root("kube-config"));
    }
    if is_service_installed() && has_systemd() {
        return "`systemctl status bramble` and `journalctl -u bramble` say why".to_owned();
    }
    let terminal = format!("start it with `{} agent` in another terminal", command_as_root("bramble"));
    if has_systemd() {
        format!("{terminal}, or as a service with `{} install`", command_as_root("kube-config"))
    } else {
        terminal
    }
}
