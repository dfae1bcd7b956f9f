//! The second release. The tutorial's reader edits `src/lib.rs` instead, which here stays at the first release.

use coracle::{prelude::*, testing::replay_fixture};

use self::seats::Seats;

pub mod seats;

#[test]
fn release_1_keeps_its_bookings() {
    let seats = replay_fixture("tests/release-1.fixture", || Typed::new(Seats::default()));
    let sold = seats.booking(7).unwrap();
    assert_eq!((sold.customer.as_str(), sold.is_sold, sold.buyer), ("ada", true, None));
    assert!(!seats.booking(8).unwrap().is_sold);
}
