//! Turns the failures in the list of certificates into faults with remedies.

use std::net::IpAddr;
use std::time::Duration;

use certificate_rules::CertificateFailureCause as Cause;
use certificate_rules::{
    CERTIFICATES_NAMESPACE, CertificateFailure, HOME_CA_SECRET, ListedCertificate, UnixSeconds,
};
use cluster_settings::{KIND, OBJECT_NAME};
use jiff::Timestamp;
use problem_kinds::{
    ObjectFault, OwnerInput, PhysicalTask, ProblemKind, ProblemSeverity, Remedy, RemedyCommand, UpdateImpact,
    scale_problem_delay,
};

/// How long a renewal may be overdue for a cause that usually ends without the owner.
const RENEWAL_GRACE: Duration = Duration::from_secs(3600);
const MAX_NAMED_HOSTS: usize = 3;
const RETRY_COMMAND: &str = "kube-config certificates retry";
const TOKEN_COMMAND: &str = "kube-config certificates enable --token-file -";

fn new_fault(kind: &str, namespace: &str, name: &str) -> ObjectFault {
    ObjectFault::new(ProblemKind::CertificateNotIssued, kind, namespace, name)
        .with_update_impact(UpdateImpact::Harmless)
}

pub(crate) fn describe_storage_error(error: &str) -> ObjectFault {
    let advice = "Remove the quota, policy or webhook that refuses Secrets or ConfigMaps in kube-system";
    new_fault(KIND, "", OBJECT_NAME)
        .with_explanation(
            "Certificates cannot be issued or renewed, because the leader cannot store their state.",
        )
        .with_remedy(Remedy::new().advise(advice))
        .with_detail(error)
}

/// The object of a fault does not depend on the cause, so that a problem lasts until the certificate is issued.
pub(crate) fn find_faults(
    list: &[ListedCertificate],
    previous: &[ObjectFault],
    now: UnixSeconds,
) -> Vec<ObjectFault> {
    let grace = scale_problem_delay(RENEWAL_GRACE).as_secs().cast_signed();
    let mut faults = Vec::new();
    for listed in list {
        let Some(failure) = &listed.failure else { continue };
        let is_valid =
            listed.expires_at.is_some_and(|expiry| expiry > now || failure.cause == Cause::WrongClock);
        let is_transient =
            matches!(failure.cause, Cause::CaUnreachable | Cause::AccountUnknown | Cause::AlreadyReplaced);
        let can_wait = is_valid && is_transient && listed.renews_at.is_some_and(|due| now < due + grace);
        let is_down = !is_valid && !listed.sites.is_empty();
        for fault in list_affected_objects(listed) {
            let is_same = |other: &ObjectFault| {
                other.kind == fault.kind && other.namespace == fault.namespace && other.name == fault.name
            };
            if can_wait && !previous.iter().any(is_same) {
                continue;
            }
            let remedy = choose_remedy(listed, failure, &fault);
            let fault = fault
                .with_explanation(explain_failure(listed, failure, is_valid))
                .with_remedy(remedy)
                .with_detail(&failure.detail);
            // Of several faults of one object, the first fault is reported.
            match is_down {
                true => faults.insert(0, fault.with_severity(ProblemSeverity::Down)),
                false => faults.push(fault),
            }
        }
    }
    faults
}

/// A wildcard is one problem, however many sites use it.
fn list_affected_objects(listed: &ListedCertificate) -> Vec<ObjectFault> {
    let is_wildcard = listed.secret.is_some() && listed.hosts.iter().any(|host| host.starts_with("*."));
    if is_wildcard || listed.sites.is_empty() {
        return vec![new_fault(KIND, "", OBJECT_NAME)];
    }
    listed.sites.iter().map(|site| new_fault(&site.kind, &site.namespace, &site.name)).collect()
}

/// A refused host can be any text, which must not be shown without a sign-in.
fn is_plain_name(host: &str) -> bool {
    host.len() <= 253
        && !host.starts_with('-')
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.*".contains(&byte))
}

fn format_time(time: UnixSeconds) -> String {
    Timestamp::from_second(time).unwrap_or_default().strftime("%Y-%m-%d %H:%M UTC").to_string()
}

fn explain_failure(listed: &ListedCertificate, failure: &CertificateFailure, is_valid: bool) -> String {
    let hosts = if failure.hosts.is_empty() { &listed.hosts } else { &failure.hosts };
    let names = match hosts.len() {
        _ if !hosts.iter().all(|host| is_plain_name(host)) => "a host of this site".to_owned(),
        0..=MAX_NAMED_HOSTS => hosts.join(", "),
        count => format!("{} and {} other hosts", hosts[0], count - 1),
    };
    let mut text = format!("No certificate can be issued for {names}: {}.", failure.cause.description());
    if matches!(failure.cause, Cause::Port80Unreachable | Cause::NamePointsElsewhere)
        // Let's Encrypt puts the address before its message.
        && let Some(address) = failure.detail.split(": ").take(2).find_map(|part| part.parse::<IpAddr>().ok())
    {
        text += &format!(" The CA has tried the address {address}.");
    }
    if let Some(expiry) = listed.expires_at {
        let verb = if is_valid { "expires" } else { "expired" };
        text += &format!(" The current certificate {verb} on {}.", format_time(expiry));
    }
    text
}

fn choose_remedy(listed: &ListedCertificate, failure: &CertificateFailure, fault: &ObjectFault) -> Remedy {
    let ObjectFault { kind, namespace, name, .. } = fault;
    let correct_site = |text: &str| {
        Remedy::new().correct_object(format!("{text} in the {kind} {name}"), kind, namespace, name)
    };
    let correct_settings = |text: &str| {
        Remedy::new()
            .correct_object(text, KIND, "", OBJECT_NAME)
            .inspect("See the options", "kube-config certificates enable --help")
    };
    let host = listed.hosts.first().map_or("", String::as_str);
    let retry_after =
        |task, text: &str| Remedy::new().physical(text, task).then_run("Then try again", RETRY_COMMAND);
    let check_server = |text| retry_after(PhysicalTask::CheckServer, text);
    let wait = || {
        let time = failure.retry_at.map(|time| format!(" on {}", format_time(time))).unwrap_or_default();
        Remedy::new().advise(format!("Wait for the next attempt{time}"))
    };
    let remedy = match failure.cause {
        Cause::InvalidHost | Cause::HostRejected => correct_site("Correct the host"),
        Cause::DomainNotAllowed if !is_plain_name(host) => correct_site("Correct the host"),
        Cause::DomainNotAllowed if home_ca::is_home_name(host) => {
            Remedy::new().run("Turn on the CA for names at home", "kube-config certificates home-ca")
        }
        Cause::DomainNotAllowed => {
            let command = RemedyCommand::new("kube-config certificates enable --domain");
            correct_site("If the host is mistyped, correct it")
                .run("If the name is yours, allow it", command.arg(host.trim_start_matches("*.")))
                .advise("For a certificate of your own, create the site's Secret instead")
        }
        Cause::WildcardNeedsDns => correct_settings("Set a DNS provider"),
        Cause::ForeignSecret => {
            let secret = listed.secret.clone().unwrap_or_default();
            let text = format!("Delete the Secret {secret} if nothing else needs it");
            Remedy::new().correct_object(text, "Secret", &secret.namespace, &secret.name)
        }
        Cause::SecretNotWritten => Remedy::new()
            .advise("Remove the quota, policy or webhook that refuses the Secret")
            .then_run("Then try again", RETRY_COMMAND),
        Cause::InvalidHomeCa => {
            let text = format!(
                "Restore the Secret {CERTIFICATES_NAMESPACE}/{HOME_CA_SECRET}. \
                 If you delete the Secret instead, each device has to trust a new CA"
            );
            Remedy::new().correct_object(text, "Secret", CERTIFICATES_NAMESPACE, HOME_CA_SECRET)
        }
        Cause::WrongClock => {
            retry_after(PhysicalTask::CheckNetwork, "Let the nodes reach a time server on UDP port 123")
        }
        Cause::CaUnreachable => retry_after(
            PhysicalTask::CheckNetwork,
            "Check the connection to the internet, and the URL of the CA's directory",
        ),
        Cause::CaNotTrusted => check_server(
            "If the CA is public, the nodes' root certificates may be outdated. \
             Upgrade the cards, or the package ca-certificates on other systems",
        )
        .run(
            "If the CA is private, set its root certificate",
            RemedyCommand::new("kube-config certificates enable --directory-ca")
                .input(OwnerInput::CertificateFile),
        )
        .advise("Otherwise check whether a router or a proxy intercepts HTTPS"),
        Cause::AccountRefused => correct_settings("Correct the email address or the external account"),
        Cause::Port80Unreachable => retry_after(
            PhysicalTask::ConfigureRouter,
            "Forward TCP port 80 from the router to the cluster, for clients of all countries. \
             Check that the name's A and AAAA records have your current public addresses",
        )
        .followed_by(correct_settings("If the port cannot be opened, set a DNS provider")),
        Cause::NamePointsElsewhere => check_server(
            "If a proxy or a tunnel is in front of the cluster, let it forward /.well-known/acme-challenge/ \
             without a sign-in, and without verifying the cluster's certificate",
        )
        .followed_by(check_server(
            "Without a proxy, set the name's A and AAAA records to your public addresses. \
             Check that the router forwards port 80 to the cluster, and does not answer there itself",
        )),
        Cause::NameNotFound => check_server(
            "Create an A or AAAA record with your public address for the name",
        )
        .followed_by(correct_settings("If the site is only for your home network, set a DNS provider")),
        Cause::AnswerNotServed => retry_after(
            PhysicalTask::CheckNetwork,
            "Check that all nodes have this version of Bramble, \
             and that no other program or firewall takes their HTTP port",
        ),
        Cause::CaaForbids => check_server(
            "Add a CAA record that allows this CA to the domain. Let's Encrypt needs the value letsencrypt.org",
        ),
        Cause::DnsTokenMissing => Remedy::new().run("Enter the DNS provider's token", TOKEN_COMMAND),
        Cause::DnsTokenRefused => {
            check_server("At the DNS provider, allow the token to read the zone and to edit its TXT records")
                .run("If the token is wrong or has expired, enter a new token", TOKEN_COMMAND)
        }
        Cause::DnsZoneNotFound => {
            check_server("Check that the DNS provider has the domain, and that the token may read its zone")
        }
        Cause::DnsProviderUnreachable => check_server("Check that the nodes can reach the DNS provider"),
        Cause::DnsRecordNotVisible => {
            check_server("Check that the domain is delegated to the name servers of the DNS provider")
        }
        Cause::DnsLookupFails => check_server("Check the domain's name servers and its DNSSEC records"),
        Cause::ResolverUnreachable => retry_after(
            PhysicalTask::ConfigureRouter,
            "Let the nodes reach the resolvers, which are 1.1.1.1 and 8.8.8.8 on TCP port 443 by default",
        )
        .followed_by(correct_settings(
            "Or choose a resolver that your network allows, with the flag --resolver",
        )),
        Cause::RateLimited | Cause::BudgetExhausted | Cause::AccountUnknown | Cause::AlreadyReplaced => {
            wait()
        }
        Cause::InvalidCertificate | Cause::OrderFailed => wait().run("Or try again now", RETRY_COMMAND),
    };
    remedy.inspect("See the whole error", "kube-config certificates")
}

#[cfg(test)]
mod tests {
    use certificate_rules::SiteObject;

    use super::*;
    use crate::new_failure;

    fn failing(cause: Cause, detail: &str) -> [ListedCertificate; 1] {
        [ListedCertificate {
            sites: vec![SiteObject { kind: "Ingress".into(), namespace: "shop".into(), name: "web".into() }],
            hosts: vec!["shop.example.org".into()],
            renews_at: Some(1000),
            expires_at: Some(100_000),
            failure: Some(new_failure(cause, detail)),
            ..ListedCertificate::default()
        }]
    }

    #[test]
    fn short_outage_of_the_ca_neither_begins_nor_ends_a_problem() {
        let outage = failing(Cause::CaUnreachable, "");
        assert_eq!(find_faults(&outage, &[], 1001), []);
        let earlier = find_faults(&failing(Cause::CaaForbids, ""), &[], 1001);
        assert_eq!(find_faults(&outage, &earlier, 1002).len(), 1);
        assert_eq!(find_faults(&outage, &[], 5000)[0].severity(), ProblemSeverity::AtRisk);
        assert_eq!(find_faults(&outage, &[], 100_000)[0].severity(), ProblemSeverity::Down);
    }

    #[test]
    fn first_step_of_a_remedy_names_the_likely_cause() {
        for (cause, text) in [
            (Cause::NamePointsElsewhere, "tunnel"),
            (Cause::CaNotTrusted, "outdated"),
            (Cause::ResolverUnreachable, "1.1.1.1"),
        ] {
            let fault = &find_faults(&failing(cause, ""), &[], 1001)[0];
            assert!(fault.remedy().steps[0].text.contains(text), "{fault:?}");
        }
    }

    #[test]
    fn explanation_takes_only_the_address_from_the_ca() {
        let list =
            failing(Cause::NamePointsElsewhere, "2001:db8::1: Invalid response from http://x: \"hunter2\"");
        let fault = &find_faults(&list, &[], 1001)[0];
        assert!(fault.explanation.contains("address 2001:db8::1."), "{fault:?}");
        assert!(!format!("{} {}", fault.explanation, fault.remedy()).contains("hunter2"));
    }
}
