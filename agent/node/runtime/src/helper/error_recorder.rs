//! Records the errors that libcontainer logs in a helper process. The errors that libcontainer returns only
//! name the failed step; the logged ones name the cause.

use std::fmt::Write as _;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::MemfdFlags;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Maximum number of bytes of a logged error that are added to an error message.
const MAX_CAUSE_BYTES: usize = 512;

/// A tracing subscriber that writes errors to a memory file (memfd). libcontainer's child processes inherit
/// the file, so their errors are recorded too.
struct ErrorRecorder(OwnedFd);

/// The errors that libcontainer has logged since [`record_errors`] was called.
pub(crate) struct RecordedErrors(OwnedFd);

impl Subscriber for ErrorRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = EventText(String::new());
        event.record(&mut text);
        text.0.push('\n');
        // If the write fails, there is no other place to report it.
        let _ = rustix::io::write(&self.0, text.0.as_bytes());
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct EventText(String);

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a String cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?} "),
            name => write!(self.0, "{name}={value:?} "),
        };
    }
}

/// Installs an [`ErrorRecorder`] for the whole process. Only for helper processes, which handle one container
/// each.
pub(crate) fn record_errors() -> io::Result<RecordedErrors> {
    let file = rustix::fs::memfd_create("errors", MemfdFlags::CLOEXEC)?;
    let recorded_errors = RecordedErrors(file.try_clone()?);
    tracing::subscriber::set_global_default(ErrorRecorder(file)).map_err(io::Error::other)?;
    Ok(recorded_errors)
}

impl RecordedErrors {
    /// Appends the first recorded error to a message, because it names the cause.
    pub(crate) fn add_cause(&self, message: String) -> String {
        let mut bytes = [0; MAX_CAUSE_BYTES];
        let n = rustix::io::pread(&self.0, &mut bytes, 0).unwrap_or(0);
        let text = String::from_utf8_lossy(&bytes[..n]);
        match text.lines().next().map(str::trim) {
            // If the program could not be executed, the message already has the cause.
            Some(cause) if cause.is_empty() || cause.starts_with("failed to execute payload") => message,
            Some(cause) => format!("{message} ({cause})"),
            None => message,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_logged_error_is_added_as_cause() {
        let file = rustix::fs::memfd_create("errors", MemfdFlags::CLOEXEC).unwrap();
        let recorded_errors = RecordedErrors(file.try_clone().unwrap());
        tracing::subscriber::with_default(ErrorRecorder(file), || {
            tracing::info!("not this");
            tracing::error!(path = "/x", "cannot mount");
            tracing::error!("nor this");
        });
        assert_eq!(recorded_errors.add_cause("failed".into()), "failed (cannot mount path=\"/x\")");
    }
}
