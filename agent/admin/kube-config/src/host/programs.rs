//! Runs programs of the system and reads their output.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("`{command_line}` cannot be run: {error}")]
    Start { command_line: String, error: io::Error },
    #[error("`{command_line}` did not end within {} seconds", PROGRAM_TIMEOUT.as_secs())]
    Timeout { command_line: String },
    #[error("`{command_line}` failed: {reason}")]
    Failed { command_line: String, reason: String },
}

/// Runs a program with its arguments, separated by spaces, and returns its standard output.
pub(crate) async fn run_program(command_line: &str) -> Result<String, ProgramError> {
    let mut words = command_line.split(' ');
    let command_line = command_line.to_owned();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).env("LC_ALL", "C.UTF-8").stdin(Stdio::null()).kill_on_drop(true);
    let output = match timeout(PROGRAM_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(ProgramError::Start { command_line, error }),
        Err(_) => return Err(ProgramError::Timeout { command_line }),
    };
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        let reason = reason.lines().next().map_or_else(|| output.status.to_string(), str::to_owned);
        return Err(ProgramError::Failed { command_line, reason });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_or_reason_is_returned() {
        assert_eq!(run_program("echo a b").await.unwrap(), "a b\n");
        let error = run_program("ls /does/not/exist").await.unwrap_err().to_string();
        assert!(error.starts_with("`ls /does/not/exist` failed: ls: "), "{error}");
        assert!(matches!(run_program("no-such-program").await, Err(ProgramError::Start { .. })));
    }
}
