//! The rules that the schema cannot express. They use the parsers of the parts that act on the values.

mod acme;

use ipnet::IpNet;
use resources::cron::find_time_zone;
use resources::rules::floating_addresses::{FloatingAddressError, FloatingAddressSettings};
use resources::rules::storage::{VOLUME_DURATION_SYNTAX, parse_volume_duration};
use resources::validation::names::validate_dns_subdomain;
use resources::validation::status_causes::{StatusCauses, invalid_long_value, invalid_value, required_value};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use url_credentials::hide_credentials;

use crate::certificates::{AcmeSpec, CertificatesSpec};
use crate::spec::{SettingsSpec, parse_network};
use crate::values::{SettingValues, describe_fields};

const DAY_NAMES: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

pub fn validate_spec(spec: &Value) -> StatusCauses {
    let values = SettingValues::from_json(spec);
    let mut causes = StatusCauses::new();
    for (field, value) in values.iter() {
        let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for item in items {
            if let Some(expected) = find_unmet_expectation(field, item) {
                causes.push(invalid_value(
                    describe_fields([&hide_credentials(field)]),
                    item.as_str().map_or_else(|| item.clone(), |text| hide_credentials(text).into()),
                    &format!("must be {expected}"),
                ));
            }
        }
    }
    // The schema cannot require these fields, because server-side apply removes them before the omitted values are added.
    for section in ["backups", "notifications", "certificates.acme"] {
        let fields = section.split('.').fold(spec, |parent, name| &parent[name]);
        if fields.is_object() && fields["enabled"].is_null() {
            causes.push(required_value(format!("spec.{section}.enabled"), "must be true or false"));
        }
    }
    match values.to_spec() {
        Ok(spec) => validate_combinations(&spec, &mut causes),
        Err(error) if causes.is_empty() => causes.push(invalid_long_value("spec", &error.to_string())),
        Err(_) => {}
    }
    causes
}

fn find_unmet_expectation(field: &str, value: &Value) -> Option<&'static str> {
    let text = value.as_str().unwrap_or_default();
    let is_between = |min, max| value.as_u64().is_some_and(|number| (min..=max).contains(&number));
    let is_web_address = text.starts_with("http://") || text.starts_with("https://");
    let (is_valid, expected) = match field.split('/').collect::<Vec<_>>()[..] {
        ["registries", _, _, _, ..] => {
            (false, "set for a host without a scheme or a path, such as docker.io")
        }
        ["registries", "*", "insecure" | "secretName"] => (value == false, "set for each host instead of *"),
        ["registries", _, "mirrors"] => (
            !text.is_empty() && !text.contains([' ', '@']) && (is_web_address || !text.contains("://")),
            "an address without a password, such as https://mirror.example",
        ),
        ["registries", _, "ca"] | ["certificates", "acme", "directoryCa"] => {
            (is_certificate_list(text), "certificates in PEM format, without a private key")
        }
        [.., "timeZone"] => (find_time_zone(text).is_some(), "a time zone such as Europe/Helsinki"),
        [.., "secretName" | "externalAccountSecretName"] => {
            (validate_dns_subdomain(text).is_empty(), "the name of a Secret in kube-system")
        }
        ["statusPage", "hostNames"] => (
            validate_dns_subdomain(text).is_empty(),
            "a name in lower case without a port, such as status.example.org",
        ),
        ["backups", "time"] => (is_time_of_day(text), "a time of day such as \"02:30\""),
        ["backups", "keepDaily"] => (is_between(1, 65535), "between 1 and 65535"),
        ["updates", "window"] => {
            (text.is_empty() || is_time_of_week(text), "a day and a time, such as \"Sunday 03:00\"")
        }
        ["updates", "index"] => (text.is_empty() || is_web_address, "an http or https address"),
        // With a shorter time, healthy nodes would count as failed between two heartbeats.
        ["nodeMonitorGraceSeconds" | "voterReplacementSeconds"] => (is_between(5, u64::MAX), "at least 5"),
        ["volumes", "copyInterval" | "recoverAfter"] => {
            (parse_volume_duration(text).is_some(), VOLUME_DURATION_SYNTAX)
        }
        ["ingress", "httpPort" | "httpsPort"] => (is_between(1, 65535), "between 1 and 65535"),
        ["ingress", "trustedProxies"] => (text.parse::<IpNet>().is_ok(), "a network such as 192.168.1.1/32"),
        ["homeNetworks"] | ["podNetwork", "routedNetworks"] => {
            (parse_network(text).is_some(), "an address, or a network such as 192.168.1.0/24")
        }
        ["audit", "log"] => (text.starts_with('/'), "an absolute path"),
        ["audit", "maxSizeMib"] => (is_between(1, 4096), "between 1 and 4096"),
        ["audit", "maxBackups"] => (is_between(0, 100), "at most 100"),
        ["certificates", "acme", ref path @ ..] => acme::check_field(path, text)?,
        _ => return None,
    };
    (!is_valid).then_some(expected)
}

fn is_time_of_day(text: &str) -> bool {
    jiff::civil::Time::strptime("%H:%M", text).is_ok()
}

fn is_time_of_week(text: &str) -> bool {
    let is_day = |day: &str| DAY_NAMES.iter().any(|name| *name == day || name[..3] == *day);
    let text = text.to_ascii_lowercase();
    text.split_once(' ').is_some_and(|(day, time)| is_day(day) && is_time_of_day(time))
}

fn is_certificate_list(text: &str) -> bool {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    certificates.is_ok_and(|certificates| !certificates.is_empty()) && !text.contains("PRIVATE KEY")
}

fn validate_combinations(spec: &SettingsSpec, causes: &mut StatusCauses) {
    if let Err(error) = spec.floating_addresses() {
        let without_pool = SettingsSpec { address_pool: None, ..spec.clone() };
        let field = if without_pool.floating_addresses().is_ok() {
            "spec.addressPool"
        } else {
            "spec.clusterAddress"
        };
        causes.push(invalid_long_value(field, &error.to_string()));
    }
    if spec.ingress.http_port.unwrap_or(80) == spec.ingress.https_port.unwrap_or(443) {
        causes.push(invalid_long_value("spec.ingress", "httpPort and httpsPort must differ"));
    }
    if let Some(acme) = spec.certificates.acme.as_ref().filter(|acme| acme.enabled) {
        acme::validate_combinations(acme, causes);
    }
}

impl CertificatesSpec {
    pub fn validate(&self) -> StatusCauses {
        validate_spec(&json!({"certificates": self}))
    }

    /// Returns `None` unless certificates may be ordered.
    pub fn active_acme(&self) -> Option<&AcmeSpec> {
        self.acme.as_ref().filter(|acme| acme.enabled && self.validate().is_empty())
    }
}

impl SettingsSpec {
    pub fn floating_addresses(&self) -> Result<FloatingAddressSettings, FloatingAddressError> {
        let [address, pool] = [&self.cluster_address, &self.address_pool]
            .map(|text| text.as_deref().filter(|text| !text.is_empty()));
        let parse_address =
            |text: &str| text.parse().map_err(|_| FloatingAddressError::InvalidAddress(text.to_owned()));
        let settings = FloatingAddressSettings {
            cluster_address: address.map(parse_address).transpose()?,
            pool: pool.map(str::parse).transpose()?,
        };
        settings.validate().map(|()| settings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_for_certificates_are_refused_and_order_nothing() {
        let domains = [
            "Example.org",
            "example.org.",
            "*.example.org",
            "https://example.org",
            "müller.de",
            "org",
            "10.0.0.1",
            "nas.lan",
            "home.arpa",
            "",
        ];
        let domain_cases = domains.map(|domain| ("domains", json!(["xn--mller-kva.de"]), json!([domain])));
        for (field, valid, invalid) in domain_cases.into_iter().chain([
            ("enabled", json!(true), json!(null)),
            ("agreeToTerms", json!(true), json!(null)),
            ("domains", json!(["home.duckdns.org"]), json!([])),
            ("email", json!("me+pi@Example.org"), json!("a@example.org,b@example.org")),
            ("directory", json!("https://[fd00::1]:9000/dir"), json!("http://ca.lan/dir")),
            ("directory", json!(null), json!("")),
            ("resolvers", json!(["10.0.0.1:5353", "https://dns.lan/q"]), json!(["dns.lan"])),
            ("dns/provider", json!("duckdns"), json!("route53")),
            ("dns/secretName", json!("token"), json!(null)),
            ("dns/server", json!("fd00::1"), json!(null)),
            ("dns/server", json!("NS.example.org.:5353"), json!("dns://ns.example.org")),
            ("dns/keyAlgorithm", json!("hmac-sha512"), json!("hmac-md5")),
            ("dns/url", json!("http://10.0.0.1:81/api"), json!("http://example.org")),
        ]) {
            let field = format!("certificates/acme/{field}");
            let list_refused_fields = |value| {
                let dns = json!({"provider": "rfc2136", "secretName": "key", "server": "ns"});
                let acme =
                    json!({"enabled": true, "agreeToTerms": true, "domains": ["example.org"], "dns": dns});
                let mut values = SettingValues::from_json(&json!({"certificates": {"acme": acme}}));
                values.insert(field.clone(), value);
                let causes = validate_spec(&values.to_json());
                let spec = SettingValues::from_json(&values.to_json()).to_spec().unwrap();
                assert_eq!(spec.certificates.active_acme().is_some(), causes.is_empty(), "{values:?}");
                Vec::from_iter(causes.into_iter().map(|cause| cause.field))
            };
            assert!(list_refused_fields(valid).is_empty(), "{field}");
            assert_eq!(list_refused_fields(invalid), [describe_fields([&field])]);
        }
    }

    #[test]
    fn invalid_values_are_refused_with_their_field() {
        for (field, valid, invalid) in [
            ("clusterAddress", json!(""), json!("127.0.0.1")),
            ("addressPool", json!("10.9.0.16/28"), json!("10.9.0.0/28")),
            ("timeZone", json!("Europe/Helsinki"), json!("Moon")),
            ("backups/enabled", json!(false), json!(null)),
            ("backups/time", json!("2:30"), json!("25:00")),
            ("backups/keepDaily", json!(1), json!(0)),
            ("notifications/secretName", json!("ntfy"), json!("https://ntfy.sh/topic")),
            ("updates/window", json!("Sun 03:00"), json!("sunday")),
            ("updates/index", json!("https://example.org/index.json"), json!("/root/index.json")),
            ("nodeMonitorGraceSeconds", json!(30), json!(0)),
            ("ingress/httpPort", json!(8000), json!(70000)),
            ("ingress/trustedProxies", json!([]), json!(["10.0.0.0/8", "router"])),
            ("registries/*/insecure", json!(false), json!(true)),
            ("registries/docker.io/mirrors", json!(["nas:5000/hub"]), json!(["https://me:secret@nas"])),
            ("registries/https://nas/insecure", json!(null), json!(true)),
            ("registries/nas/ca", json!(null), json!("/etc/ca.pem")),
            ("audit/log", json!("/var/log/audit.log"), json!("audit.log")),
        ] {
            let list_refused_fields = |value| {
                let mut values = SettingValues::from_json(&json!({"clusterAddress": "10.9.0.5",
                    "backups": {"enabled": true, "keepWeekly": 1}, "notifications": {"enabled": true}}));
                values.insert(field.to_owned(), value);
                Vec::from_iter(validate_spec(&values.to_json()).into_iter().map(|cause| cause.field))
            };
            assert!(list_refused_fields(valid).is_empty(), "{field}");
            assert_eq!(list_refused_fields(invalid), [describe_fields([&field.to_owned()])]);
        }
    }

    #[test]
    fn refusals_have_no_part_of_a_password() {
        let url = "ftp://me:hunter@hunter#hunter@nas/a";
        for spec in [
            json!({"registries": {"docker.io": {"mirrors": [url]}}}),
            json!({"registries": {url: {"insecure": true}}}),
            json!({"updates": {"index": url}}),
            json!({"notifications": {"enabled": true, "secretName": url}}),
            json!({"certificates": {"acme": {"enabled": false, "directory": url, "resolvers": [url]}}}),
        ] {
            let causes = format!("{:?}", validate_spec(&spec));
            assert!(causes.contains("nas") && !causes.contains("hunter"), "{causes}");
        }
    }
}
