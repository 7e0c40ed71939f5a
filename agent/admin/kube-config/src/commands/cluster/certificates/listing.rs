//! Formats the settings and the list of certificates for people.

use certificate_rules::{CertificateIssuer, ListedCertificate, PublishedCertificates, UnixSeconds};
use cluster_settings::{AcmeSpec, CertificatesSpec, DnsProviderName};
use jiff::{Timestamp, Zoned};

use crate::output::table::align_columns;

pub(super) fn describe_acme(acme: &AcmeSpec) -> String {
    let challenge = match acme.dns.as_ref().map(|dns| dns.provider) {
        None => "through port 80",
        Some(DnsProviderName::Cloudflare) => "with DNS records at Cloudflare",
        Some(DnsProviderName::DuckDns) => "with DNS records at DuckDNS",
        Some(DnsProviderName::Rfc2136 | DnsProviderName::Unknown) => "with DNS records on your name server",
    };
    format!(
        "Public names: {} issues {} for {}, and checks the names {challenge}.",
        CertificateIssuer::Acme { directory: acme.directory_url().to_owned() }.display_name(),
        if acme.wildcard { "wildcard certificates" } else { "certificates" },
        acme.domains.join(", ")
    )
}

pub(super) fn format_overview(
    settings: &CertificatesSpec,
    published: &PublishedCertificates,
    now: &Zoned,
) -> String {
    let public_names = match (settings.active_acme(), settings.validate().first()) {
        (Some(acme), _) => describe_acme(acme),
        (None, Some(cause)) => format!("Public names: off because of {}: {}", cause.field, cause.message),
        (None, None) => {
            "Public names: off. `kube-config certificates enable --help` shows how to turn them on.".into()
        }
    };
    let home_names =
        match (settings.has_home_ca(), published.home_ca.as_deref().and_then(home_ca::fingerprint)) {
            (true, Some(fingerprint)) => format!("Home CA: on, with the SHA-256 fingerprint {fingerprint}"),
            (true, None) => "Home CA: on, but the leader has not created the CA yet.".into(),
            (false, _) => "Home CA: off. `kube-config certificates home-ca` turns it on.".into(),
        };
    let mut paragraphs = vec![format!("{public_names}\n{home_names}")];
    let certificates = &published.certificates;
    if !certificates.is_empty() {
        let header = ["SITE", "HOSTS", "ISSUER", "STATE", "EXPIRES", "NEXT RENEWAL"].map(String::from);
        let rows = certificates.iter().flat_map(|certificate| format_rows(certificate, now));
        paragraphs.push(align_columns([header].into_iter().chain(rows)).join("\n"));
    } else if settings.is_enabled() {
        paragraphs.push(
            "The leader lists no certificate yet. An Ingress asks for a certificate with spec.tls.".into(),
        );
    }
    let failures =
        Vec::from_iter(certificates.iter().filter_map(|certificate| format_failure(certificate, now)));
    if !failures.is_empty() {
        paragraphs.push(failures.join("\n"));
        paragraphs.push("After you have corrected the cause, type `kube-config certificates retry`.".into());
    }
    paragraphs.join("\n\n")
}

/// Returns one row for each site that uses the certificate.
fn format_rows(certificate: &ListedCertificate, now: &Zoned) -> Vec<[String; 6]> {
    let state = certificate.state(now.timestamp().as_second()).display_name();
    let sites =
        certificate.sites.iter().map(|site| format!("{} {}/{}", site.kind, site.namespace, site.name));
    let format_row = |site| {
        [
            site,
            replace_control_characters(&certificate.hosts.join(",")),
            replace_control_characters(certificate.issuer.display_name()),
            state.to_owned(),
            format_time(certificate.expires_at, "%F", now),
            match certificate.is_managed() {
                true => format_time(certificate.renews_at, "%F", now),
                false => "not renewed by Bramble".to_owned(),
            },
        ]
    };
    sites.chain(certificate.sites.is_empty().then(|| "-".to_owned())).map(format_row).collect()
}

fn format_failure(certificate: &ListedCertificate, now: &Zoned) -> Option<String> {
    let failure = certificate.failure.as_ref()?;
    let hosts = if failure.hosts.is_empty() { &certificate.hosts } else { &failure.hosts };
    let mut text =
        format!("{}: {}.", replace_control_characters(&hosts.join(", ")), failure.cause.description());
    if failure.retry_at.is_some() {
        text += &format!(" The next attempt is on {}.", format_time(failure.retry_at, "%F at %R %Z", now));
    }
    if !failure.detail.is_empty() {
        text += &format!("\n  {}", replace_control_characters(&failure.detail));
    }
    Some(text)
}

fn format_time(time: Option<UnixSeconds>, format: &str, now: &Zoned) -> String {
    let time = time.and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or("-".to_owned(), |time| time.to_zoned(now.time_zone().clone()).strftime(format).to_string())
}

/// The text of a CA or a site must not control the administrator's terminal.
fn replace_control_characters(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;
    use serde_json::json;

    use super::*;

    #[test]
    fn list_has_the_issuer_the_renewal_and_the_cause_of_a_failure() {
        let day = 86_400;
        let published = json!({"certificates": [
            {"sites": [{"kind": "Ingress", "namespace": "home", "name": "wiki"}], "hosts": ["wiki.a.org"],
             "issuer": {"type": "acme", "directory": cluster_settings::LETS_ENCRYPT_DIRECTORY},
             "expiresAt": 9 * day, "renewsAt": day,
             "failure": {"cause": "port80Unreachable", "detail": "timeout\u{1b}[2J", "retryAt": 3 * day}},
            {"hosts": ["old.lan"], "expiresAt": day},
            {"hosts": ["new.lan"]},
            {"hosts": ["own.lan"], "expiresAt": 9 * day, "issuer": {"type": "unmanaged", "name": "My\u{1b}CA"}},
        ]});
        let now = Timestamp::from_second(2 * day).unwrap().to_zoned(TimeZone::UTC);
        let text =
            format_overview(&CertificatesSpec::default(), &serde_json::from_value(published).unwrap(), &now);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        for expected in [
            "Ingress home/wiki wiki.a.org Let's Encrypt not renewed 1970-01-10 1970-01-02",
            "old.lan home CA expired",
            "new.lan home CA pending - -",
            "own.lan My CA valid 1970-01-10 not renewed by Bramble",
            "port 80. The next attempt is on 1970-01-04 at 00:00 UTC. timeout [2J",
        ] {
            assert!(words.contains(expected), "{text}");
        }
    }
}
