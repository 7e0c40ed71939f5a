//! Records an event for each frontend that cannot be served, and schedules the next attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiEvent, EventRecorder};
use forwarder::BindFailure;
use k8s_openapi::api::core::v1::{EventSource, ObjectReference};
use problem_kinds::{FaultRegistry, ObjectFault, ObjectFaultReporter, ProblemKind, Remedy};
use sys::Backoff;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::frontends::forwarding_table::{
    ForwardingTable, Frontend, FrontendConflict, FrontendOwner, Protocol,
};
use crate::frontends::service_info::ServiceWarning;
use crate::reports::port_holder;
use crate::reports::service_report::protocol_name;

/// The delay before a port in use is tried again. It doubles up to `MAX_RETRY_DELAY`. Each change of the
/// forwarding table causes another attempt.
pub(crate) const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The previous holder of a port may be a pod that is about to end.
const FAULT_DELAY: Duration = Duration::from_secs(90);
const COMPONENT_NAME: &str = "bramble-proxy";

pub(crate) struct BindFailureReporter {
    events: EventRecorder,
    warnings: ObjectFaultReporter,
    faults: ObjectFaultReporter,
    node_name: String,
    /// The frontends that failed in the last report, with the objects they belong to.
    reported_failures: BTreeSet<(Arc<FrontendOwner>, Frontend)>,
    backoff: Backoff,
    retry_at: Option<Instant>,
    pending_events: JoinSet<()>,
}

impl BindFailureReporter {
    pub(crate) fn new(events: EventRecorder, node: &str, faults: &FaultRegistry) -> Self {
        Self {
            events,
            warnings: faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::KeepsWarning]),
            faults: faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::PortUnavailable]),
            node_name: node.to_owned(),
            reported_failures: BTreeSet::new(),
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            retry_at: None,
            pending_events: JoinSet::new(),
        }
    }

    /// Waits until failed frontends should be tried again. Never completes if none failed.
    pub(crate) async fn wait_for_retry(&self) {
        match self.retry_at {
            Some(retry_time) => sleep_until(retry_time).await,
            None => std::future::pending().await,
        }
    }

    /// Schedules an attempt after `delay`, or earlier if one is scheduled already.
    pub(crate) fn schedule_retry(&mut self, delay: Duration) {
        let now = Instant::now();
        // The time of the current attempt is over.
        let scheduled_retry = self.retry_at.filter(|retry_at| *retry_at > now);
        self.retry_at = Some(scheduled_retry.map_or(now + delay, |earlier| earlier.min(now + delay)));
    }

    pub(crate) fn report_failures<'a>(
        &mut self,
        failures: &'a [BindFailure],
        conflicts: impl Iterator<Item = &'a FrontendConflict> + Clone,
        table: &ForwardingTable,
    ) {
        while self.pending_events.try_join_next().is_some() {}
        let add_owner =
            |failure: &'a BindFailure| Some((table.get(&failure.frontend)?.owner.clone(), failure));
        let failures: Vec<(Arc<FrontendOwner>, &BindFailure)> =
            failures.iter().filter_map(add_owner).collect();
        self.faults.set(failures.iter().filter(|(_, failure)| failure.is_in_use).map(|(owner, failure)| {
            ObjectFault::new(ProblemKind::PortUnavailable, owner.kind, &owner.namespace, &owner.name)
                .with_occupied_port(&self.node_name, failure.address.port())
        }));
        let failed_frontends = failures.iter().map(|(owner, failure)| (owner.clone(), failure.frontend));
        let rejected_frontends =
            conflicts.clone().map(|conflict| (conflict.rejected_owner.clone(), conflict.frontend));
        let current_failures: BTreeSet<(Arc<FrontendOwner>, Frontend)> =
            failed_frontends.chain(rejected_frontends).collect();
        if current_failures != self.reported_failures {
            self.backoff.reset();
        }
        let retry_delay = self.backoff.next_delay();
        self.retry_at = (!failures.is_empty()).then(|| Instant::now() + retry_delay);
        let previous_failures = std::mem::replace(&mut self.reported_failures, current_failures);
        let mut ports = Vec::new();
        for (owner, failure) in failures {
            if !previous_failures.contains(&(owner.clone(), failure.frontend)) {
                ports.push(UnavailablePort {
                    owner,
                    protocol: failure.frontend.protocol,
                    address: failure.address,
                    reason: failure.error.clone(),
                    is_used_by_program: failure.is_in_use,
                });
            }
        }
        for FrontendConflict { frontend, rejected_owner: owner, current_owner: holder } in conflicts {
            if !previous_failures.contains(&(owner.clone(), *frontend)) {
                let FrontendOwner { kind, namespace, name, .. } = &**holder;
                ports.push(UnavailablePort {
                    owner: owner.clone(),
                    protocol: frontend.protocol,
                    address: frontend.address,
                    reason: format!("used by {} {namespace}/{name}", kind.to_lowercase()),
                    is_used_by_program: false,
                });
            }
        }
        self.record_events(ports);
    }

    pub(crate) fn set_warnings<'a>(
        &self,
        warnings: impl Iterator<Item = (&'a FrontendOwner, &'a ServiceWarning)>,
    ) {
        self.warnings.set(warnings.map(|(FrontendOwner { kind, namespace, name, .. }, warning)| {
            let fault = ObjectFault::new(ProblemKind::KeepsWarning, kind, namespace, name);
            let remedy = Remedy::new()
                .inspect("See the cause", fault.kubectl_command("describe", "service"))
                .correct_object("Correct that port or source range", kind, namespace, name);
            let explanation =
                format!("A port or source range of the Service {name} is not served ({}).", warning.reason);
            fault.with_explanation(explanation).with_remedy(remedy).with_detail(&warning.message)
        }));
    }

    pub(crate) fn report_warning(&self, owner: &FrontendOwner, warning: ServiceWarning) {
        self.events.record(warning_event(owner, warning.reason, warning.message, self.node_name.clone()));
    }

    /// Records an event for each port, on a thread for blocking work.
    fn record_events(&mut self, ports: Vec<UnavailablePort>) {
        if ports.is_empty() {
            return;
        }
        let (events, node) = (self.events.clone(), self.node_name.clone());
        self.pending_events.spawn_blocking(move || {
            for port in ports {
                let (owner, message) = (&port.owner, port.compose_message());
                tracing::warn!(
                    kind = owner.kind,
                    namespace = owner.namespace,
                    name = owner.name,
                    "{message}"
                );
                events.record(warning_event(owner, "PortUnavailable", message, node.clone()));
            }
        });
    }
}

struct UnavailablePort {
    owner: Arc<FrontendOwner>,
    protocol: Protocol,
    address: SocketAddr,
    reason: String,
    is_used_by_program: bool,
}

impl UnavailablePort {
    /// Blocks while it searches the node's processes for the one that uses the port.
    fn compose_message(&self) -> String {
        let Self { protocol, address, .. } = *self;
        let holder =
            self.is_used_by_program.then(|| port_holder::find_port_holder(protocol, address)).flatten();
        let reason = holder.map_or_else(|| self.reason.clone(), |holder| format!("used by {holder}"));
        format!("cannot listen on {address} ({}): {reason}", protocol_name(protocol))
    }
}

fn warning_event(owner: &FrontendOwner, reason: &'static str, message: String, node: String) -> ApiEvent {
    ApiEvent {
        source: EventSource { component: Some(COMPONENT_NAME.to_owned()), host: Some(node) },
        involved_object: Box::new(ObjectReference {
            api_version: Some("v1".into()),
            kind: Some(owner.kind.into()),
            namespace: Some(owner.namespace.clone()),
            name: Some(owner.name.clone()),
            uid: Some(owner.uid.clone()),
            ..ObjectReference::default()
        }),
        is_warning: true,
        reason: reason.into(),
        message,
        annotations: BTreeMap::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::ApiClient;
    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::{BodyExt, Full};
    use parking_lot::Mutex;
    use serde_json::{Value, json};
    use std::convert::Infallible;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn each_retry_has_its_delay() {
        let client = ApiClient::new(tower::service_fn(|_: Request<Full<Bytes>>| async {
            Ok::<_, Infallible>(Response::new(Full::<Bytes>::from("{}")))
        }));
        let (events, _event_writer) = EventRecorder::new(client);
        let mut reporter = BindFailureReporter::new(events, "n1", &FaultRegistry::default());
        for _ in 0..3 {
            let start = Instant::now();
            reporter.schedule_retry(Duration::from_secs(5));
            reporter.schedule_retry(Duration::from_secs(1));
            reporter.wait_for_retry().await;
            assert_eq!(start.elapsed().as_secs(), 1);
        }
    }

    /// The method of each request to the API, and the count of its event.
    type RequestLog = Arc<Mutex<Vec<(String, Value)>>>;

    fn start_reporter() -> (BindFailureReporter, RequestLog) {
        let requests = RequestLog::default();
        let request_log = requests.clone();
        let client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
            let request_log = request_log.clone();
            async move {
                let (parts, body) = request.into_parts();
                let body: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
                request_log.lock().push((parts.method.to_string(), body["count"].clone()));
                Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(r#"{"metadata": {}}"#)))
            }
        }));
        let (events, event_writer) = EventRecorder::new(client);
        tokio::spawn(event_writer);
        (BindFailureReporter::new(events, "n1", &FaultRegistry::default()), requests)
    }

    fn conflict_at(port: u16) -> FrontendConflict {
        let frontend = Frontend { protocol: Protocol::Tcp, address: ([10, 0, 0, 5], port).into() };
        let name = format!("web-{port}");
        let owner = FrontendOwner { kind: "Service", namespace: "default".into(), uid: name.clone(), name };
        FrontendConflict { frontend, rejected_owner: owner.into(), current_owner: Arc::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn each_of_many_unavailable_ports_has_an_event() {
        let (mut reporter, requests) = start_reporter();
        let conflicts: Vec<FrontendConflict> = (8000..8040).map(conflict_at).collect();
        reporter.report_failures(&[], conflicts.iter(), &ForwardingTable::new());
        while reporter.pending_events.join_next().await.is_some() {}
        sleep(Duration::from_secs(300)).await;
        assert_eq!(requests.lock().len(), conflicts.len());
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_failure_increases_count_of_its_event() {
        let (mut reporter, requests) = start_reporter();
        let conflict = conflict_at(80);
        for _ in 0..3 {
            reporter.report_failures(&[], std::iter::once(&conflict), &ForwardingTable::new());
            reporter.pending_events.join_next().await.unwrap().unwrap();
            // The port is free again.
            reporter.report_failures(&[], std::iter::empty(), &ForwardingTable::new());
            sleep(Duration::from_secs(300)).await;
        }
        let expected = [("POST", json!(1)), ("PATCH", json!(2)), ("PATCH", json!(3))];
        assert_eq!(*requests.lock(), expected.map(|(method, count)| (method.to_owned(), count)));
    }
}
