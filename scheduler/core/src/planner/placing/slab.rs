//! A generational slab for jobs: constant-time lookup, and keys are never reused.

/// Key of a slab entry. It never matches another entry, because reusing a slot changes the slot's
/// generation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlabKey {
    slot: u32,
    generation: u32,
}

#[derive(Debug)]
pub(super) struct Slab<T> {
    slots: Vec<(u32, Option<T>)>,
    free: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slab<T> {
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub fn insert(&mut self, value: T) -> SlabKey {
        if let Some(slot) = self.free.pop() {
            let (generation, entry) = &mut self.slots[slot as usize];
            *entry = Some(value);
            return SlabKey { slot, generation: *generation };
        }
        let slot = u32::try_from(self.slots.len()).expect("fewer than 2^32 jobs fit in memory");
        self.slots.push((0, Some(value)));
        SlabKey { slot, generation: 0 }
    }

    pub fn get(&self, key: SlabKey) -> Option<&T> {
        let (generation, entry) = self.slots.get(key.slot as usize)?;
        entry.as_ref().filter(|_| *generation == key.generation)
    }

    pub fn get_mut(&mut self, key: SlabKey) -> Option<&mut T> {
        let (generation, entry) = self.slots.get_mut(key.slot as usize)?;
        entry.as_mut().filter(|_| *generation == key.generation)
    }

    pub fn remove(&mut self, key: SlabKey) -> Option<T> {
        let (generation, entry) = self.slots.get_mut(key.slot as usize)?;
        if *generation != key.generation {
            return None;
        }
        let value = entry.take()?;
        *generation = generation.wrapping_add(1);
        self.free.push(key.slot);
        Some(value)
    }

    pub fn keys(&self) -> impl Iterator<Item = SlabKey> {
        (0..).zip(&self.slots).filter_map(|(slot, (generation, entry))| {
            entry.as_ref().map(|_| SlabKey { slot, generation: *generation })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_key_does_not_find_new_entry_in_reused_slot() {
        let mut slab = Slab::default();
        let first = slab.insert('a');
        assert_eq!(slab.remove(first), Some('a'));
        let second = slab.insert('b');
        assert_eq!((slab.get(first), slab.get(second)), (None, Some(&'b')));
        assert_eq!(slab.remove(first), None);
        assert_eq!((slab.len(), slab.keys().count()), (1, 1));
    }
}
