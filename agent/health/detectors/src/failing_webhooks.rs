//! Reports the admission webhooks whose failures make the API refuse requests.

use std::time::Duration;

use apiserver::ApiServer;
use futures::future::join_all;
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind, Remedy, RemedyCommand, scale_problem_delay};
use serde_json::Value;
use store::{Kv, Store};

const CONFIGURATION_KINDS: [&str; 2] = ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A chart registers its webhook before the webhook's pod has started.
const FAULT_DELAY: Duration = Duration::from_secs(150);

/// Runs until the future is dropped.
pub async fn report_failing_webhooks(api_server: ApiServer, store: Store, registry: FaultRegistry) {
    let reporter = registry.add_reporter(FAULT_DELAY).judging(&[ProblemKind::WebhookFails]);
    loop {
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
        let mut checks = Vec::new();
        for kind in CONFIGURATION_KINDS {
            let prefix = format!("/registry/admissionregistration.k8s.io/{}s/", kind.to_lowercase());
            for record in store.list(&prefix, None, 0).records {
                checks.push(find_fault(
                    &api_server,
                    kind,
                    serde_json::from_slice(&record.value).unwrap_or_default(),
                ));
            }
        }
        reporter.set(join_all(checks).await.into_iter().flatten());
    }
}

async fn find_fault(api_server: &ApiServer, kind: &str, configuration: Value) -> Option<ObjectFault> {
    let name = configuration["metadata"]["name"].as_str()?;
    for webhook in configuration["webhooks"].as_array()? {
        if webhook["failurePolicy"] == "Ignore" || webhook["rules"][0].is_null() {
            continue;
        }
        let Some(failure) = api_server.find_webhook_failure(&webhook["clientConfig"]).await else { continue };
        let fault = ObjectFault::new(ProblemKind::WebhookFails, kind, "", name);
        let mut remedy = Remedy::new().inspect(
            "See which server the webhook calls",
            fault.kubectl_command("describe", &kind.to_lowercase()),
        );
        if let Some(namespace) = webhook["clientConfig"]["service"]["namespace"].as_str() {
            remedy = remedy.inspect(
                "Check that this server runs",
                RemedyCommand::kubectl(namespace, "get services,pods"),
            );
        }
        let correction = format!(
            "Correct the server or the {kind} {name}, and repeat the refused change. \
             Delete this configuration only if you have uninstalled its application"
        );
        let explanation = format!(
            "The admission webhook {} does not work, so the API refuses the changes that the webhook has to check.",
            webhook["name"].as_str()?
        );
        let remedy = remedy.correct_object(correction, kind, "", name);
        let fault = fault.with_explanation(explanation).with_remedy(remedy).with_detail(failure.message);
        // The next leader knows nothing about the calls of this leader.
        return Some(fault.expiring_if(failure.needs_calls));
    }
    None
}
