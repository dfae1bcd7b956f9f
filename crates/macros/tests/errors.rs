//! Compile errors for common mistakes. Run with `TRYBUILD=overwrite` after changing a message.

#[test]
fn mistakes_point_at_the_users_line_and_say_what_to_write() {
    trybuild::TestCases::new().compile_fail("tests/mistakes/all.rs");
}
