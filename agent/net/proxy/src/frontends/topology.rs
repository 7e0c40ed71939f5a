//! Selects endpoints near this node by the hints in EndpointSlices. Controllers set them for Services with
//! `trafficDistribution`.

use k8s_openapi::api::discovery::v1::EndpointHints;

/// Which endpoints this node should use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology<'a> {
    All,
    /// Those with a hint for the node of this name.
    Node(&'a str),
    /// Those with a hint for this zone.
    Zone(&'a str),
}

impl<'a> Topology<'a> {
    /// As in upstream's kube-proxy, hints count only if all ready endpoints have them, and at least one names this node
    /// or its zone. Otherwise a single endpoint could get all connections, or there would be none.
    pub(crate) fn from_hints<'e>(
        ready_endpoints: impl Iterator<Item = Option<&'e EndpointHints>> + Clone,
        node: &'a str,
        zone: Option<&'a str>,
    ) -> Self {
        let choices = [Some(Self::Node(node)), zone.map(Self::Zone)].into_iter().flatten();
        let is_usable = |choice: &Self| {
            ready_endpoints.clone().all(|hints| choice.has_hints(hints))
                && ready_endpoints.clone().any(|hints| choice.includes(hints))
        };
        choices.into_iter().find(is_usable).unwrap_or(Self::All)
    }

    fn has_hints(&self, hints: Option<&EndpointHints>) -> bool {
        hints.is_some_and(|hints| match self {
            Self::All => true,
            Self::Node(_) => hints.for_nodes.as_ref().is_some_and(|nodes| !nodes.is_empty()),
            Self::Zone(_) => hints.for_zones.as_ref().is_some_and(|zones| !zones.is_empty()),
        })
    }

    /// Whether this node should use the endpoint with these hints.
    pub(crate) fn includes(&self, hints: Option<&EndpointHints>) -> bool {
        match self {
            Self::All => true,
            Self::Node(name) => hints
                .and_then(|hints| hints.for_nodes.as_ref())
                .into_iter()
                .flatten()
                .any(|node| node.name == *name),
            Self::Zone(name) => hints
                .and_then(|hints| hints.for_zones.as_ref())
                .into_iter()
                .flatten()
                .any(|zone| zone.name == *name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn hints_count_if_all_endpoints_have_them() {
        let topology = |endpoint_hints: &[Value]| {
            let endpoint_hints: Vec<Option<EndpointHints>> =
                endpoint_hints.iter().map(|hints| serde_json::from_value(hints.clone()).unwrap()).collect();
            Topology::from_hints(endpoint_hints.iter().map(Option::as_ref), "n1", Some("attic"))
        };
        let hints = |nodes: &[&str], zones: &[&str]| {
            let names = |names: &[&str]| names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>();
            json!({"forNodes": names(nodes), "forZones": names(zones)})
        };
        assert_eq!(topology(&[]), Topology::All);
        assert_eq!(
            topology(&[hints(&["n1"], &["attic"]), hints(&["n2"], &["cellar"])]),
            Topology::Node("n1")
        );
        assert_eq!(
            topology(&[hints(&["n3"], &["attic"]), hints(&["n2"], &["cellar"])]),
            Topology::Zone("attic")
        );
        assert_eq!(topology(&[hints(&[], &["attic"]), hints(&["n1"], &["cellar"])]), Topology::Zone("attic"));
        assert_eq!(topology(&[hints(&["n1"], &["attic"]), json!(null)]), Topology::All);
        assert_eq!(topology(&[hints(&[], &["cellar"])]), Topology::All);
    }
}
