//! Background work on collections.

use std::sync::Weak;

use crate::node::Node;

pub(crate) async fn run(_node: Weak<Node>) {}
