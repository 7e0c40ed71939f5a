//! `--json`: prints the result of a command as one JSON document on the standard output.
//!
//! Commands that print a state write the document themselves with [`print_json`]. The lines that other commands print
//! are collected, and become the `messages` of the document. An error becomes its `error`.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::MemfdFlags;
use serde::Serialize;
use serde::de::IgnoredAny;

static IS_JSON_REQUESTED: AtomicBool = AtomicBool::new(false);

pub(super) fn is_json_requested() -> bool {
    IS_JSON_REQUESTED.load(Ordering::Relaxed)
}

/// Prints the document of a command. Its keys are in camelCase.
pub(crate) fn print_json(document: &impl Serialize) -> serde_json::Result<()> {
    println!("{}", serde_json::to_string_pretty(document)?);
    Ok(())
}

/// Collects everything that is written to the standard output, also by child processes.
#[derive(Debug)]
pub(crate) struct CollectedOutput {
    /// The original standard output.
    stdout: File,
    /// A file in memory, which is the standard output for now.
    collected: File,
}

impl CollectedOutput {
    pub(crate) fn start() -> io::Result<Self> {
        IS_JSON_REQUESTED.store(true, Ordering::Relaxed);
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let collected = File::from(rustix::fs::memfd_create("output", MemfdFlags::CLOEXEC)?);
        rustix::stdio::dup2_stdout(&collected)?;
        Ok(Self { stdout, collected })
    }

    /// Restores the standard output, and prints the document of a command that has ended.
    pub(crate) fn print_document(mut self, error: Option<&str>) -> io::Result<()> {
        io::stdout().flush()?;
        let mut output = Vec::new();
        self.collected.rewind()?;
        self.collected.read_to_end(&mut output)?;
        rustix::stdio::dup2_stdout(&self.stdout)?;
        println!("{}", to_document(&String::from_utf8_lossy(&output), error));
        Ok(())
    }
}

/// The result of a command that prints no document of its own.
#[derive(Debug, Serialize)]
struct CommandMessages<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    messages: Vec<&'a str>,
}

/// Returns the document for what a command has printed, and for its error if it failed.
pub(crate) fn to_document(output: &str, error: Option<&str>) -> String {
    let is_document = output.starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(output).is_ok();
    if is_document && error.is_none() {
        return output.trim_end().to_owned();
    }
    let messages = if is_document { Vec::new() } else { output.lines().collect() };
    serde_json::to_string_pretty(&CommandMessages { error, messages }).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document(output: &str, error: Option<&str>) -> Value {
        serde_json::from_str(&to_document(output, error)).unwrap()
    }

    #[test]
    fn every_result_is_one_document() {
        assert_eq!(document("{\"role\": \"none\"}\n", None), json!({"role": "none"}));
        assert_eq!(document("[1]\n", None), json!([1]));
        assert_eq!(
            document("Left the cluster\nKubernetes services disabled\n", None),
            json!({"messages": ["Left the cluster", "Kubernetes services disabled"]})
        );
        assert_eq!(document("", None), json!({"messages": []}));
        // This line only looks like a document.
        assert_eq!(document("{board} is the board\n", None), json!({"messages": ["{board} is the board"]}));
    }

    #[test]
    fn failed_command_has_an_error() {
        assert_eq!(
            document("Draining node3\n", Some("interrupted")),
            json!({"error": "interrupted", "messages": ["Draining node3"]})
        );
        assert_eq!(
            document("{}\n", Some("the disk is full")),
            json!({"error": "the disk is full", "messages": []})
        );
    }
}
