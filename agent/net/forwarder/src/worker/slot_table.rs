//! A table whose entries keep their number, by which epoll reports events.

/// Numbers of removed entries are only assigned again after [`SlotTable::reuse_released`], so that events which
/// have already been received never belong to a newer entry.
#[derive(Debug)]
pub(crate) struct SlotTable<T> {
    slots: Vec<Option<T>>,
    free: Vec<u32>,
    released: Vec<u32>,
}

impl<T> Default for SlotTable<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), released: Vec::new() }
    }
}

impl<T> SlotTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len() - self.released.len()
    }

    /// Returns the number of a new entry, which [`SlotTable::restore`] fills.
    pub(crate) fn reserve(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as u32
        })
    }

    /// Takes an entry out. It keeps its number until [`SlotTable::release`].
    pub(crate) fn take(&mut self, slot: u32) -> Option<T> {
        self.slots.get_mut(slot as usize)?.take()
    }

    pub(crate) fn restore(&mut self, slot: u32, value: T) {
        if let Some(entry) = self.slots.get_mut(slot as usize) {
            *entry = Some(value);
        }
    }

    /// Removes an entry that was taken out.
    pub(crate) fn release(&mut self, slot: u32) {
        self.released.push(slot);
    }

    pub(crate) fn remove(&mut self, slot: u32) -> Option<T> {
        let value = self.take(slot)?;
        self.release(slot);
        Some(value)
    }

    pub(crate) fn get_mut(&mut self, slot: u32) -> Option<&mut T> {
        self.slots.get_mut(slot as usize)?.as_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        self.slots.iter().enumerate().filter_map(|(slot, value)| Some((slot as u32, value.as_ref()?)))
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.iter_mut().flatten()
    }

    /// Lets new entries have the numbers of removed ones. An empty table returns its memory.
    pub(crate) fn reuse_released(&mut self) {
        if self.released.is_empty() {
            return;
        }
        if self.len() == 0 {
            *self = Self::default();
        } else {
            self.free.append(&mut self.released);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_reused_only_after_the_current_events() {
        let mut table = SlotTable::default();
        let insert = |table: &mut SlotTable<&'static str>, value| {
            let slot = table.reserve();
            table.restore(slot, value);
            slot
        };
        let (a, b) = (insert(&mut table, "a"), insert(&mut table, "b"));
        assert_eq!(table.remove(a), Some("a"));
        assert_eq!(table.remove(a), None);
        let c = insert(&mut table, "c");
        assert!(c != a && c != b);
        assert_eq!(table.len(), 2);
        table.reuse_released();
        assert_eq!(insert(&mut table, "d"), a);
        let value = table.take(b).unwrap();
        assert_eq!((table.take(b), table.len()), (None, 3));
        table.restore(b, value);
        assert_eq!(table.iter().map(|(_, value)| *value).collect::<String>(), "dbc");
        for slot in [a, b, c] {
            table.remove(slot);
        }
        table.reuse_released();
        assert_eq!((table.len(), table.slots.capacity()), (0, 0));
    }
}
