//! Hashes, and the expiry of their fields.
