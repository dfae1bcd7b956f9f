//! Names from earlier releases. They are re-exports, because a type alias cannot construct or match every type.

#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `IdempotencyKey`")]
pub use crate::IdempotencyKey as Once;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `ReadRequest`")]
pub use crate::ReadRequest as Lookup;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `ReadResponse`")]
pub use crate::ReadResponse as Found;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `Versioned`")]
pub use crate::Versioned as Read;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `WriteRequest`")]
pub use crate::WriteRequest as Update;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `WriteResponse`")]
pub use crate::WriteResponse as Updated;
