//! Commands that describe or configure the server.

use tokio::io::{AsyncRead, AsyncWrite};

use super::Connection;
use crate::{command::Arguments, error, resp::Reply};

/// Version of Redis whose commands the server follows. Some clients check it.
pub(super) const REDIS_VERSION: &str = "7.2.0";

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn server_command(&mut self, _args: Arguments<'_>) -> Result<Reply, Reply> {
        Err(error::syntax())
    }
}
