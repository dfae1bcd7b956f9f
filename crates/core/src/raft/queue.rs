//! Queue for outputs.

use alloc::vec::Vec;
use core::mem::{self, ManuallyDrop};

use crate::Output;

/// Outputs in their final order.
///
/// `ManuallyDrop` saves a copy of each output: the compiler writes it directly into the list, because the list never
/// has to drop it. [`Queue`] drops the outputs instead.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    outputs: Vec<ManuallyDrop<Option<Output>>>,
    /// Position of the next output. Those before it are taken.
    next: usize,
}

impl Queue {
    #[inline(always)]
    pub(super) fn push(&mut self, output: Output) {
        self.outputs.push(ManuallyDrop::new(Some(output)));
    }

    #[inline(always)]
    pub(super) fn pop(&mut self) -> Option<Output> {
        let output = self.outputs.get_mut(self.next)?;
        self.next += 1;
        output.take()
    }

    /// Reuses the list from its beginning if it is empty. Returns whether it was.
    #[inline(always)]
    pub(super) fn restart_when_empty(&mut self) -> bool {
        let is_empty = self.next == self.outputs.len();
        if is_empty {
            self.outputs.clear();
            self.next = 0;
        }
        is_empty
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.restart_when_empty();
        self.outputs.shrink_to_fit();
    }

    pub(super) fn len(&self) -> usize {
        self.outputs.len() - self.next
    }

    pub(super) fn retain(&mut self, is_kept: impl FnMut(&Output) -> bool) {
        let all = mem::take(&mut self.outputs).into_iter().skip(mem::take(&mut self.next));
        all.filter_map(ManuallyDrop::into_inner).filter(is_kept).for_each(|output| self.push(output));
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        while self.pop().is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use bytes::Bytes;

    use super::*;
    use crate::{Entry, EntryBatch, Index, Term};

    #[test]
    fn outputs_are_freed_with_the_queue() {
        let data = Bytes::from(vec![1; 8]);
        let apply =
            || Output::Apply { entries: EntryBatch::new(Index(1), Term(1), [Entry::command(data.clone())]).into() };
        let mut queue = Queue::default();
        queue.push(apply());
        queue.push(apply());
        drop(queue.pop());
        assert!(!data.is_unique(), "the queue still holds an output");
        queue.retain(|output| !matches!(output, Output::Apply { .. }));
        assert!(queue.restart_when_empty() && data.is_unique());
        queue.push(apply());
        drop((queue.clone(), queue));
        assert!(data.is_unique());
    }
}
