//! Validates names, labels, ports and addresses with upstream's rules and messages.
//!
//! Each function returns all errors that it finds in a text. An empty list means that the text is valid.

use ipnet::{IpNet, Ipv4Net};
use std::net::{IpAddr, Ipv4Addr};

/// A function that returns an error message for each rule that a text violates. An empty list means that the
/// text is valid.
pub type NameValidator = fn(&str) -> Vec<String>;

const DNS_LABEL_ERROR: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must \
start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
'[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const DNS_SUBDOMAIN_ERROR: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or \
'.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
'[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const DNS_1035_LABEL_ERROR: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an \
alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for \
validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const QUALIFIED_NAME_ERROR: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an \
alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is \
'([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE_ERROR: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or \
'.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used \
for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";
const CONFIG_MAP_KEY_ERROR: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. \
'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";

const WILDCARD_SUBDOMAIN_ERROR: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which \
must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. \
'*.example.com', regex used for validation is \
'\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

fn is_lower_alphanumeric(c: u8) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

/// Whether a text is not empty, `inner` accepts each byte, and `outer` also accepts the first and the last
/// one.
fn has_valid_bytes(text: &str, outer: fn(u8) -> bool, inner: fn(u8) -> bool) -> bool {
    let bytes = text.as_bytes();
    match (bytes.first(), bytes.last()) {
        (Some(first), Some(last)) => outer(*first) && outer(*last) && bytes.iter().all(|b| inner(*b)),
        _ => false,
    }
}

fn is_dns_label(text: &str) -> bool {
    has_valid_bytes(text, is_lower_alphanumeric, |b| is_lower_alphanumeric(b) || b == b'-')
}

fn is_name_or_label_value(text: &str) -> bool {
    has_valid_bytes(text, |b| b.is_ascii_alphanumeric(), |b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

fn length_and_format_errors(text: &str, max_bytes: usize, is_valid: bool, format_error: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if text.len() > max_bytes {
        messages.push(format!("must be no more than {max_bytes} bytes"));
    }
    if !is_valid {
        messages.push(format_error.to_owned());
    }
    messages
}

/// Validates an RFC 1123 label, such as the name of a container or a namespace.
pub fn validate_dns_label(text: &str) -> Vec<String> {
    // As upstream, a subdomain gets the message that dots are not allowed.
    let rule = if text.split('.').all(is_dns_label) { "must not contain dots" } else { DNS_LABEL_ERROR };
    length_and_format_errors(text, 63, is_dns_label(text), rule)
}

/// Validates a DNS-1035 label, such as the name of a service.
pub fn validate_dns_1035_label(text: &str) -> Vec<String> {
    let is_valid = is_dns_label(text) && text.as_bytes().first().is_some_and(u8::is_ascii_lowercase);
    length_and_format_errors(text, 63, is_valid, DNS_1035_LABEL_ERROR)
}

/// Validates an RFC 1123 subdomain, as the names of most objects are.
pub fn validate_dns_subdomain(text: &str) -> Vec<String> {
    length_and_format_errors(text, 253, text.split('.').all(is_dns_label), DNS_SUBDOMAIN_ERROR)
}

/// Validates the name of a CSI driver or of a driver for devices. It may have upper-case letters.
pub fn validate_driver_name(text: &str) -> Vec<String> {
    length_and_format_errors(text, 63, text.to_lowercase().split('.').all(is_dns_label), DNS_SUBDOMAIN_ERROR)
}

/// Validates a domain name with at least two labels. It may end with a dot.
pub fn validate_fully_qualified_domain(text: &str) -> Vec<String> {
    let domain = text.strip_suffix('.').unwrap_or(text);
    let messages = validate_dns_subdomain(domain);
    if messages.is_empty() && !domain.contains('.') {
        return vec!["should be a domain with at least two segments separated by dots".to_owned()];
    }
    if messages.is_empty() { domain.split('.').flat_map(validate_dns_label).collect() } else { messages }
}

/// Validates a name of letters, digits and underscores that does not start with a digit.
pub fn validate_identifier(text: &str) -> Vec<String> {
    let is_valid = text.starts_with(|c: char| !c.is_ascii_digit())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let message = "must consist of alphanumeric characters or '_', and must not start with a digit";
    if is_valid { Vec::new() } else { vec![message.to_owned()] }
}

/// Validates the host of an Ingress rule: a DNS name or a wildcard such as `*.example.com`.
pub fn validate_ingress_host(text: &str) -> Vec<String> {
    if !text.contains('*') {
        return validate_dns_subdomain(text);
    }
    let is_valid = text.strip_prefix("*.").is_some_and(|domain| domain.split('.').all(is_dns_label));
    length_and_format_errors(text, 253, is_valid, WILDCARD_SUBDOMAIN_ERROR)
}

/// Validates a name that only has to fit into a URL path, such as that of a role.
pub fn validate_path_segment_name(text: &str) -> Vec<String> {
    match text {
        "." => vec!["may not be '.'".to_owned()],
        ".." => vec!["may not be '..'".to_owned()],
        _ => ["/", "%"]
            .iter()
            .filter(|c| text.contains(**c))
            .map(|c| format!("may not contain '{c}'"))
            .collect(),
    }
}

/// Validates the key of a label or annotation, or the name of a resource: `[prefix/]name`.
pub fn validate_qualified_name(text: &str) -> Vec<String> {
    let (prefix, name) = match text.split_once('/') {
        None => (None, text),
        Some((_, name)) if name.contains('/') => {
            return vec![format!(
                "a qualified name {QUALIFIED_NAME_ERROR} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
        Some((prefix, name)) => (Some(prefix), name),
    };
    let mut messages = Vec::new();
    match prefix {
        Some("") => messages.push("prefix part must be non-empty".to_owned()),
        Some(prefix) => {
            messages.extend(validate_dns_subdomain(prefix).into_iter().map(|f| format!("prefix part {f}")))
        }
        None => {}
    }
    if name.is_empty() {
        messages.push("name part must be non-empty".to_owned());
    } else if name.len() > 63 {
        messages.push("name part must be no more than 63 bytes".to_owned());
    }
    if !is_name_or_label_value(name) {
        messages.push(format!("name part {QUALIFIED_NAME_ERROR}"));
    }
    messages
}

/// As [`validate_qualified_name`], but upper-case letters are also allowed before the slash.
pub fn validate_qualified_name_ignoring_case(text: &str) -> Vec<String> {
    validate_qualified_name(&text.to_lowercase())
}

pub fn validate_label_value(text: &str) -> Vec<String> {
    length_and_format_errors(text, 63, text.is_empty() || is_name_or_label_value(text), LABEL_VALUE_ERROR)
}

/// Validates a key in the `data` of a ConfigMap or Secret.
pub fn validate_config_map_key(text: &str) -> Vec<String> {
    let is_valid = !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    let mut messages = length_and_format_errors(text, 253, is_valid, CONFIG_MAP_KEY_ERROR);
    if text == "." {
        messages.push("must not be '.'".to_owned());
    } else if text == ".." {
        messages.push("must not be '..'".to_owned());
    } else if text.starts_with("..") {
        messages.push("must not start with '..'".to_owned());
    }
    messages
}

pub fn validate_env_var_name(text: &str) -> Vec<String> {
    if text.is_empty() {
        return vec!["environment variable name must be non-empty".to_owned()];
    }
    if text.bytes().all(|b| (b' '..=b'~').contains(&b) && b != b'=') {
        return Vec::new();
    }
    vec![
        "a valid environment variable name must consist only of printable ASCII characters other than '='"
            .to_owned(),
    ]
}

/// Validates the name of a port, which has to be an IANA service name.
pub fn validate_port_name(text: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if text.len() > 15 {
        messages.push("must be no more than 15 bytes".to_owned());
    }
    if !text.bytes().all(|b| is_lower_alphanumeric(b) || b == b'-') || text.is_empty() {
        messages.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned());
    }
    if !text.bytes().any(|b| b.is_ascii_lowercase()) {
        messages.push("must contain at least one letter (a-z)".to_owned());
    }
    if text.contains("--") {
        messages.push("must not contain consecutive hyphens".to_owned());
    }
    if text.starts_with('-') || text.ends_with('-') {
        messages.push("must not begin or end with a hyphen".to_owned());
    }
    messages
}

pub fn validate_port_number(port: i64) -> Vec<String> {
    if (1..=65535).contains(&port) {
        return Vec::new();
    }
    vec!["must be between 1 and 65535, inclusive".to_owned()]
}

pub fn validate_ip_address(text: &str) -> Vec<String> {
    let message = match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => "must not be an IPv4-mapped IPv6 address",
        Ok(_) => return Vec::new(),
        Err(_) if without_leading_zeros(text).parse::<Ipv4Addr>().is_ok() => "must not have leading 0s",
        Err(_) => "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
    };
    vec![message.to_owned()]
}

/// Validates an IP address that another host can have: not unspecified, loopback or link-local.
pub fn validate_non_special_ip(text: &str) -> Vec<String> {
    let messages = validate_ip_address(text);
    let Some(ip) = text.parse::<IpAddr>().ok().filter(|_| messages.is_empty()) else { return messages };
    let (is_link_local, is_link_local_multicast) = match ip {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.octets().starts_with(&[224, 0, 0])),
        IpAddr::V6(ip) => (ip.is_unicast_link_local(), ip.segments()[0] == 0xff02),
    };
    if ip.is_unspecified() {
        vec![format!("may not be unspecified ({text})")]
    } else if ip.is_loopback() {
        vec!["may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned()]
    } else if is_link_local {
        vec!["may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned()]
    } else if is_link_local_multicast {
        vec!["may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned()]
    } else {
        Vec::new()
    }
}

/// Validates the IP address of an endpoint. Unlike upstream, it allows IPv4 link-local addresses: nodes that
/// are connected without a router have no other addresses.
pub fn validate_endpoint_ip(text: &str) -> Vec<String> {
    let is_ipv4_link_local = text.parse::<Ipv4Addr>().is_ok_and(|ip| ip.is_link_local());
    if is_ipv4_link_local { Vec::new() } else { validate_non_special_ip(text) }
}

pub fn validate_cidr(text: &str) -> Vec<String> {
    let message = match text.parse::<IpNet>() {
        _ if without_leading_zeros(text).parse::<Ipv4Net>().is_ok_and(|net| net.to_string() != text) => {
            "must not have leading 0s in IP or prefix length"
        }
        Err(_) => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
        Ok(IpNet::V6(net)) if net.addr().to_ipv4_mapped().is_some() => {
            "must not have an IPv4-mapped IPv6 address"
        }
        Ok(net) if net.trunc() != net => "must not have bits set beyond the prefix length",
        Ok(_) => return Vec::new(),
    };
    vec![message.to_owned()]
}

/// Removes leading zeros from the numbers of an address, because some programs read such numbers as octal.
fn without_leading_zeros(text: &str) -> String {
    let strip_leading_zeros = |part: &str| match part.trim_start_matches('0') {
        rest if rest.starts_with(|c: char| c.is_ascii_digit()) => rest.to_owned(),
        rest if rest.len() < part.len() => format!("0{rest}"),
        _ => part.to_owned(),
    };
    text.split_inclusive(['.', '/']).map(strip_leading_zeros).collect()
}

/// A path must not have `..` as a component.
pub fn validate_no_parent_directory(path: &str) -> Vec<String> {
    if path.split('/').any(|part| part == "..") {
        vec!["must not contain '..'".to_owned()]
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_and_special_addresses_are_rejected() {
        for (text, message) in [
            ("10.0.0.1", ""),
            ("2001:DB8::1", ""),
            ("10.0.0.01", "must not have leading 0s"),
            ("::ffff:10.0.0.1", "must not be an IPv4-mapped IPv6 address"),
            ("10.0.0", "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"),
        ] {
            assert_eq!(validate_ip_address(text).concat(), message, "{text}");
        }
        for (text, is_valid) in [
            ("10.0.0.1", true),
            ("2001:db8::1", true),
            ("0.0.0.0", false),
            ("127.0.0.1", false),
            ("169.254.0.1", false),
            ("224.0.0.251", false),
            ("ff02::fb", false),
        ] {
            assert_eq!(validate_non_special_ip(text).is_empty(), is_valid, "{text}");
            assert_eq!(
                validate_endpoint_ip(text).is_empty(),
                is_valid || text.starts_with("169.254."),
                "{text}"
            );
        }
        for (text, message) in [
            ("10.0.0.0/8", ""),
            ("0.0.0.0/0", ""),
            ("010.0.0.0/8", "must not have leading 0s in IP or prefix length"),
            ("10.0.0.1/8", "must not have bits set beyond the prefix length"),
            ("10.0.0.0", "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"),
        ] {
            assert_eq!(validate_cidr(text).concat(), message, "{text}");
        }
    }

    #[test]
    fn ingress_hosts_may_have_one_leading_wildcard() {
        assert!(
            validate_ingress_host("a.example").is_empty() && validate_ingress_host("*.example").is_empty()
        );
        for invalid_host in ["*", "*.*.example", "a.*.example", "*example", "A"] {
            assert_eq!(validate_ingress_host(invalid_host).len(), 1, "{invalid_host}");
        }
    }

    #[test]
    fn valid_names_have_no_errors() {
        assert!(validate_dns_label("a-1").is_empty());
        assert!(validate_dns_subdomain("a.b-c.d").is_empty());
        assert!(validate_qualified_name("example.com/My_Name").is_empty());
        assert!(validate_label_value("").is_empty());
        assert!(validate_config_map_key(".dockerconfigjson").is_empty());
        assert!(validate_env_var_name("my.var-1").is_empty());
        assert!(validate_port_name("http-alt").is_empty());
    }

    #[test]
    fn errors_have_the_wording_of_upstream() {
        let expected = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', \
            and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
            '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
        assert_eq!(validate_dns_subdomain("Bad_Name"), [expected]);
        assert_eq!(validate_dns_label(&"a".repeat(64)), ["must be no more than 63 bytes"]);
        assert_eq!(validate_qualified_name("/x"), ["prefix part must be non-empty"]);
        assert_eq!(validate_port_number(0), ["must be between 1 and 65535, inclusive"]);
        assert_eq!(validate_dns_1035_label("1a").len(), 1);
        assert!(!validate_dns_subdomain("a..b").is_empty());
        assert!(!validate_qualified_name("a/b/c").is_empty());
        assert!(!validate_env_var_name("A=B").is_empty());
    }
}
