//! Kubernetes' CEL functions for quantities, URLs, IP addresses and CIDRs.

use std::cmp::Ordering;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use ipnet::IpNet;

use super::CelError;
use super::value::{CelUrl, CelValue, FunctionResult, evaluation_error};
use crate::values::go_url::GoUrl;
use crate::values::quantity::ResourceQuantity;

/// Parses an IP address. As upstream, refuses IPv4-mapped IPv6 addresses such as `::ffff:1.2.3.4`.
fn parse_ip(text: &str) -> Result<IpAddr, CelError> {
    let address = text.parse::<IpAddr>().map_err(|_| {
        CelError::EvaluationFailed(format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        ))
    })?;
    if is_ipv4_mapped(&address) {
        return evaluation_error(format!("IPv4-mapped IPv6 address {text:?} is not allowed"));
    }
    Ok(address)
}

fn is_ipv4_mapped(ip: &IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some())
}

fn parse_cidr(text: &str) -> Result<IpNet, CelError> {
    const PARSE_ERROR: &str = "network address parse error during conversion from string";
    let prefix_length = text.rsplit('/').next().unwrap_or_default();
    // Go accepts neither a sign nor leading zeros in the prefix length.
    let is_plain = prefix_length.bytes().all(|b| b.is_ascii_digit())
        && (prefix_length == "0" || !prefix_length.starts_with('0'));
    let network = text.parse::<IpNet>().ok().filter(|_| is_plain);
    let network = network.ok_or_else(|| {
        CelError::EvaluationFailed(format!("{PARSE_ERROR}: netip.ParsePrefix({text:?}): no prefix"))
    })?;
    if is_ipv4_mapped(&network.addr()) {
        return evaluation_error(format!("{PARSE_ERROR}: IPv4-mapped IPv6 address {text:?} is not allowed"));
    }
    Ok(network)
}

/// Calls a function or method for quantities, URLs, IP addresses or CIDRs.
pub fn call_kubernetes_function<'v>(name: &str, args: &[CelValue<'v>]) -> FunctionResult<'v> {
    let bool = |value: bool| Ok(Some(CelValue::Bool(value)));
    match (name, args) {
        ("isQuantity", [CelValue::String(text)]) => bool(ResourceQuantity::parse(text).is_ok()),
        ("quantity", [CelValue::String(text)]) => match ResourceQuantity::parse(text) {
            Ok(amount) => Ok(Some(CelValue::Quantity(amount))),
            Err(_) => evaluation_error(
                "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
            ),
        },
        ("isURL", [CelValue::String(text)]) => bool(GoUrl::parse_request_uri(text).is_ok()),
        // The first parser refuses relative URLs, the second one separates the fragment.
        ("url", [CelValue::String(text)]) => match GoUrl::parse_request_uri(text)
            .and_then(|_| GoUrl::parse(text))
        {
            Ok(parts) => Ok(Some(CelValue::Url(Rc::new(CelUrl { text: text.to_string(), parts })))),
            Err(error) => evaluation_error(format!("URL parse error during conversion from string: {error}")),
        },
        ("isIP", [CelValue::String(text)]) => bool(parse_ip(text).is_ok()),
        ("ip", [CelValue::String(text)]) => Ok(Some(CelValue::Ip(parse_ip(text)?))),
        ("isCIDR", [CelValue::String(text)]) => bool(parse_cidr(text).is_ok()),
        ("cidr", [CelValue::String(text)]) => Ok(Some(CelValue::Cidr(parse_cidr(text)?))),
        (name, [CelValue::Quantity(a), rest @ ..]) => call_quantity_method(name, a, rest),
        (name, [CelValue::Url(url)]) => Ok(call_url_method(name, url)),
        (name, [CelValue::Ip(ip)]) => Ok(call_ip_method(name, ip)),
        (name, [CelValue::Cidr(network), rest @ ..]) => call_cidr_method(name, network, rest),
        _ => Ok(None),
    }
}

#[allow(clippy::cast_precision_loss, reason = "the function returns an approximation")]
fn call_quantity_method<'v>(name: &str, a: &ResourceQuantity, rest: &[CelValue<'v>]) -> FunctionResult<'v> {
    let is_integer = ResourceQuantity::from_value(a.value()) == *a;
    Ok(Some(match (name, rest) {
        ("isLessThan", [CelValue::Quantity(b)]) => CelValue::Bool(a < b),
        ("isGreaterThan", [CelValue::Quantity(b)]) => CelValue::Bool(a > b),
        ("compareTo", [CelValue::Quantity(b)]) => CelValue::Int(match a.cmp(b) {
            Ordering::Less => -1,
            Ordering::Equal => 0,
            Ordering::Greater => 1,
        }),
        ("sign", []) => CelValue::Int(if a.is_zero() {
            0
        } else if a.is_negative() {
            -1
        } else {
            1
        }),
        ("isInteger", []) => CelValue::Bool(is_integer),
        ("asInteger", []) if is_integer => CelValue::Int(a.value()),
        ("asInteger", []) => return evaluation_error("cannot convert value to integer"),
        ("asApproximateFloat", []) => CelValue::Double(a.milli_value() as f64 / 1000.0),
        ("add", [CelValue::Quantity(b)]) => CelValue::Quantity(*a + *b),
        ("add", [CelValue::Int(b)]) => CelValue::Quantity(*a + ResourceQuantity::from_value(*b)),
        ("sub", [CelValue::Quantity(b)]) => CelValue::Quantity(*a - *b),
        ("sub", [CelValue::Int(b)]) => CelValue::Quantity(*a - ResourceQuantity::from_value(*b)),
        _ => return Ok(None),
    }))
}

fn call_url_method<'v>(name: &str, url: &CelUrl) -> Option<CelValue<'v>> {
    let url = &url.parts;
    let part = match name {
        "getScheme" => url.scheme.as_str(),
        "getHost" => &url.host,
        "getHostname" => url.hostname(),
        "getPort" => url.port(),
        "getEscapedPath" => &url.escaped_path,
        "getQuery" => {
            let mut query: Vec<(CelValue<'v>, CelValue<'v>)> = Vec::new();
            for (key, value) in url.query_parameters() {
                let (key, value) = (CelValue::new_string(key), CelValue::new_string(value));
                match query.iter_mut().find(|(existing_key, _)| existing_key.equals(&key)) {
                    Some((_, CelValue::List(values))) => Rc::make_mut(values).push(value),
                    _ => query.push((key, CelValue::new_list(vec![value]))),
                }
            }
            return Some(CelValue::Map(Rc::new(query)));
        }
        _ => return None,
    };
    Some(CelValue::new_string(part.to_owned()))
}

fn call_ip_method<'v>(name: &str, ip: &IpAddr) -> Option<CelValue<'v>> {
    Some(match name {
        "family" => CelValue::Int(if ip.is_ipv4() { 4 } else { 6 }),
        "isUnspecified" => CelValue::Bool(ip.is_unspecified()),
        "isLoopback" => CelValue::Bool(ip.is_loopback()),
        "isLinkLocalMulticast" => CelValue::Bool(match ip {
            IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
            IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
        }),
        "isLinkLocalUnicast" => CelValue::Bool(is_link_local(ip)),
        "isGlobalUnicast" => CelValue::Bool(
            !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip))
                && *ip != IpAddr::V4(Ipv4Addr::BROADCAST),
        ),
        _ => return None,
    })
}

fn is_link_local(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn call_cidr_method<'v>(name: &str, network: &IpNet, rest: &[CelValue<'v>]) -> FunctionResult<'v> {
    Ok(Some(match (name, rest) {
        ("containsIP", [CelValue::Ip(ip)]) => CelValue::Bool(network.contains(ip)),
        ("containsIP", [CelValue::String(text)]) => CelValue::Bool(network.contains(&parse_ip(text)?)),
        ("containsCIDR", [CelValue::Cidr(inner)]) => CelValue::Bool(network.contains(inner)),
        ("containsCIDR", [CelValue::String(text)]) => CelValue::Bool(network.contains(&parse_cidr(text)?)),
        ("ip", []) => CelValue::Ip(network.addr()),
        ("masked", []) => CelValue::Cidr(network.trunc()),
        ("prefixLength", []) => CelValue::Int(i64::from(network.prefix_len())),
        _ => return Ok(None),
    }))
}
