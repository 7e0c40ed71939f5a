//! Tables by inode number that need two bytes for each key. A `HashMap` of a million files would need up to 50 MiB while
//! it grows, and a transfer has several tables.

use std::collections::BTreeMap;

/// File systems give neighbouring numbers to the files of a directory, so most groups are well filled.
const GROUP_BITS: u32 = 10;

#[derive(Clone)]
struct Group<V> {
    /// The low bits of the numbers, in ascending order.
    keys: Vec<u16>,
    values: Vec<V>,
}

#[derive(Clone)]
pub(crate) struct InodeMap<V> {
    groups: BTreeMap<u64, Group<V>>,
    len: usize,
}

fn split_id(id: u64) -> (u64, u16) {
    (id >> GROUP_BITS, (id % (1 << GROUP_BITS)) as u16)
}

fn join_id(group: u64, key: u16) -> u64 {
    group << GROUP_BITS | u64::from(key)
}

impl<V> Default for InodeMap<V> {
    fn default() -> Self {
        Self { groups: BTreeMap::new(), len: 0 }
    }
}

impl<V: Copy> InodeMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn get(&self, id: u64) -> Option<V> {
        let (number, key) = split_id(id);
        let group = self.groups.get(&number)?;
        Some(group.values[group.keys.binary_search(&key).ok()?])
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.get(id).is_some()
    }

    /// Returns the previous value.
    pub(crate) fn insert(&mut self, id: u64, value: V) -> Option<V> {
        let (number, key) = split_id(id);
        let Group { keys, values } =
            self.groups.entry(number).or_insert_with(|| Group { keys: Vec::new(), values: Vec::new() });
        let position = match keys.binary_search(&key) {
            Ok(position) => return Some(std::mem::replace(&mut values[position], value)),
            Err(position) => position,
        };
        // Doubling would leave up to half of the memory unused.
        if keys.len() == keys.capacity() {
            let count = keys.len() / 8 + 4;
            keys.reserve_exact(count);
            values.reserve_exact(count);
        }
        keys.insert(position, key);
        values.insert(position, value);
        self.len += 1;
        None
    }

    /// In ascending order of the inode numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, V)> {
        self.groups.iter().flat_map(|(number, group)| {
            group.keys.iter().zip(&group.values).map(|(key, value)| (join_id(*number, *key), *value))
        })
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.iter().map(|(id, _)| id)
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.groups.retain(|number, Group { keys, values }| {
            let mut decisions = keys.iter().map(|key| is_kept(join_id(*number, *key)));
            values.retain(|_| decisions.next() == Some(true));
            keys.retain(|key| is_kept(join_id(*number, *key)));
            !keys.is_empty()
        });
        self.len = self.groups.values().map(|group| group.keys.len()).sum();
    }
}

pub(crate) type InodeSet = InodeMap<()>;

impl InodeSet {
    /// Returns false if the set already has the number.
    pub(crate) fn add(&mut self, id: u64) -> bool {
        self.insert(id, ()).is_none()
    }
}

impl Extend<u64> for InodeSet {
    fn extend<I: IntoIterator<Item = u64>>(&mut self, ids: I) {
        for id in ids {
            self.add(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn map_behaves_like_a_btree_map() {
        let (mut map, mut model) = (InodeMap::default(), BTreeMap::new());
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for value in 0..5000 {
            let id = random.random_range(0..3000u64).wrapping_sub(1500);
            assert_eq!(map.get(id), model.get(&id).copied());
            assert_eq!(map.insert(id, value), model.insert(id, value));
            if value % 1000 == 500 {
                map.retain(|id| id % 3 == 0 && id > 1023);
                model.retain(|id, _| id % 3 == 0 && *id > 1023);
            }
        }
        assert_eq!(map.len(), model.len());
        assert!(map.iter().eq(model));
    }
}
