//! Checks the limit of requests against the crates that it must agree with.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use coracle_client::{pb, status};
use coracle_level::{Error, store::Limits};
use coracle_proto::codec::decode;

#[test]
fn requests_are_limited_to_what_nodes_accept_with_the_error_of_nodes() {
    let max = Limits::CEILING.batch_ops_max;
    // Keys without content: field 2, length 0.
    let request = |keys: usize| decode::<pb::GetManyRequest>([0x12, 0].repeat(keys).into());
    assert_eq!(request(max).unwrap().keys.len(), max);
    let refused = request(max + 1).unwrap_err();
    let Some(Error::LimitExceeded { limit, max: limit_max, got }) = status::to_error(&refused) else {
        panic!("{refused}")
    };
    assert_eq!((limit.as_str(), limit_max, got), ("keys per request", max as u64, max as u64 + 1));
    let of_node = status::from_error(&Error::LimitExceeded { limit, max: limit_max, got });
    assert_eq!(refused.code(), of_node.code());
}
