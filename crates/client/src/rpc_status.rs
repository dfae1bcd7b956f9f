//! Standard gRPC error details: a `google.rpc.Status` with Coracle's error as one of its details.
//!
//! Libraries for other languages reject details of any other form.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::pb;

/// Type URL for [`pb::Error`] in the details list.
const ERROR_TYPE: &str = "type.googleapis.com/coracle.v1.Error";

/// The message `google.rpc.Status`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// The message `google.protobuf.Any`.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Encodes a status's code and message, with an encoded [`pb::Error`] as the only detail.
pub(crate) fn encode(status: &Status, error: Bytes) -> Bytes {
    let details = vec![Any { type_url: ERROR_TYPE.to_owned(), value: error }];
    // Some libraries reject a status whose code or message differs from the one in its details.
    let rpc_status = RpcStatus { code: status.code() as i32, message: status.message().to_owned(), details };
    rpc_status.encode_to_vec().into()
}

/// Extracts the error from status details in either form. Returns `None` if there is none.
pub(crate) fn decode(details: &[u8]) -> Option<pb::Error> {
    // The forms cannot be confused: the first field is a number in one and a text in the other.
    match RpcStatus::decode(details) {
        Ok(status) => {
            let error = status.details.into_iter().find(|detail| detail.type_url == ERROR_TYPE)?;
            pb::Error::decode(error.value).ok()
        }
        Err(_) => pb::Error::decode(details).ok(),
    }
}
