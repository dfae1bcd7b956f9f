//! Writes that need no read, for clusters without procedures.
//!
//! Older nodes change busy keys with such writes, and an optimistic procedure could never commit between them. If the
//! store rejects one of these writes, the command runs as a procedure.

use bytes::Bytes;
use coracle_level::Step;

use super::{
    Arguments, Spec,
    direct::{self, Context, Write},
};
use crate::data::Layout;

/// Returns the write for a request, if it has one.
pub(crate) fn find(spec: &Spec, request: &[Bytes], context: &Context<'_>, _layout: Layout) -> Option<Write> {
    let args = Arguments::of(spec, request);
    match spec.name {
        "incr" | "decr" | "incrby" | "decrby" => {
            let (key, by) = direct::increment(args, context)?;
            Some(Write::plain(vec![Step::Increment(key, by)], direct::sum))
        }
        _ => None,
    }
}
