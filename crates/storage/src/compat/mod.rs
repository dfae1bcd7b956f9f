//! Names and traits that exist only because earlier releases had them.

#[doc(hidden)]
pub mod simulation;

// Auto traits that these types' fields no longer imply.
#[cfg(feature = "faulty")]
impl std::panic::UnwindSafe for crate::faulty::Faults {}
#[cfg(feature = "faulty")]
impl std::panic::RefUnwindSafe for crate::faulty::Faults {}
#[cfg(feature = "files")]
impl std::panic::UnwindSafe for crate::files::FileSnapshots {}
#[cfg(feature = "files")]
impl std::panic::RefUnwindSafe for crate::files::FileSnapshots {}
