//! A replicated counter on three nodes.
use coracle::prelude::*;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(i64);

impl TypedMachine for Counter {
    type Command = i64;
    type Reply = i64;
    type Query = ();
    type Answer = i64;
    fn apply(&mut self, amount: i64, _: &mut ApplyContext) -> i64 {
        self.0 += amount;
        self.0
    }
    fn query(&self, (): ()) -> i64 {
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let peers = ["/memory/61", "/memory/62", "/memory/63"];
    let node = |at: usize| Node::builder().address(peers[at]).peers(peers).storage("memory:");
    let start = |at| node(at).state_machine(Typed::new(Counter::default())).build();
    let (first, second, _third) = tokio::try_join!(start(0), start(1), start(2))?;
    assert_eq!(first.typed::<Counter>()?.propose(42).await?, 42);
    assert_eq!(second.typed::<Counter>()?.query(()).await?, 42);
    Ok(())
}
