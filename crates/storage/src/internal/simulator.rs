//! Probes through which the server simulator observes and disturbs the product.
//!
//! Each crate declares its own in `src/internal/probes.rs`. They do nothing unless the build has debug assertions and
//! the `simulator` feature, which only the simulator enables. An optimized build contains no trace of them.

use std::sync::OnceLock;

/// A place between a read and the commit that depends on it, where the simulator may hold the thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap(pub &'static str);

/// A rare situation that some seeds must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark(pub &'static str);

/// A check for changes during a gap. Some seeds must reach a change, and must fail if the check ignores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recheck(pub &'static str);

/// A deliberate bug that the simulator must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bug(pub &'static str);

/// A probe of any kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the types are documented")]
pub enum Probe {
    Gap(Gap),
    Mark(Mark),
    Recheck(Recheck),
    Bug(Bug),
}

/// The simulator's side of the probes.
pub trait Simulator: Sync {
    /// Records that the calling thread has reached a probe, and may block it there. Returns whether the probe is the
    /// injected bug, or the recheck that is switched off.
    fn reach(&self, probe: Probe) -> bool;

    /// Returns whether [`limit`] selects the small limits.
    fn has_small_limits(&self) -> bool;
}

const IS_ENABLED: bool = cfg!(all(feature = "simulator", debug_assertions));

static SIMULATOR: OnceLock<&'static dyn Simulator> = OnceLock::new();

/// Connects all probes to `simulator` for the rest of the process.
///
/// # Panics
/// Panics in a build without debug assertions, or if it is called twice.
#[cfg(feature = "simulator")]
pub fn install(simulator: &'static dyn Simulator) {
    let is_installed = IS_ENABLED && SIMULATOR.set(simulator).is_ok();
    assert!(is_installed, "the simulator can be installed only once, and needs debug assertions");
}

#[inline]
fn reach(probe: Probe) -> bool {
    IS_ENABLED && SIMULATOR.get().is_some_and(|simulator| simulator.reach(probe))
}

impl Gap {
    /// Lets the simulator hold the calling thread, as an operating system may.
    #[inline]
    pub fn widen(self) {
        reach(Probe::Gap(self));
    }
}

impl Mark {
    /// Records that the situation has occurred.
    #[inline]
    pub fn reach(self) {
        reach(Probe::Mark(self));
    }

    /// Records the situation if it `has_occurred`.
    #[inline]
    pub fn reach_if(self, has_occurred: bool) {
        if has_occurred {
            self.reach();
        }
    }
}

impl Recheck {
    /// Returns `has_changed`, unless the simulator has switched this recheck off.
    #[inline]
    #[must_use]
    pub fn finds(self, has_changed: bool) -> bool {
        has_changed && !reach(Probe::Recheck(self))
    }
}

impl Bug {
    /// Returns whether the simulator has injected this bug.
    #[inline]
    #[must_use]
    pub fn is_on(self) -> bool {
        reach(Probe::Bug(self))
    }
}

/// Returns `usual`, or `small` if the simulator should reach the code beyond a limit with little data. All simulated
/// nodes share the switch, so they agree on a limit that affects what a log entry does.
#[inline]
pub fn limit<T>(usual: T, small: T) -> T {
    if IS_ENABLED && SIMULATOR.get().is_some_and(|simulator| simulator.has_small_limits()) { small } else { usual }
}

/// Declares a crate's probes as constants, each written as `NAME: Kind;`, and lists them in `ALL`.
#[macro_export]
macro_rules! declare_probes {
    ($($(#[$attribute:meta])* $name:ident: $kind:ident;)*) => {
        $(
            $(#[$attribute])*
            pub const $name: $crate::internal::simulator::$kind =
                $crate::internal::simulator::$kind(concat!(env!("CARGO_PKG_NAME"), "::", stringify!($name)));
        )*

        /// All probes in this crate.
        pub const ALL: &[$crate::internal::simulator::Probe] = &[$($crate::internal::simulator::Probe::$kind($name)),*];
    };
}

pub use declare_probes;
