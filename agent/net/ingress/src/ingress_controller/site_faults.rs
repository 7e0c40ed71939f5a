//! Reports the Ingresses, routes and Gateways that do not work as they are written, and the certificates that expire.

use std::sync::Arc;
use std::time::Duration;

use api_client::object_reference;
use ingress_server::routing::table::{PortRoutes, has_host_name};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use problem_kinds::{
    FaultRegistry, ObjectFault, ObjectFaultFinder, ObjectFaultReporter, OwnerInput, ProblemKind,
    ProblemSeverity, Remedy, RemedyCommand, scale_problem_delay,
};
use resources::rules::ingress_classes::ingress_class_name;
use x509_parser::parse_x509_certificate;

use crate::route_findings::{RouteFindingKind, add_gateway_findings, add_route_findings};
use crate::translate::gateway::objects::GatewayObjects;
use crate::translate::gateway::routes::{GatewayState, RouteState};
use crate::translate::gateway::types::{ParentRef, gateway_reference};
use crate::translate::ingress_routes::ADOPTED_CLASS_REASON;
use crate::translate::routing_builder::{
    CERTIFICATE_COMMANDS, CERTIFICATES_OFF_REASON, PLACEHOLDER_ADVICE, RoutingProblem, SELF_SIGNED_REASON,
    ServedCertificate, UNMATCHED_TLS_REASON,
};
use crate::watches::object_watch::{RouteObjectWatch, RouteObjects};

/// Charts create an Ingress before its Service, and cert-manager needs some time for a new Secret.
const FAULT_DELAY: Duration = Duration::from_secs(30);
/// A certificate expires soon when the rest of its lifetime is below the lifetime divided by this number. cert-manager
/// renews at a third by default.
const EXPIRY_LIFETIME_DIVISOR: i64 = 10;
/// A certificate that is valid for years gets its warning at most this long before it expires.
const MAX_EXPIRY_WARNING_SECONDS: i64 = 21 * 24 * 3600;
/// With these reasons of events, a site works as its owner expects. Charts bring many settings that tune other controllers.
const HARMLESS_REASONS: [&str; 4] =
    [ADOPTED_CLASS_REASON, SELF_SIGNED_REASON, "UnsupportedAnnotation", "UnsupportedParameters"];

/// The faults are withdrawn when this is dropped.
pub(crate) struct SiteFaults {
    configuration: ObjectFaultReporter,
    certificates: Arc<Mutex<Vec<ServedCertificate>>>,
    _expiry_finder: ObjectFaultFinder,
}

impl SiteFaults {
    pub fn new(registry: &FaultRegistry) -> Self {
        let certificates: Arc<Mutex<Vec<ServedCertificate>>> = Arc::default();
        let served = certificates.clone();
        let expiry_finder = registry.add_finder(move || {
            let now = Timestamp::now();
            served.lock().iter().filter_map(|certificate| find_expiry_fault(certificate, now)).collect()
        });
        Self {
            configuration: registry.add_reporter(FAULT_DELAY).judging(&[
                ProblemKind::InvalidSecret,
                ProblemKind::InvalidBackend,
                ProblemKind::KeepsWarning,
                ProblemKind::InvalidRule,
                ProblemKind::SiteRefused,
                ProblemKind::CertificateExpired,
                ProblemKind::CertificateExpiresSoon,
            ]),
            certificates,
            _expiry_finder: expiry_finder,
        }
    }

    pub fn set(&self, faults: Vec<ObjectFault>, certificates: Vec<ServedCertificate>) {
        self.configuration.set(faults);
        *self.certificates.lock() = certificates;
    }
}

pub(crate) fn new_fault(object: &ObjectReference, reason: ProblemKind) -> ObjectFault {
    let [kind, namespace, name] =
        [&object.kind, &object.namespace, &object.name].map(|text| text.as_deref().unwrap_or_default());
    ObjectFault::new(reason, kind, namespace, name)
}

/// Returns `None` only for a harmless warning.
pub(crate) fn fault_of_problem(problem: &RoutingProblem) -> Option<ObjectFault> {
    if problem.reason == CERTIFICATES_OFF_REASON {
        let fault =
            new_fault(&problem.object, ProblemKind::KeepsWarning).with_severity(ProblemSeverity::Advice);
        let explanation = format!(
            "The {} {} asks for a certificate, but certificates are off for its host.",
            fault.kind, fault.name
        );
        let remedy = Remedy::new().advise(format!("Run {CERTIFICATE_COMMANDS}"));
        return Some(fault.with_explanation(explanation).with_remedy(remedy));
    }
    let issuer_advice = match problem.has_placeholder_secret {
        true => PLACEHOLDER_ADVICE.to_owned(),
        false => format!(
            "To let Bramble issue a site's missing certificate, check the spelling of the host. If certificates are off \
             for that host, run {CERTIFICATE_COMMANDS}"
        ),
    };
    let secret_remedy = format!(
        "Create or correct that Secret. If cert-manager issues it, check its Certificate. {issuer_advice}."
    );
    let (reason, effect, remedy) = match problem.reason {
        "DuplicatePath" if problem.hidden_rule.is_none() => return None,
        "DuplicatePath" => (
            ProblemKind::InvalidRule,
            "has the same host and path as another Ingress, which gets the requests",
            "Change the host or path of one of the two Ingresses, or delete the one that you no longer need.",
        ),
        UNMATCHED_TLS_REASON => (
            ProblemKind::KeepsWarning,
            "has other hosts under `tls` than in its rules, so browsers warn visitors who use HTTPS",
            "Write the hosts of the rules into `tls.hosts`, or remove `tls` if the site needs only HTTP.",
        ),
        reason if !problem.is_failure() && HARMLESS_REASONS.contains(&reason) => return None,
        _ if !problem.is_failure() => (
            ProblemKind::KeepsWarning,
            "has a setting that does not work as it is written",
            "Correct or remove that setting.",
        ),
        "InvalidSecret" => (
            ProblemKind::InvalidSecret,
            "needs a Secret that is missing or not usable, so visitors get an error or a wrong certificate",
            secret_remedy.as_str(),
        ),
        "InvalidBackend" | "UnsupportedBackend" => (
            ProblemKind::InvalidBackend,
            "leads to a Service or port that is missing or not usable, so visitors get an error",
            "Create that Service, or correct its name and port.",
        ),
        _ if problem.is_refusal => (
            ProblemKind::SiteRefused,
            "has an annotation or setting that Bramble refuses, so visitors get an error",
            "Correct that setting. Remove it only if the site does not need it for its protection.",
        ),
        _ => (ProblemKind::InvalidRule, "has a rule that is not served", "Correct or remove that rule."),
    };
    let fault = describe_fault(&problem.object, reason, effect, remedy, &problem.message);
    let is_advice = !problem.is_failure()
        && (problem.reason.starts_with("Unsupported") || problem.reason == UNMATCHED_TLS_REASON);
    Some(if is_advice { fault.with_severity(ProblemSeverity::Advice) } else { fault })
}

/// Checks the certificate that visitors of the host get.
pub(crate) fn find_wrong_certificate(
    port: &PortRoutes,
    host: &str,
    owner: &ObjectReference,
) -> Option<ObjectFault> {
    if host.is_empty() || host.contains('*') || has_host_name(port.find_certificate(host)?, host) {
        return None;
    }
    let fault = new_fault(owner, ProblemKind::InvalidSecret);
    let ObjectFault { kind, namespace, name, .. } = &fault;
    let text = format!(
        "Get a certificate with this host among its alternative names, or correct `secretName` in the {kind} {name}"
    );
    let remedy = Remedy::new().correct_object(text, kind, namespace, name);
    let explanation =
        format!("The certificate of the {kind} {name} is not valid for {host}, so browsers refuse the site.");
    Some(fault.with_explanation(explanation).with_remedy(remedy))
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
        .map(|finding| {
            describe_fault(&finding.object, ProblemKind::SiteRefused, effect, remedy, &finding.message)
        })
        .collect()
}

/// Reports the sites that belong to no controller at all, because their class or their Gateway does not exist.
pub(crate) fn report_unserved_sites(
    registry: &FaultRegistry,
    objects: Arc<RouteObjectWatch>,
) -> ObjectFaultFinder {
    registry.add_finder(move || {
        let routes = objects.current_objects().filter(|routes| !routes.gateways.has_pending_lists);
        routes.map(|routes| find_unserved_sites(&routes, Timestamp::now())).unwrap_or_default()
    })
}

fn find_unserved_sites(routes: &RouteObjects, now: Timestamp) -> Vec<ObjectFault> {
    let is_settled = |metadata: &ObjectMeta| {
        let created_before = now - scale_problem_delay(FAULT_DELAY);
        metadata.deletion_timestamp.is_none()
            && metadata.creation_timestamp.as_ref().is_none_or(|time| time.0 < created_before)
    };
    let mut faults = Vec::new();
    for ingress in routes.other_ingresses.iter().filter(|ingress| is_settled(&ingress.metadata)) {
        let Some(class) = ingress_class_name(ingress) else { continue };
        // Some controllers work without an IngressClass.
        let address = ingress
            .status
            .as_ref()
            .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref()?.first());
        if address.is_none()
            && routes.classes.iter().all(|known| known.metadata.name.as_deref() != Some(class))
        {
            let effect = "has no address, and names a class that does not exist";
            let remedy = "Install the controller of that class. If all visitors of your other sites may see this site, you can set its ingressClassName to bramble instead.";
            faults.push(describe_fault(
                &object_reference(&**ingress),
                ProblemKind::SiteRefused,
                effect,
                remedy,
                class,
            ));
        }
    }
    let objects = &routes.gateways;
    for (kind, routes) in [("HTTPRoute", &objects.http_routes), ("GRPCRoute", &objects.grpc_routes)] {
        for route in routes.iter().filter(|route| is_settled(&route.metadata)) {
            let is_missing = |parent: &&ParentRef| {
                let namespace = parent.namespace.as_ref().or(route.metadata.namespace.as_ref());
                let mut gateways = objects.gateways.iter().map(|gateway| &gateway.metadata);
                parent.kind.as_deref().is_none_or(|kind| kind == "Gateway")
                    && !gateways.any(|known| {
                        known.namespace.as_ref() == namespace && known.name.as_ref() == Some(&parent.name)
                    })
            };
            let Some(parent) = route.spec.parent_refs.iter().find(is_missing) else { continue };
            let effect = "names a Gateway that does not exist";
            let remedy = "Create that Gateway, or correct its name and namespace in parentRefs.";
            let object = gateway_reference(kind, &route.metadata);
            faults.push(describe_fault(&object, ProblemKind::SiteRefused, effect, remedy, &parent.name));
        }
    }
    faults
}

fn describe_fault(
    object: &ObjectReference,
    reason: ProblemKind,
    effect: &str,
    remedy: &str,
    detail: &str,
) -> ObjectFault {
    let fault = new_fault(object, reason);
    let command = fault.kubectl_command("describe", &fault.kind.to_lowercase());
    let ObjectFault { kind, namespace, name, .. } = &fault;
    let remedy =
        Remedy::new().inspect("See the cause", command).correct_object(remedy, kind, namespace, name);
    let explanation = format!("The {kind} {name} {effect}.");
    fault.with_explanation(explanation).with_remedy(remedy).with_detail(detail)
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
    let (namespace, name) = (&served.secret.namespace, &served.secret.name);
    if served.is_replaced {
        let explanation = format!(
            "The Secret {namespace}/{name} is no longer renewed, because visitors get a shared certificate. A pod that \
             reads the Secret has no valid certificate after {time}."
        );
        let delete = RemedyCommand::kubectl(namespace, "delete secret").arg(name);
        let remedy = Remedy::new()
            .run("If no pod reads the Secret, delete it", delete)
            .advise("Otherwise give the site a host that no wildcard covers and no other namespace uses");
        // The site is not down after the expiry.
        let fault = new_fault(&served.owner, ProblemKind::CertificateExpiresSoon);
        return Some(fault.with_explanation(explanation).with_remedy(remedy));
    }
    let (reason, state) = if remaining_seconds < 0 {
        (ProblemKind::CertificateExpired, format!("has expired on {time}, so browsers refuse the site"))
    } else {
        (ProblemKind::CertificateExpiresSoon, format!("expires on {time}, and has not been renewed"))
    };
    let explanation = format!("The certificate in the Secret {namespace}/{name} {state}.");
    let fault = new_fault(&served.owner, reason).with_explanation(explanation);
    if served.is_managed {
        let remedy = Remedy::new()
            .inspect("See whether Bramble still renews the certificate", "kube-config certificates")
            .advise(format!("If Bramble does not renew it, run {CERTIFICATE_COMMANDS}"));
        return Some(fault.with_remedy(remedy));
    }
    let create = RemedyCommand::kubectl(namespace, "create secret tls")
        .arg(name)
        .words("--cert")
        .input(OwnerInput::CertificateFile)
        .words("--key")
        .input(OwnerInput::KeyFile);
    let remedy = Remedy::new()
        .inspect(
            "If cert-manager renews it, see why that fails",
            RemedyCommand::kubectl(namespace, "describe certificates"),
        )
        .run("Otherwise get a new certificate, and test its files", create.clone().words("--dry-run=client"))
        .then_run(
            "If the test passes, remove the old Secret with its labels and other keys",
            RemedyCommand::kubectl(namespace, "delete secret").arg(name),
        )
        .then_run("Store the new certificate", create)
        .advise(format!(
            "To let Bramble issue and renew the certificate instead, run {CERTIFICATE_COMMANDS}, and only remove the old Secret"
        ));
    Some(fault.with_remedy(remedy))
}
