//! Tells the nodes that need a layer where to get it, so that only one of them downloads it from the
//! internet.
//!
//! Each layer has a tracker: the first living node in the [ranking](crate::peers::node_ranking). The first node that
//! asks the tracker downloads the layer. Others get it from a node that asked earlier, while it arrives
//! there. Each node passes a layer on to a few others, so the nodes form a tree, and no node is a bottleneck.

use std::collections::HashMap;

use runtime::SHARED_LAYER_LIFETIME;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How many nodes read a layer from the same node before others do so too.
const MAX_READERS_PER_NODE: usize = 3;

/// Where a node gets a layer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LayerRoute {
    /// `None` if the node has to ask the registry.
    pub(crate) node: Option<String>,
    /// The number of nodes between this one and the registry.
    pub(crate) depth: u32,
}

#[derive(Clone, Debug)]
struct LayerHolder {
    node: String,
    readers: usize,
    depth: u32,
    expires_at: Instant,
}

/// The nodes that have or download layers, by digest, in the order in which they asked.
#[derive(Debug, Default)]
pub(crate) struct LayerTracker(HashMap<String, Vec<LayerHolder>>);

impl LayerTracker {
    /// Chooses a node from which `reader` gets a layer, and records that `reader` will have it too.
    /// `failed_node` is one from which it could not read.
    pub(crate) fn choose_route(
        &mut self,
        digest: &str,
        reader: &str,
        failed_node: Option<&str>,
        now: Instant,
    ) -> LayerRoute {
        self.0.retain(|_, holders| {
            holders.retain(|holder| holder.expires_at > now);
            !holders.is_empty()
        });
        let holders = self.0.entry(digest.to_owned()).or_default();
        holders.retain(|holder| Some(holder.node.as_str()) != failed_node);
        // Only nodes that asked earlier count. Otherwise two nodes could wait for each other.
        let position = holders.iter().position(|holder| holder.node == reader).unwrap_or(holders.len());
        let earlier_holders = &mut holders[..position];
        let index = earlier_holders
            .iter()
            .position(|holder| holder.readers < MAX_READERS_PER_NODE)
            .or_else(|| (0..position).min_by_key(|index| earlier_holders[*index].readers));
        let route = match index {
            Some(index) => {
                let holder = &mut earlier_holders[index];
                holder.readers += 1;
                LayerRoute { node: Some(holder.node.clone()), depth: holder.depth + 1 }
            }
            None => LayerRoute::default(),
        };
        let expires_at = now + SHARED_LAYER_LIFETIME;
        match holders.get_mut(position) {
            Some(holder) => (holder.depth, holder.expires_at) = (route.depth, expires_at),
            None => holders.push(LayerHolder {
                node: reader.to_owned(),
                readers: 0,
                depth: route.depth,
                expires_at,
            }),
        }
        route
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(node: &str, depth: u32) -> LayerRoute {
        LayerRoute { node: Some(node.to_owned()), depth }
    }

    #[tokio::test]
    async fn one_node_downloads_and_passes_the_layer_on() {
        let (mut tracker, now) = (LayerTracker::default(), Instant::now());
        let mut choose = |reader: &str| tracker.choose_route("layer", reader, None, now);
        assert_eq!(choose("a"), LayerRoute::default());
        assert_eq!((choose("b"), choose("c"), choose("d")), (route("a", 1), route("a", 1), route("a", 1)));
        assert_eq!((choose("e"), choose("a")), (route("b", 2), LayerRoute::default()));
        assert_eq!(tracker.choose_route("other layer", "b", None, now), LayerRoute::default());
        let later = now + SHARED_LAYER_LIFETIME;
        assert_eq!(tracker.choose_route("layer", "f", None, later), LayerRoute::default());
    }

    #[tokio::test]
    async fn next_node_downloads_if_the_first_fails() {
        let (mut tracker, now) = (LayerTracker::default(), Instant::now());
        for reader in ["a", "b", "c"] {
            tracker.choose_route("layer", reader, None, now);
        }
        assert_eq!(tracker.choose_route("layer", "b", Some("a"), now), LayerRoute::default());
        assert_eq!(tracker.choose_route("layer", "c", Some("a"), now), route("b", 1));
        // The first node is back. It must not read from nodes that read from it.
        assert_eq!(tracker.choose_route("layer", "a", None, now), route("b", 1));
    }
}
