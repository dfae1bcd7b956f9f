//! State machines whose calls take long.
