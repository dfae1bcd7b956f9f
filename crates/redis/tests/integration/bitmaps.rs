//! Tests of bitmaps.
