//! Assigns the work for a blob to nodes without asking them: rendezvous hashing. All nodes get the same
//! order, each blob has another one, and if a node is missing, only its own blobs move to others.

/// Sorts nodes by their responsibility for a blob.
pub(crate) fn rank_nodes(digest: &str, mut nodes: Vec<String>) -> Vec<String> {
    nodes.sort_by_cached_key(|node| runtime::sha256_digest(format!("{digest} {node}").as_bytes()));
    nodes
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn blobs_are_spread_over_all_nodes_and_few_move() {
        let nodes: Vec<String> = (1..=5).map(|number| format!("node{number}")).collect();
        let mut counts = HashMap::new();
        for number in 0..500 {
            let digest = format!("sha256:{number}");
            let ranking = rank_nodes(&digest, nodes.clone());
            *counts.entry(ranking[0].clone()).or_insert(0) += 1;
            let remaining_nodes = nodes.iter().filter(|node| **node != ranking[1]).rev().cloned().collect();
            let new_ranking = rank_nodes(&digest, remaining_nodes);
            assert_eq!((&new_ranking[0], &new_ranking[1]), (&ranking[0], &ranking[2]));
        }
        assert!(counts.len() == 5 && counts.values().all(|count| *count > 60), "{counts:?}");
    }
}
