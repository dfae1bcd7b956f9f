//! Keeps panic messages from storage code out of errors and logs. They can contain stored data: sled formats a whole
//! tree into some of them.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::Cell,
    io::{self, Write},
    panic::{self, AssertUnwindSafe, PanicHookInfo},
    sync::Once,
    thread,
};

/// Replacement for a panic's message.
const WITHHELD: &str = "message withheld, because it may contain stored data";

thread_local! {
    /// Whether this thread is inside [`catch`].
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Runs storage code, and returns `None` if it panics. The panic is printed as by [`describe`].
pub fn catch<T>(call: impl FnOnce() -> T) -> Option<T> {
    install_hook();
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    IS_CATCHING.set(was_catching);
    result.ok()
}

/// Like [`catch`], but continues to unwind with a fixed message.
pub fn redact<T>(call: impl FnOnce() -> T) -> T {
    catch(call).unwrap_or_else(|| panic::resume_unwind(Box::new(WITHHELD)))
}

/// Wraps the process's panic hook, once. All panics outside storage code still reach the previous hook.
///
/// [`catch`] calls this. Call it before setting a hook that must see all panics.
pub fn install_hook() {
    static INSTALLED: Once = Once::new();
    // The hook cannot be changed while unwinding.
    if INSTALLED.is_completed() || thread::panicking() {
        return;
    }
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if IS_CATCHING.get() || info.location().is_some_and(|location| is_engine_source(location.file())) {
                let _ = io::stderr().write_all(describe(info).as_bytes());
            } else {
                previous(info);
            }
        }));
    });
}

/// Returns a panic's thread, location and backtrace. The message is included only if it is a literal.
pub fn describe(info: &PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let thread = thread.name().unwrap_or("<unnamed>");
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let message = info.payload().downcast_ref::<&str>().copied().unwrap_or(WITHHELD);
    let backtrace = Backtrace::capture();
    let backtrace = if backtrace.status() == BacktraceStatus::Captured { backtrace.to_string() } else { String::new() };
    format!("thread '{thread}' panicked at {location}:\n{message}\n{backtrace}")
}

/// Returns whether a source file belongs to sled or redb, which also run in destructors and on their own threads.
fn is_engine_source(file: &str) -> bool {
    let folders = || file.split(['/', '\\']);
    folders().zip(folders().skip(1)).any(|(package, next)| {
        let version =
            package.split_once('-').filter(|(_, rest)| rest.starts_with(|first: char| first.is_ascii_digit()));
        next == "src" && matches!(version.map_or(package, |(name, _)| name), "sled" | "redb")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacted_panic_loses_its_message() {
        let value = "secret".to_owned();
        let payload = panic::catch_unwind(|| redact(|| assert!(value.is_empty(), "{value}"))).unwrap_err();
        assert_eq!(crate::internal::panic_message(&*payload), WITHHELD);
        assert!(!IS_CATCHING.get());
    }

    #[test]
    fn engines_are_recognized_in_a_registry_and_vendored() {
        for file in ["/registry/sled-0.34.7/src/iter.rs", "vendor/redb/src/db.rs", r"C:\registry\redb-5.0.1\src\db.rs"]
        {
            assert!(is_engine_source(file), "{file}");
        }
        for file in ["src/sled/mod.rs", "crates/storage-sled/src/kv.rs", "sled-app/src/main.rs"] {
            assert!(!is_engine_source(file), "{file}");
        }
    }
}
