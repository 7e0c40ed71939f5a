//! Translates the Middlewares `rateLimit` and `inFlightReq`. `None` stands for no limit.

use std::time::Duration;

use ingress_server::routing::filters::request_limit::LimitRule;
use jiff::SignedDuration;
use serde::Deserialize;
use serde_json::Value;

use super::specs::{MiddlewareError, parse_spec};

/// Keeps the times of the counters far from an overflow.
const MAX_PERIOD: Duration = Duration::from_secs(366 * 24 * 3600);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct LimitSpec {
    average: u32,
    burst: u32,
    /// Seconds, or a text such as `1m`.
    period: Value,
    amount: u32,
    /// An event says that `sourceCriterion` and `redis` have no effect.
    #[serde(rename = "sourceCriterion")]
    _source_criterion: Value,
    #[serde(rename = "redis")]
    _redis: Value,
}

pub(super) fn rate_rule(settings: &Value) -> Result<Option<LimitRule>, MiddlewareError> {
    let spec: LimitSpec = parse_spec(settings)?;
    let period = match &spec.period {
        Value::Null => Some(Duration::from_secs(1)),
        Value::String(text) => {
            let seconds = text.parse().ok().map(Duration::from_secs);
            seconds.or_else(|| text.parse::<SignedDuration>().ok()?.try_into().ok())
        }
        number => number.as_u64().map(Duration::from_secs),
    };
    let period = period.filter(|period| *period <= MAX_PERIOD);
    let period = period.ok_or_else(|| MiddlewareError::invalid("period", "a time such as 1m"))?;
    Ok(period
        .checked_div(spec.average)
        .map(|interval| LimitRule::Rate { interval, burst: spec.burst.max(1) }))
}

pub(super) fn in_flight_rule(settings: &Value) -> Result<Option<LimitRule>, MiddlewareError> {
    let spec: LimitSpec = parse_spec(settings)?;
    Ok((spec.amount > 0).then_some(LimitRule::TotalRequests(spec.amount)))
}
