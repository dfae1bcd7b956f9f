//! The encodings of log entries, queries and their replies.

pub use coracle_kv::{Op, Txn};
pub use coracle_tables::comparison::encode_comparison_start;

pub use crate::command::{
    Command, CommandReply, Decode, EncodedCall, MESSAGE_BYTES_MAX, Query, QueryReply, decode_administered,
    decode_answer, decode_command, decode_found, decode_lookup, decode_query, decode_reply, decode_update,
    decode_updated, encode_answer, encode_call, encode_command, encode_command_of, encode_found, encode_lookup,
    encode_lookup_of, encode_ordered, encode_query, encode_query_of, encode_quota, encode_reply, encode_update,
    encode_update_of, encode_updated, encode_user_command, growth, is_user_command,
};
