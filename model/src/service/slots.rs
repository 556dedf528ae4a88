//! The numbers of a service's slots.

/// The first `count` numbers from 1 on, without the gaps that scale-downs have left.
#[derive(Clone, Copy, Debug)]
pub struct Slots<'a> {
    pub count: u32,
    /// In ascending order.
    pub skipped: &'a [u32],
}

impl Slots<'_> {
    /// Returns the position of a slot in [`Self::iter`].
    pub fn position(self, slot: u32) -> Option<usize> {
        let gaps = self.skipped.binary_search(&slot).err()?;
        (slot as usize).checked_sub(gaps + 1).filter(|it| *it < self.count as usize)
    }

    pub fn contains(self, slot: u32) -> bool {
        self.position(slot).is_some()
    }

    pub fn iter(self) -> impl Iterator<Item = u32> {
        (1..).filter(move |it| self.skipped.binary_search(it).is_err()).take(self.count as usize)
    }
}
