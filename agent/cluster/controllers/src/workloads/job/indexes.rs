//! Sets of completion indexes, in the format of a job's status: `0-2,5`.

use std::fmt;

/// Sorted ranges that neither overlap nor touch, with inclusive ends. Memory depends on the number of ranges,
/// not on their size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexRanges(Vec<(u32, u32)>);

impl IndexRanges {
    /// Parses the indexes below `index_count`. Skips everything that is not a valid range.
    pub(super) fn parse(text: &str, index_count: u32) -> Self {
        let mut ranges = Self::default();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<u32>(), last.parse::<u32>())
                && first <= last
                && first < index_count
            {
                ranges.insert(first, last.min(index_count - 1));
            }
        }
        ranges
    }

    /// Adds a range, with both ends included.
    pub(super) fn insert(&mut self, mut first: u32, mut last: u32) {
        let is_separate =
            |r: &(u32, u32)| r.1.checked_add(1).is_some_and(|n| n < first) || last.saturating_add(1) < r.0;
        let (separate_ranges, touching_ranges): (Vec<_>, Vec<_>) =
            self.0.iter().copied().partition(is_separate);
        for range in touching_ranges {
            first = first.min(range.0);
            last = last.max(range.1);
        }
        self.0 = separate_ranges;
        let position = self.0.partition_point(|r| r.0 < first);
        self.0.insert(position, (first, last));
    }

    pub(super) fn contains(&self, index: u32) -> bool {
        let position = self.0.partition_point(|r| r.1 < index);
        self.0.get(position).is_some_and(|r| r.0 <= index)
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let pairs = self.0.iter().flat_map(|a| other.0.iter().map(move |b| (a.0.max(b.0), a.1.min(b.1))));
        Self(pairs.filter(|(first, last)| first <= last).collect())
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|r| usize::try_from(r.1 - r.0).unwrap_or(usize::MAX).saturating_add(1)).sum()
    }
}

impl fmt::Display for IndexRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (first, last)) in self.0.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                // Upstream also writes two consecutive indexes as `1,2`, not as `1-2`.
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn index_ranges_are_formatted_like_upstream() {
        let mut ranges = IndexRanges::parse("0,2,4-6,x,9-8,40-99999999", 50);
        assert_eq!(ranges.to_string(), "0,2,4-6,40-49");
        ranges.insert(1, 1);
        assert_eq!((ranges.to_string().as_str(), ranges.len()), ("0-2,4-6,40-49", 16));
        ranges.insert(8, 9);
        assert_eq!(ranges.to_string(), "0-2,4-6,8,9,40-49");
        assert_eq!(IndexRanges::parse("0-4294967295", u32::MAX).len(), usize::try_from(u32::MAX).unwrap());
    }

    proptest! {
        #[test]
        fn index_ranges_behave_like_a_set(ranges in proptest::collection::vec((0..60_u32, 0..5_u32), 0..20)) {
            let (mut index_ranges, mut set) = (IndexRanges::default(), BTreeSet::new());
            for (first, length) in ranges {
                index_ranges.insert(first, first + length);
                set.extend(first..=first + length);
            }
            prop_assert_eq!(index_ranges.len(), set.len());
            prop_assert!((0..70).all(|i| index_ranges.contains(i) == set.contains(&i)));
            let odd_indexes = IndexRanges((0..35).map(|i| (2 * i + 1, 2 * i + 1)).collect());
            prop_assert_eq!(index_ranges.intersection(&odd_indexes).len(), set.iter().filter(|i| **i % 2 == 1).count());
            prop_assert_eq!(IndexRanges::parse(&index_ranges.to_string(), 100), index_ranges);
        }
    }
}
