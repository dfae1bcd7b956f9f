//! Fuzz target for the decoders of redb's pages, not part of the public interface.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::pages::{Node, Tree};

/// Decodes the bytes as a page, as a table definition and as a commit slot.
pub fn pages(data: &[u8]) {
    for key_bytes in [None, Some(0), Some(8), Some(u32::MAX as usize)] {
        let Some((node, used)) = Node::decode(&Bytes::copy_from_slice(data), key_bytes) else { continue };
        assert!(used <= data.len(), "the checksum covers only bytes in the page");
        if let Node::Branch(children, separators) = node {
            assert_eq!(children.len(), separators.len() + 1);
        }
    }
    let _ = (Tree::of_table(data), Tree::of_commit(data));
    let _ = Tree::of_commit(&[data, &xxh3_128(data).to_le_bytes()].concat());
}

/// Returns a leaf, a branch, and a commit slot without its checksum.
pub fn pages_seeds() -> Vec<Vec<u8>> {
    let leaf = b"\x01\0\x01\0\x0f\0\0\0\x14\0\0\0keyvalue".to_vec();
    let branch = [&b"\x02\0\x01\0\0\0\0\0"[..], &[7; 48], b"\x3f\0\0\0key"].concat();
    vec![leaf, branch, vec![1; 112]]
}
