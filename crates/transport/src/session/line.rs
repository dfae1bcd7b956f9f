//! The two connections to a process: one for all frames, and one on which urgent frames overtake them.
//!
//! The urgent line is only a shortcut. It is used while the main line is connected, and its own failures are not
//! reported, because its frames then take the main line.

use super::Greeting;
use crate::Hello;

/// The feature bit in the first hello on an urgent line.
const URGENT: u64 = 1 << 35;
/// Feature bit in the response from a process that accepts an urgent line. An older version would mistake that line for
/// a new main line, and drop the frames on the real main line.
const ACCEPTS_URGENT: u64 = 1 << 36;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Line {
    Main,
    Urgent,
}

impl Line {
    /// Returns the line that begins with this hello.
    pub(super) fn of(first: &Hello) -> Line {
        if first.features & URGENT == 0 { Line::Main } else { Line::Urgent }
    }

    /// Marks the first hello on this line.
    pub(super) fn mark(self, first: Greeting) -> Greeting {
        with_feature(first, if self == Line::Urgent { URGENT } else { 0 })
    }
}

/// Marks the response to a first hello as accepting an urgent line.
pub(super) fn offer_urgent(response: Greeting) -> Greeting {
    with_feature(response, ACCEPTS_URGENT)
}

pub(super) fn accepts_urgent(response: &Hello) -> bool {
    response.features & ACCEPTS_URGENT != 0
}

fn with_feature(mut greeting: Greeting, bit: u64) -> Greeting {
    if let Greeting::Hello(introduction) = &mut greeting {
        introduction.hello.features |= bit;
    }
    greeting
}
