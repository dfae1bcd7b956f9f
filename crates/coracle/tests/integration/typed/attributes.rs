//! Serde attributes that lose data, and those that only seem to.

use coracle::{RequestError, prelude::*, testing::TestCluster, typed::Index};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Keeps every command.
#[derive(Serialize, Deserialize)]
struct Shelf<T, const VERSION: u32 = 1>(Vec<T>);

impl<T: Serialize + DeserializeOwned + Send + 'static, const VERSION: u32> TypedMachine for Shelf<T, VERSION> {
    type Command = T;
    type Reply = ();
    type Query = ();
    type Answer = usize;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, item: T, _: &mut ApplyContext) {
        self.0.push(item);
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

fn shelf<T: Serialize + DeserializeOwned + Send + 'static, const VERSION: u32>(_: usize, builder: Builder) -> Builder {
    builder.state_machine(Typed::new(Shelf::<T, VERSION>(Vec::new())))
}

#[tokio::test(start_paused = true)]
async fn tagged_struct_with_an_alias_and_a_skipped_field_is_backed_up() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type", rename_all = "camelCase")]
    struct Order {
        #[serde(alias = "customer")]
        customer_id: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    }
    let cluster = TestCluster::start_with(1, shelf::<Order, 1>).await;
    // The second round loads the first one's snapshot.
    for count in 1..=2 {
        let node = cluster.restart(0).await;
        let orders = node.typed::<Shelf<Order>>().unwrap();
        orders.propose(Order { customer_id: 1, note: None }).await.unwrap();
        assert_eq!(orders.query(()).await, Ok(count));
        node.snapshot().await.unwrap();
        assert!(node.backup().await.unwrap().index() > Index::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn removed_field_beside_an_alias_and_a_skipped_field_is_not_a_rename() {
    #[derive(Serialize, Deserialize)]
    struct Before {
        key: u32,
        legacy: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct After {
        #[serde(alias = "key")]
        id: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    }
    for has_snapshot in [false, true] {
        let cluster = TestCluster::start_with(1, shelf::<Before, 1>).await;
        cluster.node(0).typed::<Shelf<Before>>().unwrap().propose(Before { key: 1, legacy: 1 }).await.unwrap();
        if has_snapshot {
            cluster.node(0).snapshot().await.unwrap();
        }
        cluster.reconfigure(shelf::<After, 2>);
        let node = cluster.restart(0).await;
        assert_eq!(node.typed::<Shelf<After, 2>>().unwrap().query(()).await, Ok(1));
        assert!(node.backup().await.unwrap().index() > Index::ZERO);
    }
}

/// Serde takes the first variant that fits, so `Sold` comes back as `Held`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Booking {
    Held { seat: u8 },
    Sold { seat: u8, price: u64 },
}

#[tokio::test(start_paused = true)]
async fn c20_command_that_loses_a_field_is_not_proposed() {
    let cluster = TestCluster::start_with(1, shelf::<Booking, 1>).await;
    let bookings = cluster.node(0).typed::<Shelf<Booking>>().unwrap();
    let refused = bookings.propose(Booking::Sold { seat: 7, price: 100 }).await;
    assert!(matches!(&refused, Err(TypedError::Codec(why)) if why.contains("\"price\"")), "{refused:?}");
    bookings.propose(Booking::Held { seat: 7 }).await.unwrap();
    assert_eq!(bookings.query(()).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn c07_snapshot_that_loses_a_field_is_refused() {
    #[derive(Default, Serialize, Deserialize)]
    struct Hall(Vec<Booking>);
    impl TypedMachine for Hall {
        type Command = u64;
        type Reply = ();
        type Query = ();
        type Answer = u64;

        fn apply(&mut self, price: u64, _: &mut ApplyContext) {
            self.0.push(Booking::Sold { seat: 7, price });
        }

        fn query(&self, (): ()) -> u64 {
            self.0.iter().map(|booking| if let Booking::Sold { price, .. } = booking { *price } else { 0 }).sum()
        }
    }
    let cluster = TestCluster::start_with(1, |_, builder| builder.state_machine(Typed::new(Hall::default()))).await;
    cluster.set_state_checks(false);
    cluster.node(0).typed::<Hall>().unwrap().propose(100).await.unwrap();
    let refused = cluster.node(0).snapshot().await;
    assert!(matches!(&refused, Err(RequestError::SnapshotRefused(why)) if why.contains("\"price\"")), "{refused:?}");
    assert_eq!(cluster.restart(0).await.typed::<Hall>().unwrap().query(()).await, Ok(100));
}
