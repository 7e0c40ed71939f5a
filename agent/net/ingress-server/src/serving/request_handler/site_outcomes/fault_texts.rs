//! Describes a failing route. The texts state what the proxy has seen, and offer possible causes only as steps.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use problem_kinds::ProblemSeverity::{Advice, AtRisk, Down};
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand};

use super::page_history::{FailedPage, PageSymptom};
use super::request_history::{RequestHistory, RequestResult};
use crate::routing::backend::WeightedBackend;
use crate::routing::table::Route;

const PROTOCOL_STEP: &str =
    "Check that the ingress and the application both use HTTP, or both HTTPS, at the backend's port";

pub(super) fn new_route_fault(problem: ProblemKind, route: &Route) -> ObjectFault {
    ObjectFault::new(problem, route.kind, &route.order.object.namespace, &route.order.object.name)
}

/// Returns the namespace and the name of the backend's Service, if that Service selects pods.
pub(super) fn find_service<'a>(
    backend: &WeightedBackend,
    services: &'a [Arc<Service>],
) -> Option<(&'a str, &'a str)> {
    let service =
        services.iter().find(|service| service.metadata.uid.as_ref() == Some(&backend.service_uid))?;
    service.spec.as_ref()?.selector.as_ref()?;
    service.metadata.namespace.as_deref().zip(service.metadata.name.as_deref())
}

fn log_step(service: Option<(&str, &str)>) -> Remedy {
    let Some((namespace, name)) = service else { return Remedy::new() };
    let logs = RemedyCommand::kubectl(namespace, "logs --tail=50").arg(format!("service/{name}"));
    Remedy::new().inspect("Read the application's log", logs)
}

pub(super) fn describe_failed_requests(
    fault: ObjectFault,
    history: &RequestHistory,
    service: Option<(&str, &str)>,
) -> Option<ObjectFault> {
    let result = history.last_failure?;
    let fact = match result {
        RequestResult::Answered(status) => format!("The application answers with the status {status}"),
        RequestResult::Unanswered(_) if history.has_probe_failed => {
            "The ingress gets no valid answer from the application".to_owned()
        }
        RequestResult::Unanswered(status) => format!("The ingress sends the status {status}"),
        RequestResult::SignInFailed => {
            "The ingress gets no valid answer from the site's sign-in service".to_owned()
        }
        RequestResult::Abandoned | RequestResult::NotForwarded => return None,
    };
    let steps = match (result, service) {
        (RequestResult::SignInFailed, _) => Remedy::new()
            .advise("Check that the sign-in service runs, and check its URL. Without the sign-in, everyone could use the site"),
        (_, None) => Remedy::new().advise("Check the server outside of the cluster to which the site leads").advise(PROTOCOL_STEP),
        (RequestResult::Unanswered(_), Some((namespace, _))) => log_step(service)
            .advise("If the application is still starting, wait. If it hangs, restart it")
            .advise("If the application is only slow, raise its CPU limit, or a timeout of the site such as `proxy-read-timeout`")
            .inspect(
                "See whether a NetworkPolicy keeps the ingress out",
                RemedyCommand::kubectl(namespace, "describe networkpolicies"),
            )
            .advise("Check that the application listens on all addresses instead of 127.0.0.1")
            .advise(PROTOCOL_STEP)
            .inspect("Test the network between the pods", "kube-config check"),
        _ => log_step(service),
    };
    let explanation = format!("Requests to the {} {} fail. {fact}.", fault.kind, fault.name);
    Some(add_remedy(fault, steps).with_explanation(explanation).expiring_if(history.is_expiring()))
}

pub(super) fn describe_failed_page(
    fault: ObjectFault,
    page: &FailedPage,
    service: Option<(&str, &str)>,
) -> ObjectFault {
    let (site, log) = (format!("the {} {}", fault.kind, fault.name), log_step(service));
    let (severity, explanation, steps) = match page.symptom {
        PageSymptom::RedirectLoop => (
            Down,
            format!("Visitors of {site} are redirected in a loop."),
            log.advise("Check the redirects of the site, and the application's settings for its own URL, HTTPS and trusted proxies"),
        ),
        PageSymptom::Refused(status) => (
            AtRisk,
            format!("The start page of {site} keeps answering with the status {status}. No other page was served meanwhile."),
            log.followed_by(refusal_steps(status)),
        ),
        PageSymptom::RefusedPage(status) => (
            Advice,
            format!("Requests for one path of {site} keep getting the status {status}."),
            log.advise("Check the address and the credentials in the client").followed_by(refusal_steps(status)),
        ),
        PageSymptom::MissingAsset => (
            Advice,
            format!("A script or style sheet of {site} keeps getting the status 404."),
            log.followed_by(refusal_steps(404)),
        ),
        // A long poll looks the same.
        PageSymptom::SlowStartPage => (
            Advice,
            format!("The start page of {site} needs several seconds for each visit."),
            log.advise("Check the CPU limit of the application, the load of its node, and the servers that it calls"),
        ),
        PageSymptom::TooLarge => (
            AtRisk,
            format!("Uploads to {site} keep failing. They exceed the site's limit for the size of a request."),
            Remedy::new().advise("If the uploads are wanted, raise that limit, such as `proxy-body-size`"),
        ),
        PageSymptom::ServerError(status) => (
            Advice,
            format!("One page of {site} keeps failing with the status {status}. Another page works."),
            log,
        ),
    };
    add_remedy(fault, steps)
        .with_severity(severity)
        .with_explanation(explanation)
        .expiring_if(page.is_expiring())
}

fn refusal_steps(status: u16) -> Remedy {
    let steps = Remedy::new();
    match status {
        401 | 403 | 413 | 429 => steps
            .advise("Check the passwords, allowed networks and limits of the site and of the application"),
        404 | 405 | 410 => {
            steps.advise("Check that the application has its files, and expects the path that the site sends")
        }
        _ => steps.advise("Check the application's allowed hosts and trusted proxies").advise(PROTOCOL_STEP),
    }
}

fn add_remedy(fault: ObjectFault, first_steps: Remedy) -> ObjectFault {
    let ObjectFault { kind, namespace, name, .. } = &fault;
    let correction = format!("Correct the application or the {kind} {name}, and open the site again");
    let remedy = first_steps
        .inspect(
            "Check the site's backend and settings",
            fault.kubectl_command("describe", &kind.to_lowercase()),
        )
        .correct_object(correction, kind, namespace, name);
    fault.with_remedy(remedy)
}
