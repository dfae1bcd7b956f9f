//! Queue of numbered items that may be removed in any order.

use std::collections::VecDeque;

/// Queue that numbers its items consecutively. An item that was removed from the middle leaves an empty place until all
/// items before it are gone.
#[derive(Debug)]
pub(crate) struct NumberedQueue<T> {
    /// Number of the first place.
    first: u64,
    /// The first place is never empty.
    places: VecDeque<Option<T>>,
}

impl<T> NumberedQueue<T> {
    /// Creates an empty queue whose first item gets the number `first`.
    pub(crate) fn new(first: u64) -> NumberedQueue<T> {
        NumberedQueue { first, places: VecDeque::new() }
    }

    /// Returns the number that the next item gets.
    pub(crate) fn next(&self) -> u64 {
        self.first + self.places.len() as u64
    }

    /// Adds an item and returns its number.
    pub(crate) fn push(&mut self, value: T) -> u64 {
        let number = self.next();
        self.places.push_back(Some(value));
        number
    }

    /// Removes the item with this number, if it is there.
    pub(crate) fn take(&mut self, number: u64) -> Option<T> {
        let place = usize::try_from(number.checked_sub(self.first)?).ok()?;
        let value = self.places.get_mut(place)?.take();
        self.drop_empty();
        value
    }

    /// Returns the oldest item.
    pub(crate) fn front(&self) -> Option<&T> {
        self.places.front().and_then(Option::as_ref)
    }

    /// Removes the oldest item.
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let value = self.places.pop_front()?;
        self.first += 1;
        self.drop_empty();
        value
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.places.shrink_to_fit();
    }

    fn drop_empty(&mut self) {
        while self.places.front().is_some_and(Option::is_none) {
            self.places.pop_front();
            self.first += 1;
        }
    }
}

/// Removes the first item if it matches.
pub(crate) fn pop_front_if<T>(queue: &mut VecDeque<T>, is_wanted: impl FnOnce(&T) -> bool) -> Option<T> {
    if queue.front().is_some_and(is_wanted) { queue.pop_front() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_numbers_when_others_are_removed() {
        let mut slots = NumberedQueue::new(7);
        assert_eq!((slots.push('a'), slots.push('b'), slots.push('c')), (7, 8, 9));
        assert_eq!(slots.take(8), Some('b'));
        assert_eq!(slots.take(8), None);
        assert_eq!(slots.front(), Some(&'a'));
        assert_eq!(slots.take(7), Some('a'));
        assert_eq!(slots.front(), Some(&'c'));
        assert_eq!((slots.take(6), slots.take(10), slots.take(u64::MAX)), (None, None, None));
        assert_eq!(slots.pop_front(), Some('c'));
        assert_eq!(slots.pop_front(), None);
        assert_eq!(slots.next(), 10);
    }
}
