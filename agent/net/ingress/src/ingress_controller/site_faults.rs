//! Reports the Ingresses, routes and Gateways that do not work as they are written, and the certificates that expire.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use machine_monitor::{ObjectFault, ObjectFaultFinder, ObjectFaultRegistry, ObjectFaultReporter};
use parking_lot::Mutex;
use x509_parser::parse_x509_certificate;

use crate::route_findings::{RouteFindingKind, add_gateway_findings, add_route_findings};
use crate::translate::gateway::objects::GatewayObjects;
use crate::translate::gateway::routes::{GatewayState, RouteState};
use crate::translate::routing_builder::{RoutingProblem, ServedCertificate};

/// Charts create an Ingress before its Service, and cert-manager needs some time for a new Secret.
const FAULT_DELAY: Duration = Duration::from_secs(30);
/// A certificate expires soon when the rest of its lifetime is below the lifetime divided by this number. cert-manager
/// renews at a third by default.
const EXPIRY_LIFETIME_DIVISOR: i64 = 10;
/// A certificate that is valid for years gets its warning at most this long before it expires.
const MAX_EXPIRY_WARNING_SECONDS: i64 = 21 * 24 * 3600;

/// The faults are withdrawn when this is dropped.
pub(crate) struct SiteFaults {
    configuration: ObjectFaultReporter,
    certificates: Arc<Mutex<Vec<ServedCertificate>>>,
    _expiry_finder: ObjectFaultFinder,
}

impl SiteFaults {
    pub fn new(registry: &ObjectFaultRegistry) -> Self {
        let certificates: Arc<Mutex<Vec<ServedCertificate>>> = Arc::default();
        let served = certificates.clone();
        let expiry_finder = registry.add_finder(move || {
            let now = Timestamp::now();
            served.lock().iter().filter_map(|certificate| find_expiry_fault(certificate, now)).collect()
        });
        Self {
            configuration: registry.add_reporter(FAULT_DELAY),
            certificates,
            _expiry_finder: expiry_finder,
        }
    }

    pub fn set(&self, faults: Vec<ObjectFault>, certificates: Vec<ServedCertificate>) {
        self.configuration.set(faults);
        *self.certificates.lock() = certificates;
    }
}

fn new_fault(object: &ObjectReference, reason: &str) -> ObjectFault {
    let [kind, namespace, name] =
        [&object.kind, &object.namespace, &object.name].map(|text| text.as_deref().unwrap_or_default());
    ObjectFault::new(kind, namespace, name, reason)
}

/// Returns `None` for a warning about a setting without effect.
pub(crate) fn fault_of_problem(problem: &RoutingProblem) -> Option<ObjectFault> {
    let (reason, effect, remedy) = match problem.reason {
        _ if !problem.is_failure() => return None,
        "InvalidSecret" => (
            "InvalidSecret",
            "needs a Secret that is missing or not usable, so visitors get an error or a wrong certificate",
            "Create or correct that Secret. If cert-manager issues it, see `kubectl get certificates -A`.",
        ),
        "InvalidBackend" | "UnsupportedBackend" => (
            "InvalidBackend",
            "leads to a Service or port that is missing or not usable, so visitors get an error",
            "Create that Service, or correct its name and port.",
        ),
        _ if problem.is_refusal => (
            "Refused",
            "has an annotation or setting that Bramble refuses, so visitors get an error",
            "Correct that setting. Remove it only if the site does not need it for its protection.",
        ),
        _ => ("InvalidRule", "has a rule that is not served", "Correct or remove that rule."),
    };
    Some(describe_fault(&problem.object, reason, effect, remedy, &problem.message))
}

/// Leaves out the Gateways of other controllers, and their routes.
pub(crate) fn find_gateway_faults(
    objects: &GatewayObjects,
    gateways: &[GatewayState],
    routes: &[RouteState],
) -> Vec<ObjectFault> {
    let mut findings = Vec::new();
    add_gateway_findings(objects, gateways, &mut findings);
    for route in routes.iter().filter(|route| !route.parents.is_empty()) {
        add_route_findings(route, &mut findings);
    }
    let failures = findings.iter().filter(|finding| finding.kind != RouteFindingKind::Difference);
    let effect = "is refused, or refers to an object that is missing or not usable, so visitors get an error";
    let remedy = "Correct what its conditions name.";
    failures
        .map(|finding| describe_fault(&finding.object, "Refused", effect, remedy, &finding.message))
        .collect()
}

fn describe_fault(
    object: &ObjectReference,
    reason: &str,
    effect: &str,
    remedy: &str,
    detail: &str,
) -> ObjectFault {
    let fault = new_fault(object, reason);
    let command = fault.kubectl_command("describe", &fault.kind.to_lowercase());
    ObjectFault {
        explanation: format!("The {} {} {effect}.", fault.kind, fault.name),
        next_step: format!("`{command}` shows the cause. {remedy}"),
        detail: detail.to_owned(),
        ..fault
    }
}

/// Checks only the site's own certificate, because clients ignore an expired one in the chain if they know another path.
pub(crate) fn find_expiry_fault(served: &ServedCertificate, now: Timestamp) -> Option<ObjectFault> {
    let (_, certificate) = parse_x509_certificate(served.certificate.cert.first()?).ok()?;
    let (start, end) =
        (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp());
    let remaining_seconds = end - now.as_second();
    if remaining_seconds > ((end - start) / EXPIRY_LIFETIME_DIVISOR).min(MAX_EXPIRY_WARNING_SECONDS) {
        return None;
    }
    let time = Timestamp::from_second(end).ok()?.strftime("%Y-%m-%d at %H:%M UTC").to_string();
    let (reason, state) = if remaining_seconds < 0 {
        ("CertificateExpired", format!("has expired on {time}, so browsers refuse the site"))
    } else {
        ("CertificateExpiresSoon", format!("expires on {time}, and has not been renewed"))
    };
    let (namespace, name) = (&served.secret.namespace, &served.secret.name);
    Some(ObjectFault {
        explanation: format!("The certificate in the Secret {namespace}/{name} {state}."),
        next_step: format!(
            "If cert-manager renews it, `kubectl -n {namespace} describe certificates` shows why that fails. Otherwise \
             replace it: `kubectl -n {namespace} create secret tls {name} --cert FILE --key FILE --dry-run=client -o yaml \
             | kubectl apply -f -`."
        ),
        ..new_fault(&served.owner, reason)
    })
}
