//! Asks the user in a terminal before a command destroys something.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, Result, ensure};

/// Whether a command asks before it destroys something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// The command line has `--yes`.
    Given,
    Ask,
    /// The standard input is not a terminal, so a question would get no answer.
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
/// With `--yes` or without a terminal, it prints nothing and succeeds.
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
    if confirmation != Confirmation::Ask {
        return Ok(());
    }
    show_question(&format!("{loss}\nType {word} to continue: "));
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
