//! Cluster administration from any node.
