//! Placeholder store for a node with a custom state machine.

use coracle_level::{
    Error, Result,
    store::{Answer, Call, ChangeStream, Kv, WatchSpec, ended_watch},
};

/// Rejects every call, so that key-value commands never reach a custom state machine.
pub(crate) struct NoKv;

fn unsupported() -> Error {
    Error::Unsupported(
        "the node has a custom state machine, but keys, users and quotas need the key-value store; enable it with Builder::key_value_store, or use Node::typed or Node::propose in the application and restrict access with client certificates"
            .to_owned(),
    )
}

#[async_trait::async_trait]
impl Kv for NoKv {
    async fn call(&self, _: Call) -> Result<Answer> {
        Err(unsupported())
    }

    fn watch(&self, _: WatchSpec) -> ChangeStream {
        ended_watch(unsupported())
    }
}
