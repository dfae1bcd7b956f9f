//! Names from earlier releases. They are re-exports, because a type alias cannot construct or match every type.

#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `EntryBatch`")]
pub use crate::EntryBatch as Run;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `EntryBatches`")]
pub use crate::EntryBatches as Runs;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `WriteSeq`")]
pub use crate::WriteSeq as Ticket;
