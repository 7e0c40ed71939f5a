//! Describes an eviction in upstream's words.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use resources::rules::failure_texts::EVICTED_FOR_RESOURCE;
use resources::values::quantity::ResourceQuantity;

use super::pressure_tracker::ExceededThreshold;

/// How much a container uses of the resource that runs out.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ContainerUsage {
    pub(crate) name: String,
    pub(crate) used: u64,
    pub(crate) requested: ResourceQuantity,
}

/// Returns the message of the pod's status, and the annotations of its event.
pub(crate) fn describe_eviction(
    exceeded: &ExceededThreshold,
    containers: &[ContainerUsage],
) -> (String, BTreeMap<String, String>) {
    let resource = exceeded.threshold.signal.resource();
    let format_amount = |amount: u64| {
        let amount = i64::try_from(amount).unwrap_or(i64::MAX);
        if resource.is_in_bytes() {
            ResourceQuantity::from_bytes(amount)
        } else {
            ResourceQuantity::from_value(amount)
        }
    };
    let resource = resource.name();
    let threshold = format_amount(exceeded.threshold.minimum_available.of_capacity(exceeded.value.capacity));
    let available = format_amount(exceeded.value.available);
    let mut message = format!(
        "{EVICTED_FOR_RESOURCE} {resource}. Threshold quantity: {threshold}, available: {available}. "
    );
    let (mut names, mut usages) = (Vec::new(), Vec::new());
    for ContainerUsage { name, used, requested } in containers {
        let used = format_amount(*used);
        if used > *requested {
            let _ = write!(
                message,
                "Container {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
            );
            names.push(name.as_str());
            usages.push(used.to_string());
        }
    }
    let annotations = [
        ("offending_containers", names.join(",")),
        ("offending_containers_usage", usages.join(",")),
        ("starved_resource", resource.to_owned()),
    ];
    (message, annotations.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::config::{EvictionConfig, EvictionSettings};
    use super::super::pressure_tracker::PressureTracker;
    use super::super::signal::{EvictionSignal, SignalValue, SignalValues};
    use super::*;

    #[test]
    fn message_and_annotations_are_those_of_upstream() {
        let config = EvictionConfig::from_settings(&EvictionSettings::default(), false).unwrap();
        let value = SignalValue { available: 95_432 << 10, capacity: 4 << 30 };
        let signals = SignalValues::from([(EvictionSignal::MemoryAvailable, value)]);
        let exceeded = PressureTracker::new(config).observe(Duration::ZERO, &signals).unwrap();
        let container = |name: &str, mib: u64, request: &str| ContainerUsage {
            name: name.to_owned(),
            used: mib << 20,
            requested: ResourceQuantity::parse(request).unwrap(),
        };
        let containers =
            [container("web", 300, "64Mi"), container("proxy", 10, "1Gi"), container("db", 1024, "0")];
        let (message, annotations) = describe_eviction(&exceeded, &containers);
        assert_eq!(
            message,
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 95432Ki. \
             Container web was using 300Mi, request is 64Mi, has larger consumption of memory. \
             Container db was using 1Gi, request is 0, has larger consumption of memory. "
        );
        let annotations: Vec<_> =
            annotations.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(
            annotations,
            [
                ("offending_containers", "web,db"),
                ("offending_containers_usage", "300Mi,1Gi"),
                ("starved_resource", "memory")
            ]
        );
    }
}
