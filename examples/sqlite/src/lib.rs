//! A replicated SQLite database.
