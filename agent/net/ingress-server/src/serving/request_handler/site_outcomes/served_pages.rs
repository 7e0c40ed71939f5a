//! Remembers some of the pages that this node has served. They end the faults that other nodes have seen at these pages.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use problem_kinds::PageSighting;

use super::request_history::{ROUND_SECONDS, hash_path};

const SLOTS: usize = 256;
/// Start pages have slots of their own, so that the images of a gallery do not displace them.
const START_PAGE_SLOTS: usize = 64;

/// A new page replaces the page in its slot, so a request takes no lock.
pub(super) struct ServedPages {
    /// The upper half of a slot has the page, and the lower half has the round. An empty slot is 0.
    slots: [AtomicU64; SLOTS],
    round: AtomicU32,
}

impl Default for ServedPages {
    fn default() -> Self {
        Self { slots: std::array::from_fn(|_| AtomicU64::new(0)), round: AtomicU32::new(0) }
    }
}

/// `owner` is the object of the page's route.
pub(super) fn to_sighting(owner: &str, page: u64, age_rounds: u32) -> PageSighting {
    PageSighting {
        page: (hash_path(owner) ^ page) as u32,
        age_seconds: age_rounds.saturating_mul(ROUND_SECONDS),
    }
}

impl ServedPages {
    pub fn record(&self, owner: &str, page: u64, is_start_page: bool) {
        let page = to_sighting(owner, page, 0).page;
        let (start_pages, other_pages) = self.slots.split_at(START_PAGE_SLOTS);
        let slots = if is_start_page { start_pages } else { other_pages };
        slots[page as usize % slots.len()]
            .store(u64::from(page) << 32 | u64::from(self.round.load(Relaxed)), Relaxed);
    }

    pub fn finish_round(&self) {
        self.round.fetch_add(1, Relaxed);
    }

    pub fn list(&self) -> Vec<PageSighting> {
        let values = self.slots.iter().map(|slot| slot.load(Relaxed)).filter(|value| *value != 0);
        let sightings = values.map(|value| PageSighting {
            page: (value >> 32) as u32,
            age_seconds: (self.round.load(Relaxed) - value as u32).saturating_mul(ROUND_SECONDS),
        });
        sightings.filter(|sighting| sighting.age_seconds <= PageSighting::RECENT_SECONDS).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_page_outlasts_many_other_pages_but_not_five_minutes() {
        let pages = ServedPages::default();
        pages.record("ingress a/b", 7, true);
        (0..5000).for_each(|page| pages.record("ingress a/b", hash_path(&page.to_string()), false));
        (0..30).for_each(|_| pages.finish_round());
        assert!(pages.list().contains(&to_sighting("ingress a/b", 7, 30)));
        pages.finish_round();
        assert_eq!(pages.list(), []);
    }
}
