//! Auto traits that these types had in earlier releases, and that their fields no longer imply.

#[cfg(feature = "faulty")]
impl std::panic::UnwindSafe for crate::faulty::Faults {}
#[cfg(feature = "faulty")]
impl std::panic::RefUnwindSafe for crate::faulty::Faults {}
#[cfg(feature = "files")]
impl std::panic::UnwindSafe for crate::files::FileSnapshots {}
#[cfg(feature = "files")]
impl std::panic::RefUnwindSafe for crate::files::FileSnapshots {}
