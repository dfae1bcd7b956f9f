//! Subscriptions to committed entries.
