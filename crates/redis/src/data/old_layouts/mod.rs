//! The code that only older cluster formats and their data need.
//!
//! | Cluster format | Layout |
//! |---|---|
//! | 3 | The key holds a [marker], and the elements are under a prefix without a version |
//! | 9 | The key holds a head, all elements are rows at home, and lists have [no gaps](dense_list) |
//!
//! The second layout is a special case of the current one, so its collections need no conversion.
//!
//! No command creates a marker. The first change to such a collection converts it, and so does the sweeper's `!sweep`.

pub(super) mod dense_list;
pub(super) mod marker;
