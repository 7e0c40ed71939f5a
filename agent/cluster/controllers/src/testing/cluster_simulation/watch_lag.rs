//! The delays of the watches. Each kind has its own, so a cache shows states that the API never had.

use std::collections::BTreeMap;

use rand::{RngExt, rngs::StdRng};

use crate::cache::kind::KindId;

/// How far the watches of one client have come.
#[derive(Default)]
pub(super) struct WatchLag {
    /// For each kind, the number of entries of the API's log that its watch has passed, and for how many more steps it
    /// delivers nothing.
    watches: BTreeMap<KindId, (usize, u32)>,
}

impl WatchLag {
    /// Lets each watch that is not paused deliver all or some of the log's `log_length` entries.
    pub(super) fn advance(
        &mut self,
        kinds: impl Iterator<Item = KindId>,
        log_length: usize,
        rng: &mut StdRng,
    ) {
        for kind in kinds {
            let (position, pause) = self.watches.entry(kind).or_default();
            match rng.random_range(0..100) {
                _ if *pause > 0 => *pause -= 1,
                // About 20 seconds, which is longer than a node may be silent.
                0 => *pause = 40,
                1..=15 => *pause = rng.random_range(0..5),
                16..=40 => *position = rng.random_range(*position..=log_length),
                _ => *position = log_length,
            }
        }
    }

    /// Returns the number of entries of the log that the watch of a kind has passed.
    pub(super) fn position(&self, kind: KindId) -> usize {
        self.watches.get(&kind).map_or(0, |(position, _)| *position)
    }
}
