//! Prints to the standard output and the standard error.
//!
//! The macros replace those of the standard library, which end the program if the reader has closed its pipe, as in
//! `kube-config info | head -3`. Here the command continues, and its exit code says whether its work succeeded.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, IsTerminal, Write};

use anstyle::AnsiColor;

macro_rules! print {
    ($($text:tt)*) => {
        $crate::output::write_to_stdout(format_args!($($text)*))
    };
}

macro_rules! println {
    () => {
        $crate::output::write_to_stdout(format_args!("\n"))
    };
    ($($text:tt)*) => {
        $crate::output::write_to_stdout(format_args!("{}\n", format_args!($($text)*)))
    };
}

macro_rules! eprint {
    ($($text:tt)*) => {
        $crate::output::write_to_stderr(format_args!($($text)*))
    };
}

macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::output::write_to_stderr(format_args!("{}\n", format_args!($($text)*)))
    };
}

// These modules use the macros above.
pub(crate) mod confirmation;
pub(crate) mod hidden_input;
pub(crate) mod json;
pub(crate) mod problems;
pub(crate) mod progress_printer;
pub(crate) mod table;

fn is_dumb_terminal() -> bool {
    std::env::var_os("TERM").is_some_and(|value| value == "dumb")
}

/// Colours a text for the standard output, if that is a terminal whose user has not turned colours off.
pub(crate) fn paint(text: &str, color: AnsiColor) -> String {
    let is_off = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()) || is_dumb_terminal();
    let style = color.on_default();
    if is_off || !io::stdout().is_terminal() { text.to_owned() } else { format!("{style}{text}{style:#}") }
}

/// Ends the program if the output cannot be written for another reason, such as a full disk.
pub(crate) fn write_to_stdout(text: Arguments<'_>) {
    match io::stdout().write_fmt(text) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            write_to_stderr(format_args!("error: cannot write the output: {error}\n"));
            std::process::exit(1);
        }
        _ => {}
    }
}

pub(crate) fn write_to_stderr(text: Arguments<'_>) {
    // A message about this failure would have no reader.
    let _ = io::stderr().write_fmt(text);
}
