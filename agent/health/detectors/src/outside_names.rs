//! Reports that names outside the cluster do not resolve. Only real lookups begin the fault, so a cluster that needs no
//! outside names can stay offline. Probes confirm the fault and end it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dns::{DnsMetrics, FailedProbe};
use problem_kinds::{
    FaultRegistry, ObjectFault, PhysicalTask, ProblemKind, ProblemSeverity, Remedy, UpdateImpact,
};

/// Exists after the first answer of a name server, so that a restart does not turn an outage into advice.
const ONLINE_FILE: &str = "was-online";
/// Tests do not shorten it, because the retries of one lookup would then count as a lasting fault.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Lookups have to fail in this many intervals. On a node that was online, failed probes count too.
const MIN_FAILED_INTERVALS: u32 = 3;
/// A node that has never been online, and reports no fault, probes once in this many intervals.
const OFFLINE_PROBE_INTERVALS: u64 = 15;
/// A router needs a minute or two to restart.
const FAULT_DELAY: Duration = Duration::from_secs(50);

/// Runs until the future is dropped. `list_servers` returns the node's upstream name servers, and may block.
pub async fn report_outside_names(
    node: String,
    config_file: PathBuf,
    data_dir: PathBuf,
    list_servers: impl Fn() -> Vec<SocketAddr> + Clone + Send + 'static,
    metrics: Arc<DnsMetrics>,
    registry: FaultRegistry,
) {
    let reporter = registry.add_reporter(FAULT_DELAY).judging(&[ProblemKind::OutsideNamesFail]);
    let (mut failed_lookups, mut failed_intervals) = (0, 0);
    let online_file = data_dir.join(ONLINE_FILE);
    let mut was_online = tokio::fs::try_exists(&online_file).await.unwrap_or_default();
    for interval in (0..OFFLINE_PROBE_INTERVALS).cycle() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let count = metrics.upstream.failed_lookups();
        let has_new_failures = std::mem::replace(&mut failed_lookups, count) != count;
        if has_new_failures || (was_online && failed_intervals > 0) {
            failed_intervals += 1;
        } else if was_online || (failed_intervals < MIN_FAILED_INTERVALS && interval != 0) {
            continue;
        }
        let servers = sys::run_blocking(list_servers.clone()).await;
        match dns::probe_upstream_servers(&servers, &metrics).await {
            Ok(()) => {
                if !was_online && let Err(error) = tokio::fs::write(&online_file, "").await {
                    tracing::debug!(%error, "cannot record that a name server has answered");
                }
                (failed_intervals, was_online) = (0, true);
                reporter.set([]);
            }
            Err(probes) if failed_intervals >= MIN_FAILED_INTERVALS => {
                let severity = if was_online { ProblemSeverity::AtRisk } else { ProblemSeverity::Advice };
                reporter.set([describe_fault(&node, &config_file, &probes).with_severity(severity)]);
            }
            Err(_) => {}
        }
    }
}

fn describe_fault(node: &str, config_file: &Path, probes: &[FailedProbe]) -> ObjectFault {
    let results = probes.iter().map(|probe| match probe.response_code {
        Some(code) => format!("{} answers {code}", probe.server.ip()),
        None => format!("{} does not answer", probe.server.ip()),
    });
    let fact = match Vec::from_iter(results).join(", ") {
        list if list.is_empty() => format!("The node {node} knows no name server"),
        list => format!("Of the name servers of the node {node}, {list}"),
    };
    let first_step = if probes.iter().any(|probe| probe.response_code == Some("REFUSED")) {
        "Allow the node in the name server, and raise the server's rate limit. Pi-hole refuses a client after 1,000 queries \
         in a minute"
    } else {
        "Check the internet connection, and the router or other name server"
    };
    let file = config_file.display();
    let remedy = Remedy::new()
        .physical(first_step, PhysicalTask::CheckServer)
        .correct_file(
            format!(
                "To use another name server, set upstream_dns in {file} on {node}, and restart its agent"
            ),
            file,
        )
        .advise("If the cluster is meant to be offline, mute this problem")
        .on_node(node);
    ObjectFault::of_cluster(ProblemKind::OutsideNamesFail)
        .with_explanation(format!("DNS names outside the cluster do not resolve. {fact}."))
        .with_remedy(remedy)
        .with_update_impact(UpdateImpact::Harmless)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_quotes_the_answer_of_each_server() {
        let probe =
            |number, response_code| FailedProbe { server: ([192, 168, 1, number], 53).into(), response_code };
        let describe = |probes: &[FailedProbe]| {
            format!("{:?}", describe_fault("node1", Path::new("config.toml"), probes))
        };
        let text = describe(&[probe(1, Some("REFUSED")), probe(2, None)]);
        assert!(
            text.contains("192.168.1.1 answers REFUSED, 192.168.1.2 does not answer")
                && text.contains("rate limit"),
            "{text}"
        );
        let text = describe(&[probe(1, Some("SERVFAIL"))]);
        assert!(text.contains("answers SERVFAIL") && text.contains("internet connection"), "{text}");
    }
}
