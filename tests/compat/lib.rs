//! No code. `cargo xtask check-examples` builds the last release's documented programs as a test of this package.
