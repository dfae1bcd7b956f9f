//! The extension point of the storage and state machine traits.

use std::{any::Any, fmt, sync::Arc};

/// The optional interfaces that a [`StateMachine`](crate::StateMachine), [`Store`](crate::Store) or
/// [`KvStore`](crate::KvStore) offers, by type.
///
/// A new feature defines its own trait and is looked up here, so those three traits gain no methods. An implementation
/// that does not offer a capability works without the feature. A wrapper forwards all of them with one method.
///
/// ```
/// use std::sync::Arc;
///
/// use coracle_storage::Capabilities;
///
/// trait Location: Send + Sync {
///     fn rack(&self) -> u32;
/// }
///
/// struct Basement;
///
/// impl Location for Basement {
///     fn rack(&self) -> u32 {
///         7
///     }
/// }
///
/// let offered = Capabilities::default().with::<dyn Location>(Arc::new(Basement));
/// assert_eq!(offered.get::<dyn Location>().map(|location| location.rack()), Some(7));
/// ```
#[derive(Default)]
pub struct Capabilities(Vec<Box<dyn Any + Send + Sync>>);

impl Capabilities {
    /// Adds a capability, which replaces an earlier one of the same type. `C` is usually a trait object.
    #[must_use]
    pub fn with<C: ?Sized + Send + Sync + 'static>(mut self, capability: Arc<C>) -> Capabilities {
        self.0.retain(|offered| !offered.is::<Arc<C>>());
        self.0.push(Box::new(capability));
        self
    }

    /// Returns the capability of type `C`, if it is offered.
    pub fn get<C: ?Sized + 'static>(&self) -> Option<Arc<C>> {
        self.0.iter().find_map(|offered| offered.downcast_ref::<Arc<C>>()).cloned()
    }
}

impl fmt::Debug for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Capabilities").finish_non_exhaustive()
    }
}

/// A [capability](Capabilities) of a state machine whose deadlines are the TTLs of data.
///
/// They count outages, so while one is pending, a new leader serves no request before it has written the
/// [wall time](coracle_core::Entry::wall_time). They may also be many, so deadlines that nobody observes share a time
/// entry every [`TIME_RESOLUTION`](coracle_core::TIME_RESOLUTION).
pub trait ExpiringKeys: Send + Sync {
    /// Returns whether a client of this replica may be waiting for the next deadlines. Must not block.
    fn is_awaited(&self) -> bool;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_are_found_by_type_and_replaced() {
        let offered = Capabilities::default().with::<str>("a".into()).with(Arc::new(1_u8)).with::<str>("b".into());
        assert_eq!(offered.get::<str>().as_deref(), Some("b"));
        assert_eq!(offered.get::<u8>().as_deref(), Some(&1));
        assert_eq!(offered.get::<u16>(), None);
    }
}
