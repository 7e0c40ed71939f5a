//! Decides what the agent logs, and writes it to standard error.

use tracing::Subscriber;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::process::poll_monitor::PollMonitor;
use crate::process::recent_log::RECENT_LOG;

/// Logs to standard error, with the levels that the environment variable `BRAMBLE_LOG` sets.
pub(super) fn start_logging(poll_monitor: Option<&PollMonitor>) {
    let filter = EnvFilter::try_from_env("BRAMBLE_LOG");
    let is_set = std::env::var_os("BRAMBLE_LOG").is_some();
    let filter_error = filter.as_ref().err().filter(|_| is_set).map(ToString::to_string);
    let filter = filter.unwrap_or_else(|_| EnvFilter::new("info"));
    let writer = std::io::stderr.and(|| &RECENT_LOG);
    if let Some(poll_monitor) = poll_monitor {
        let libraries = library_filter(&filter);
        let log = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(false);
        tracing_subscriber::registry()
            .with(log.with_filter(filter))
            .with(poll_monitor.layer())
            .with(libraries)
            .init();
    } else {
        create_subscriber(filter, writer).init();
    }
    if let Some(error) = filter_error {
        tracing::warn!(%error, "ignored invalid BRAMBLE_LOG");
    }
}

fn create_subscriber(
    filter: EnvFilter,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> impl Subscriber + Send + Sync {
    let libraries = library_filter(&filter);
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(false)
        // The forwarder continues if its standard error is closed.
        .log_internal_errors(false)
        .finish()
        .with(libraries)
}

/// Drops the messages of libraries that use the `log` crate, unless a directive of `filter` names the library. Any
/// remote client can make rustls warn, and the netlink crates warn about attributes of newer kernels.
fn library_filter<S: Subscriber>(filter: &EnvFilter) -> impl Layer<S> + use<S> {
    let named_targets: Vec<String> = filter
        .to_string()
        .split(',')
        .filter_map(|directive| directive.split(['=', '[']).next())
        .filter(|target| !target.is_empty() && target.parse::<LevelFilter>().is_err())
        .map(str::to_owned)
        .collect();
    filter_fn(move |metadata| {
        // The bridge from `log` to `tracing` gives each of its events this field.
        let is_from_log_crate = metadata.fields().field("log.target").is_some();
        !is_from_log_crate || named_targets.iter().any(|target| metadata.target().starts_with(target))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs one message of each kind, and returns those that pass `directives`.
    fn logged_messages(directives: &str) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let _subscriber = create_subscriber(EnvFilter::new(directives), file.reopen().unwrap()).set_default();
        tracing::info!(target: "bramble::node", "agent");
        tracing::debug!(target: "bramble_control_plane::peers", "plane");
        log::warn!(target: "rustls::common_state", "tls");
        log::error!(target: "netlink_proto::codecs", "netlink");
        let text = std::fs::read_to_string(file.path()).unwrap();
        text.lines().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn libraries_log_only_if_they_are_named() {
        assert_eq!(logged_messages("info"), ["agent"]);
        assert_eq!(logged_messages("debug"), ["agent", "plane"]);
        assert_eq!(logged_messages("info,rustls=warn"), ["agent", "tls"]);
        assert_eq!(logged_messages("info,rustls=error,netlink=warn"), ["agent", "netlink"]);
    }

    #[test]
    fn level_of_bramble_applies_to_the_control_plane() {
        assert_eq!(logged_messages("info,bramble=debug"), ["agent", "plane"]);
    }
}
