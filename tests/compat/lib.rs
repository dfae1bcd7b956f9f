//! No code. `cargo xtask check-examples` copies the examples of each release into `examples/` and builds them here.
