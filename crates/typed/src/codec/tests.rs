//! Round trips of generated values, plain and inside serde's buffering attributes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    marker::PhantomData,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use chrono::{DateTime, NaiveDate, Utc};
use proptest::prelude::*;
use rust_decimal::Decimal;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Encoding::*, token::take_value, *};

trait Sample: Clone + Debug + PartialEq + Serialize + DeserializeOwned {}
impl<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned> Sample for T {}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Field<T> {
    value: T,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged<T> {
    Set { value: T },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent<T> {
    Set(T),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Other(bool),
    Set { value: T },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flattened<T> {
    id: u8,
    #[serde(flatten)]
    rest: Field<T>,
}

fn round_trip<T: Sample>(value: T) {
    let encoded = Lossless.encode_checked(&value).unwrap_or_else(|why| panic!("{value:?}: {why}"));
    assert_eq!(Lossless.decode_state::<T>(&encoded).unwrap().value, value);
    assert_eq!(take_value(&mut &encoded[..]), Some(&encoded[..]));
}

fn round_trip_everywhere<T: Sample>(value: T) {
    round_trip(Tagged::Set { value: value.clone() });
    round_trip(Adjacent::Set(value.clone()));
    round_trip(Untagged::Set { value: value.clone() });
    round_trip(Flattened { id: 1, rest: Field { value: value.clone() } });
    round_trip(value);
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Maybe(Option<Option<()>>),
    Pair(Option<Unit>, PhantomData<u8>),
    Json { value: Option<Value> },
    Children(BTreeMap<i64, Option<Tree>>),
}

fn any_json() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![Just(Value::Null), any::<(bool, i64, u64, f64, String)>().prop_map(|all| json!(all))];
    scalar.prop_recursive(3, 20, 20, |inner| {
        prop::collection::btree_map(".{0,3}", inner, 0..20).prop_map(|map| json!(map))
    })
}

fn any_tree() -> impl Strategy<Value = Tree> {
    let leaf = prop_oneof![
        Just(Tree::Leaf),
        any::<Option<Option<()>>>().prop_map(Tree::Maybe),
        any::<bool>().prop_map(|is_some| Tree::Pair(is_some.then_some(Unit), PhantomData)),
        prop::option::of(any_json()).prop_map(|value| Tree::Json { value }),
    ];
    let children = |inner| prop::collection::btree_map(any::<i64>(), prop::option::of(inner), 0..4);
    leaf.prop_recursive(3, 10, 4, move |inner| children(inner).prop_map(Tree::Children))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn options_and_enums_round_trip(tree in any_tree(), nested: Option<Option<Option<u8>>>) {
        round_trip_everywhere((tree, nested));
    }

    #[test]
    fn standard_types_round_trip(ip: IpAddr, time: Duration, text: (char, String), keys: BTreeSet<(u16, bool)>, data: Vec<u8>) {
        let keys: BTreeMap<_, _> = keys.into_iter().map(|key| (key, f32::INFINITY)).collect();
        round_trip_everywhere((ip, SocketAddr::new(ip, 80), time, text, keys, Bytes::from(data)));
    }

    #[test]
    fn types_from_other_crates_round_trip(id: u128, nanos: i64, mantissa: i64, scale in 0..28u32) {
        let time: DateTime<Utc> = DateTime::from_timestamp_nanos(nanos);
        let by_date: BTreeMap<NaiveDate, Decimal> = [(time.date_naive(), Decimal::new(mantissa, scale))].into();
        round_trip_everywhere((Uuid::from_u128(id), time, time.fixed_offset(), by_date));
    }

    /// serde's own buffers have no 128-bit integers, in any format.
    #[test]
    fn wide_integers_round_trip(signed: i128, unsigned: u128, shift in 0..128u32) {
        round_trip((signed >> shift, unsigned >> shift));
    }
}

#[test]
fn json_idiom_for_a_double_option_round_trips_beside_other_marked_values() {
    fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<Option<T>>, D::Error> {
        Option::deserialize(from).map(Some)
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(bound(deserialize = "T: Deserialize<'de>"))]
    struct Patch<T> {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        age: Option<Option<T>>,
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum OrAnything {
        Patch(Patch<u8>),
        Anything(Value),
    }
    for age in [None, Some(None), Some(Some(7u8))] {
        round_trip_everywhere(Patch { age });
        round_trip_everywhere(Patch { age: age.map(|age| age.map(Value::from)) });
        round_trip(OrAnything::Patch(Patch { age }));
        round_trip((Some(Value::Null), Patch { age }, Some(None::<u8>)));
    }
}

#[test]
fn field_that_the_type_lacks_is_reported() {
    let ignored = |value: Value| {
        let encoded = Lossless.encode_checked(&json!({ "value": value })).unwrap();
        let ignored = Lossless.decode_command::<Field<Field<Option<u8>>>>(&encoded).unwrap().ignored;
        ignored.map(|it| (it.field, it.is_renamed))
    };
    assert_eq!(ignored(json!({ "value": 1, "extra": [1] })), Some(("extra".to_owned(), false)));
    assert_eq!(ignored(json!({ "was": 1 })), Some(("was".to_owned(), true)));
    assert_eq!((ignored(json!({ "was": null })), ignored(json!({}))), (None, None));
}

#[test]
fn buffered_binary_data_is_not_mistaken_for_text() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Body {
        Text(String),
        Binary(Bytes),
    }
    round_trip_everywhere([Body::Text("abc".into()), Body::Binary("abc".into())]);
}

#[test]
fn types_that_pass_through_a_json_value_round_trip() {
    type Scores = BTreeMap<u32, u8>;
    fn write<S: Serializer>(scores: &Scores, to: S) -> Result<S::Ok, S::Error> {
        json!(scores).serialize(to)
    }
    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Scores, D::Error> {
        serde_json::from_value(Value::deserialize(from)?).map_err(serde::de::Error::custom)
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Both(#[serde(serialize_with = "write")] Scores, #[serde(deserialize_with = "read")] Scores);
    round_trip(Both([(1, 2)].into(), [(300, 4)].into()));
}

#[test]
fn c20_recursion_cannot_overflow_the_stack() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Nested {
        End,
        More(Box<Nested>),
    }
    let nested = |depth| (0..depth).fold(Nested::End, |inner, _| Nested::More(Box::new(inner)));
    for encoding in [Legacy, Lossless] {
        assert_eq!(encoding.decode(&encoding.encode_checked(&nested(DEPTH_MAX)).unwrap()), Ok(nested(DEPTH_MAX)));
        assert!(encoding.encode_checked(&nested(DEPTH_MAX + 1)).unwrap_err().contains("nested too deeply"));
        assert!(encoding.decode::<Nested>(&b"\x81\xa4More".repeat(500_000)).unwrap_err().contains("nested too deeply"));
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Chain(Option<Box<Chain>>);
    for bytes in [vec![1], vec![token::MARK; 500_000]] {
        assert!(Lossless.decode::<Chain>(&bytes).unwrap_err().contains("nested too deeply"));
    }
}

#[test]
fn lossless_bytes_never_change() {
    let value = (Some(None::<u8>), Some(7u128), Unit, IpAddr::from([1, 2, 3, 4]), Tree::Maybe(None));
    assert_eq!(Lossless.encode_checked(&value).unwrap(), b"\x95\xc1\xc0\x07\xc0\xa71.2.3.4\x81\xa5Maybe\xc0");
}
