//! A replicated counter on three nodes.
use coracle::prelude::*;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(i64);

#[coracle::machine(name = "counter")]
impl Counter {
    pub fn add(&mut self, amount: i64) -> i64 {
        self.0 = self.0.saturating_add(amount);
        self.0
    }

    pub fn total(&self) -> i64 {
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let peers = ["/memory/61", "/memory/62", "/memory/63"];
    let node = |at: usize| Node::builder().address(peers[at]).peers(peers).storage("memory:");
    let start = |at| node(at).state_machine(Typed::new(Counter::default())).build();
    let (first, second, _third) = tokio::try_join!(start(0), start(1), start(2))?;
    assert_eq!(CounterClient::new(first.typed()?).add(42).await?, 42);
    assert_eq!(CounterClient::new(second.typed()?).total().await?, 42);
    Ok(())
}
