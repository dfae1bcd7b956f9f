//! Client for the Redis port. It never retries, so a history records every command that was sent.

use std::time::Duration;

use coracle::level::Error;
use coracle_sim::linearizability::{StoreInput, StoreOp, StoreOutput};
use redis::{Client, Commands, Connection, RedisResult};
use tokio::task::spawn_blocking;

/// Client that moves on to the next node after each error.
pub struct RespClient {
    addresses: Vec<String>,
    /// Index of the next node to connect to.
    next: usize,
    connection: Option<Connection>,
    timeout: Duration,
}

impl RespClient {
    /// Returns a client that starts with the address at `first`.
    pub fn new(addresses: Vec<String>, first: usize, timeout: Duration) -> RespClient {
        RespClient { addresses, next: first, connection: None, timeout }
    }

    /// Executes an operation.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the operation may have taken effect, otherwise [`Error::Unavailable`].
    pub async fn execute(&mut self, input: StoreInput) -> Result<StoreOutput, Error> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await.map_err(|error| Error::Unavailable(error.to_string()))?,
        };
        let query = move || query(&mut connection, input).map(|output| (connection, output));
        match spawn_blocking(query).await.unwrap() {
            Ok((connection, output)) => {
                self.connection = Some(connection);
                Ok(output)
            }
            // Only error replies have a code.
            Err(error) if error.code().is_some_and(|code| code != "UNKNOWN") => {
                Err(Error::Unavailable(error.to_string()))
            }
            Err(error) => Err(Error::Unknown(error.to_string())),
        }
    }

    async fn connect(&mut self) -> RedisResult<Connection> {
        let client = Client::open(format!("redis://{}", self.addresses[self.next % self.addresses.len()]))?;
        self.next += 1;
        let timeout = self.timeout;
        let connection = spawn_blocking(move || client.get_connection_with_timeout(timeout)).await.unwrap()?;
        connection.set_read_timeout(Some(timeout))?;
        connection.set_write_timeout(Some(timeout))?;
        Ok(connection)
    }
}

fn query(connection: &mut Connection, StoreInput { key, op }: StoreInput) -> RedisResult<StoreOutput> {
    let key = &key[..];
    match op {
        StoreOp::Get => connection.get(key).map(|value: Option<Vec<u8>>| StoreOutput::Value(value.map(Into::into))),
        StoreOp::Put(value) => connection.set(key, &value[..]).map(|()| StoreOutput::Done),
        StoreOp::Increment(by) => connection.incr(key, by).map(StoreOutput::Integer),
    }
}
