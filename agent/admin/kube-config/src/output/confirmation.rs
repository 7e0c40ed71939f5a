//! Lets a command destroy something only after the user has agreed, in a terminal or with `--yes`.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, Result, ensure};

#[derive(Debug, thiserror::Error)]
#[error(
    "nothing was changed, because there is no terminal to ask in. To accept the following, add --yes:\n{loss}"
)]
struct NoTerminalError {
    loss: String,
}

/// Whether a command asks before it destroys something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// The command line has `--yes`.
    Given,
    Ask,
    /// The standard input is not a terminal, so a question would get no answer. A command that has to ask fails.
    NoTerminal,
}

impl Confirmation {
    pub(crate) fn detect(has_yes_flag: bool) -> Self {
        match (has_yes_flag, io::stdin().is_terminal()) {
            (true, _) => Self::Given,
            (false, true) => Self::Ask,
            (false, false) => Self::NoTerminal,
        }
    }
}

/// Shows `loss`, which names in whole sentences what will be lost, and fails unless the user types "yes".
/// With `--yes`, it prints nothing and succeeds. Without a terminal, it fails, and the error names the loss.
pub(crate) fn confirm_destruction(confirmation: Confirmation, loss: &str) -> Result<()> {
    confirm_with_word(confirmation, loss, "yes")
}

/// Asks before an archive replaces a file that has content. `-` is the standard output.
pub(crate) fn confirm_overwrite(confirmation: Confirmation, file: &Path) -> Result<()> {
    if file == Path::new("-") || !file.metadata().is_ok_and(|old| old.is_file() && old.len() > 0) {
        return Ok(());
    }
    confirm_destruction(confirmation, &format!("This replaces the existing file {}.", file.display()))
}

/// Like [`confirm_destruction`], for a loss that the user should not confirm out of habit.
pub(crate) fn confirm_with_word(confirmation: Confirmation, loss: &str, word: &str) -> Result<()> {
    match confirmation {
        Confirmation::Given => return Ok(()),
        Confirmation::NoTerminal => return Err(NoTerminalError { loss: loss.to_owned() }.into()),
        Confirmation::Ask => show_question(&format!("{loss}\nType {word} to continue: ")),
    }
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).context("cannot read the answer")?;
    ensure!(answer.trim().eq_ignore_ascii_case(word), "nothing was changed");
    Ok(())
}

/// Writes to the terminal from which the answer comes. If the question went to a redirected output, the command would
/// seem to hang.
fn show_question(question: &str) {
    let terminal = io::stdin().as_fd().try_clone_to_owned().map(File::from);
    if terminal.and_then(|mut terminal| terminal.write_all(question.as_bytes())).is_err() {
        // After `</dev/tty`, the terminal is open only for reading.
        eprint!("{question}");
    }
}
