//! Reads the annotations for limits, canaries and HSTS. None of them restricts access.

use std::time::Duration;

use http::HeaderValue;
use ingress_server::routing::canary::CanaryRule;
use ingress_server::routing::filters::headers::hsts_value;
use ingress_server::routing::filters::request_limit::{LimitRule, RequestLimit};
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::compile_regex;
use ipnet::IpNet;

use super::AnnotationError;
use super::values::{parse_bool, parse_networks, parse_number};

/// The defaults of ingress-nginx.
const BURST_MULTIPLIER: u32 = 5;
const HSTS_SECONDS: u64 = 365 * 24 * 3600;

/// Zero means no limit.
#[derive(Default)]
pub(super) struct LimitAnnotations {
    per_second: u32,
    per_minute: u32,
    burst_multiplier: u32,
    connections: u32,
    exempt_networks: Vec<IpNet>,
}

impl LimitAnnotations {
    pub fn read(&mut self, name: &str, value: &str) -> Result<(), AnnotationError> {
        match name {
            "limit-rps" => self.per_second = parse_number(value)?,
            "limit-rpm" => self.per_minute = parse_number(value)?,
            "limit-burst-multiplier" => self.burst_multiplier = parse_number(value)?,
            "limit-connections" => self.connections = parse_number(value)?,
            "limit-allowlist" | "limit-whitelist" => {
                let invalid =
                    |_| AnnotationError::invalid("networks such as 192.168.1.0/24, separated by commas");
                self.exempt_networks.extend(parse_networks(value).map_err(invalid)?);
            }
            _ => return Err(AnnotationError::Unsupported),
        }
        Ok(())
    }

    pub fn into_limits(self, ingress: &NamespacedName) -> Vec<RequestLimit> {
        let multiplier = if self.burst_multiplier == 0 { BURST_MULTIPLIER } else { self.burst_multiplier };
        // nginx admits one request in addition to the burst.
        let rate = |count: u32, seconds: u64| {
            let interval = Duration::from_secs(seconds).checked_div(count)?;
            Some(LimitRule::Rate { interval, burst: count.saturating_mul(multiplier).saturating_add(1) })
        };
        let connections = (self.connections > 0).then_some(LimitRule::ClientRequests(self.connections));
        let rules = [rate(self.per_second, 1), rate(self.per_minute, 60), connections].into_iter().flatten();
        let limit = |rule| RequestLimit {
            zone: ingress.to_string().into(),
            rule,
            exempt_networks: self.exempt_networks.clone(),
        };
        rules.map(limit).collect()
    }
}

pub(super) fn read_canary_annotation(
    rule: &mut CanaryRule,
    name: &str,
    value: &str,
) -> Result<(), AnnotationError> {
    match name {
        _ if value.is_empty() => {}
        "canary-by-header" => {
            rule.header = Some(value.parse().map_err(|_| AnnotationError::invalid("the name of a header"))?)
        }
        "canary-by-header-value" => rule.header_value = Some(value.to_owned()),
        "canary-by-header-pattern" => {
            rule.header_pattern =
                Some(compile_regex(value).map_err(|_| AnnotationError::invalid("a regular expression"))?);
        }
        "canary-by-cookie" => rule.cookie = Some(value.to_owned()),
        "canary-weight" => rule.weight = parse_number(value)?,
        "canary-weight-total" => rule.total_weight = parse_number(value)?,
        _ => return Err(AnnotationError::Unsupported),
    }
    Ok(())
}

/// ingress-nginx has these settings in its ConfigMap. Other controllers have annotations with the same names.
#[derive(Default)]
pub(super) struct HstsAnnotations {
    is_enabled: Option<bool>,
    seconds: Option<u64>,
    includes_subdomains: bool,
    allows_preload: bool,
}

impl HstsAnnotations {
    pub fn includes(name: &str) -> bool {
        ["hsts", "hsts-max-age", "hsts-include-subdomains", "hsts-preload"].contains(&name)
    }

    pub fn read(&mut self, name: &str, value: &str) -> Result<(), AnnotationError> {
        match name {
            "hsts" => self.is_enabled = Some(parse_bool(value)?),
            "hsts-max-age" => self.seconds = Some(parse_number(value)?),
            "hsts-include-subdomains" => self.includes_subdomains = parse_bool(value)?,
            _ => self.allows_preload = parse_bool(value)?,
        }
        Ok(())
    }

    /// Unlike in ingress-nginx, subdomains are only included on request: browsers would refuse their HTTP for a year.
    pub fn into_value(self, is_default: bool) -> Option<HeaderValue> {
        let has_options = self.seconds.is_some() || self.includes_subdomains || self.allows_preload;
        let value =
            hsts_value(self.seconds.unwrap_or(HSTS_SECONDS), self.includes_subdomains, self.allows_preload);
        value.filter(|_| self.is_enabled.unwrap_or(is_default || has_options))
    }
}
