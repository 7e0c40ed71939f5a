//! Reports running applications that lack access to the API. Their pods stay ready, so no other rule notices.

use std::time::Duration;

use apiserver::{ApiServer, DeniedAccount};
use problem_kinds::{
    FaultRegistry, ObjectFault, ObjectFaultFinder, ProblemKind, ProblemSeverity, Remedy, RemedyCommand,
    UpdateImpact, scale_problem_delay,
};

const MIN_DENIAL_DURATION: Duration = Duration::from_secs(120);
const MAX_DENIAL_PAUSE: Duration = Duration::from_secs(660);

pub fn report_denied_access(api_server: ApiServer, registry: &FaultRegistry) -> ObjectFaultFinder {
    registry.add_finder(move || {
        let accounts = api_server.list_denied_accounts(
            scale_problem_delay(MIN_DENIAL_DURATION),
            scale_problem_delay(MAX_DENIAL_PAUSE),
        );
        accounts.iter().map(describe_account).collect()
    })
}

fn describe_account(
    DeniedAccount { namespace, name, last_message, last_denial, .. }: &DeniedAccount,
) -> ObjectFault {
    let user = format!("system:serviceaccount:{namespace}:{name}");
    let correction = "If the application needs the access that its log names, bind a Role with only that access to its ServiceAccount";
    let remedy = Remedy::new()
        .inspect(
            "See what the account may do",
            RemedyCommand::kubectl(namespace, "auth can-i --list --as").arg(user),
        )
        .correct_object(correction, "ServiceAccount", namespace, name);
    ObjectFault::new(ProblemKind::RequestsFail, "ServiceAccount", namespace, name)
        .with_explanation(format!("The API keeps forbidding requests of the ServiceAccount {name}."))
        .with_remedy(remedy)
        .with_detail(last_message)
        .with_severity(ProblemSeverity::AtRisk)
        .with_update_impact(UpdateImpact::Harmless)
        .expiring_if(last_denial.elapsed() > scale_problem_delay(MAX_DENIAL_PAUSE) / 2)
}
