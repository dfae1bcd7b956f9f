//! Your own state machine, replicated on three nodes.

use bytes::Bytes;
use coracle::prelude::*;

/// Sums the proposed numbers.
#[derive(Default)]
struct Sum(i64);

impl Machine for Sum {
    /// Applies each committed command, in the same order on every node. The result must depend only on the state and
    /// the command.
    fn apply(&mut self, command: &[u8]) -> Bytes {
        match parse(command) {
            Ok(number) => {
                self.0 = self.0.wrapping_add(number);
                self.save()
            }
            // An invalid command gets the same reply on every node, too.
            Err(error) => error.into(),
        }
    }

    /// Answers without changing the state.
    fn query(&self, _query: &[u8]) -> Bytes {
        self.save()
    }

    /// Returns the whole state for a snapshot, which replaces old log entries.
    fn save(&self) -> Bytes {
        self.0.to_string().into()
    }

    /// Restores the state from a snapshot.
    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        self.0 = parse(state)?;
        Ok(())
    }
}

fn parse(text: &[u8]) -> Result<i64, String> {
    let text = std::str::from_utf8(text).map_err(|error| error.to_string())?;
    text.parse().map_err(|error| format!("\"{text}\" is not a number: {error}"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let addresses = ["/memory/21", "/memory/22", "/memory/23"];
    let start = |address| {
        let machine = InMemory::new(Sum::default());
        Node::builder().address(address).peers(addresses).storage("memory:").state_machine(machine).build()
    };
    let (first, second, third) = tokio::try_join!(start(addresses[0]), start(addresses[1]), start(addresses[2]))?;

    // Every node accepts commands, and returns the state machine's reply.
    first.propose("40").await?;
    assert_eq!(second.propose("2").await?.data, "42");

    // A linearizable query sees all completed commands, on any node.
    assert_eq!(third.query("", Consistency::Linearizable).await?.data, "42");

    tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());
    Ok(())
}
