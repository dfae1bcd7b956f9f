//! A log subscriber for tests.

use std::{
    fmt::{self, Write},
    sync::{Arc, Mutex, OnceLock},
};

use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span,
    subscriber::DefaultGuard,
};

/// Collects the warnings of its thread.
#[derive(Clone, Default)]
pub(crate) struct Warnings(pub(crate) Arc<Mutex<String>>);

impl Warnings {
    /// Collects until the guard is dropped.
    pub(crate) fn subscribe(&self) -> DefaultGuard {
        // With a single subscriber, tracing asks only the first thread that reaches a log line whether the line is
        // enabled, and caches the answer for all threads. With a second one, it asks every subscriber.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(Warnings::default()));
        tracing::subscriber::set_default(self.clone())
    }
}

struct Fields<'a>(&'a mut String);

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        writeln!(self.0, "{field}: {value:?}").unwrap();
    }
}

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn event(&self, event: &Event<'_>) {
        event.record(&mut Fields(&mut self.0.lock().unwrap()));
    }
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn warning_is_collected_although_another_thread_logged_it_first() {
    let warn = || tracing::warn!("disk is slow");
    let warnings = Warnings::default();
    let _subscribed = warnings.subscribe();
    std::thread::spawn(warn).join().unwrap();
    warn();
    assert_eq!(*warnings.0.lock().unwrap(), "message: disk is slow\n");
}
