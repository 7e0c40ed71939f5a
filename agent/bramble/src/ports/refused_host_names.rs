//! Tells the owner of an upgraded cluster that the status pages refuse a name at which they used to answer. A script that reads
//! `/api/status` does not show her the text of the refusal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::middleware::map_response;
use axum::response::Response;
use bramble_control_plane::leader::changed_behaviour::has_accepted_any_host_name;
use dashboard::RefusedHostName;
use machine_monitor::{ObjectFault, ObjectFaultRegistry, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use parking_lot::Mutex;
use resources::validation::names::validate_dns_subdomain;
use serde_json::json;
use settings_sync::NodeSettings;
use store::Store;

/// The problem of a script that runs once a day stays listed.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(25 * 3600);

/// Only the last name is kept, because any client can send further names.
pub fn report_refused_host_names(
    router: Router,
    store: Store,
    settings: Arc<NodeSettings>,
    faults: &ObjectFaultRegistry,
) -> Router {
    let last_refusal: Arc<Mutex<Option<(String, Instant)>>> = Arc::default();
    let refusal = last_refusal.clone();
    let finder = Arc::new(faults.add_finder(move || {
        let refusal = refusal.lock().clone().filter(|(_, time)| time.elapsed() < PROBLEM_LIFETIME);
        let Some((name, time)) = refusal.filter(|_| has_accepted_any_host_name(&store)) else {
            return Vec::new();
        };
        let fault = describe_refusal(name, settings.current().status_page.host_names.unwrap_or_default());
        Vec::from_iter(fault.map(|fault| fault.expiring_if(time.elapsed() > PROBLEM_LIFETIME / 2)))
    }));
    router.layer(map_response(move |response: Response| {
        // The router keeps the finder alive.
        let _finder = &finder;
        if let Some(RefusedHostName(name)) = response.extensions().get()
            && validate_dns_subdomain(name).is_empty()
        {
            *last_refusal.lock() = Some((name.clone(), Instant::now()));
        }
        std::future::ready(response)
    }))
}

fn describe_refusal(name: String, mut allowed_names: Vec<String>) -> Option<ObjectFault> {
    if allowed_names.contains(&name) {
        return None;
    }
    let explanation = format!(
        "Since an upgrade, the status page refuses requests for {name}, because it does not know that name."
    );
    allowed_names.push(name);
    let patch = json!({"spec": {"statusPage": {"hostNames": allowed_names}}});
    let command = RemedyCommand::kubectl("", "patch clustersettings cluster --type merge -p").arg(patch);
    let remedy = Remedy::new()
        .run("If you own that name, allow it", command)
        .advise("Do not allow any other name, because its web site could then read the page.");
    let fault = ObjectFault::of_cluster(ProblemKind::HostNameRefused)
        .with_explanation(explanation)
        .with_remedy(remedy);
    Some(fault.with_update_impact(UpdateImpact::Harmless))
}
