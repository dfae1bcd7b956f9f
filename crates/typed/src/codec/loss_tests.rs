//! The rule for lost data, with generated values that one release writes and another reads.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Debug,
    hash::Hash,
    time::Duration,
};

use proptest::{collection, prelude::*, test_runner::RngSeed};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::{Encoding::*, *};

trait Leaf: Clone + Debug + Eq + Hash + Serialize + DeserializeOwned {}
impl<T: Clone + Debug + Eq + Hash + Serialize + DeserializeOwned> Leaf for T {}

/// Defines containers with serde's common attributes, in a release that uses these names.
macro_rules! release {
    ($release:ident, $variant:tt, $field:tt) => {
        mod $release {
            use super::*;

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", rename_all = "snake_case")]
            pub(super) enum Tree<T: Leaf> {
                Leaf(T),
                Set(HashSet<T>),
                Keys(HashMap<T, u8>),
                List(Vec<Tree<T>>),
                ByNumber(HashMap<i16, Tree<T>>),
                ByName(HashMap<String, Tree<T>>),
                #[serde(rename = $variant, alias = "first")]
                Aliased {
                    #[serde(rename = $field, alias = "inner")]
                    inner: Box<Tree<T>>,
                },
                Internal(Box<Internal<T>>),
                Adjacent(Box<Adjacent<T>>),
                Untagged(Box<Untagged<T>>),
                Flattened(Box<Flattened<T>>),
                Labeled(Box<Labeled<T>>),
                Converted(Box<Converted<T>>),
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", tag = "type", rename_all = "SCREAMING_SNAKE_CASE")]
            pub(super) enum Internal<T: Leaf> {
                Leaf(T),
                #[serde(rename = $variant, alias = "first")]
                Tree {
                    #[serde(rename = $field, alias = "inner")]
                    inner: Tree<T>,
                },
                #[serde(other)]
                Other,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", tag = "t", content = "c")]
            pub(super) enum Adjacent<T: Leaf> {
                Newtype(Transparent<T>),
                Struct { tree: Tree<T> },
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", transparent)]
            pub(super) struct Transparent<T: Leaf> {
                pub(super) tree: Tree<T>,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", untagged)]
            pub(super) enum Untagged<T: Leaf> {
                Tree { tree: Tree<T> },
                Leaf(T),
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf")]
            pub(super) struct Flattened<T: Leaf> {
                pub(super) tree: Tree<T>,
                #[serde(flatten)]
                pub(super) leaf: T,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", tag = "kind", rename = $variant, rename_all = "camelCase")]
            pub(super) struct Labeled<T: Leaf> {
                pub(super) the_tree: Tree<T>,
                #[serde(skip)]
                pub(super) _local: u8,
                #[serde(skip_deserializing)]
                pub(super) cache: BTreeMap<String, u8>,
                #[serde(with = "as_text")]
                pub(super) number: u8,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(bound = "T: Leaf", from = "(Tree<T>, bool)", into = "(Tree<T>, bool)")]
            pub(super) struct Converted<T: Leaf>(pub(super) Tree<T>);

            impl<T: Leaf> From<(Tree<T>, bool)> for Converted<T> {
                fn from((tree, _): (Tree<T>, bool)) -> Self {
                    Converted(tree)
                }
            }

            impl<T: Leaf> From<Converted<T>> for (Tree<T>, bool) {
                fn from(converted: Converted<T>) -> Self {
                    (converted.0, true)
                }
            }
        }
    };
}

release!(old, "first", "inner");
release!(new, "second", "nested");

mod as_text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(number: &u8, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(number)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u8, D::Error> {
        String::deserialize(from)?.parse().map_err(Error::custom)
    }
}

macro_rules! leaf {
    ($name:ident { $($fields:tt)* }) => {
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        struct $name { $($fields)* }
    };
}

leaf!(Written { id: u32, note: String, labels: Vec<u8>, priority: u8, tip: Option<u8> });
leaf!(Compatible {
    #[serde(alias = "id")]
    key: u32,
    #[serde(default, deserialize_with = "trim", skip_serializing_if = "String::is_empty")]
    note: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    labels: Vec<u8>,
    #[serde(default = "five", skip_serializing_if = "is_five")]
    priority: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    tip: Option<u8>,
    #[serde(default = "five")]
    added: u8,
});
leaf!(Removed {
    #[serde(alias = "id")]
    key: u32,
    note: String,
    labels: Vec<u8>,
    priority: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    unused: Option<u8>,
});
leaf!(Renamed { id: u32, note: String, labels: Vec<u8>, priority: u8, bonus: Option<u8> });

fn trim<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(String::deserialize(from)?.trim().to_owned())
}

fn five() -> u8 {
    5
}

fn is_five(number: &u8) -> bool {
    *number == 5
}

fn any_leaf() -> impl Strategy<Value = Written> + Clone {
    let tip = prop::option::weighted(0.3, prop::sample::select(&[0, 1, 200][..]));
    let note = prop::sample::select(&["", " ", "note"][..]);
    (any::<u32>(), note, collection::vec(0..2u8, 0..3), 4..6u8, tip)
        .prop_map(|(id, note, labels, priority, tip)| Written { id, note: note.to_owned(), labels, priority, tip })
}

fn any_tree() -> impl Strategy<Value = old::Tree<Written>> {
    use old::*;
    let leaves = prop_oneof![
        any_leaf().prop_map(Tree::Leaf),
        collection::hash_set(any_leaf(), 0..4).prop_map(Tree::Set),
        collection::hash_map(any_leaf(), 0..2u8, 0..4).prop_map(Tree::Keys),
        any_leaf().prop_map(|leaf| Tree::Internal(Internal::Leaf(leaf).into())),
        any_leaf().prop_map(|leaf| Tree::Untagged(Untagged::Leaf(leaf).into())),
        Just(Tree::Internal(Internal::Other.into())),
    ];
    let wrap = |(tree, leaf, which): (Tree<Written>, Written, u8)| match which {
        0 => Tree::Aliased { inner: tree.into() },
        1 => Tree::Internal(Internal::Tree { inner: tree }.into()),
        2 => Tree::Adjacent(Adjacent::Newtype(Transparent { tree }).into()),
        3 => Tree::Adjacent(Adjacent::Struct { tree }.into()),
        4 => Tree::Untagged(Untagged::Tree { tree }.into()),
        5 => Tree::Flattened(Flattened { tree, leaf }.into()),
        6 => Tree::Converted(Converted(tree).into()),
        _ => Tree::Labeled(Labeled { the_tree: tree, _local: 1, cache: [(leaf.note, 1)].into(), number: 7 }.into()),
    };
    leaves.prop_recursive(4, 24, 2, move |inner| {
        prop_oneof![
            1 => collection::vec(inner.clone(), 0..4).prop_map(Tree::List),
            1 => collection::hash_map(any::<i16>(), inner.clone(), 0..3).prop_map(Tree::ByNumber),
            1 => collection::hash_map("[a-c]{0,2}", inner.clone(), 0..3).prop_map(Tree::ByName),
            6 => (inner, any_leaf(), 0..9u8).prop_map(wrap),
        ]
    })
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    Lossless.encode(value, &mut bytes).unwrap();
    bytes
}

/// Returns what `T` loses of a command, and of a state.
fn losses<T: Serialize + DeserializeOwned>(value: &impl Serialize) -> [Option<Ignored>; 2] {
    let bytes = encoded(value);
    let command = Lossless.decode_command::<T>(&bytes).unwrap().ignored;
    let expected = command.as_ref().map(|lost| format!("unknown field {:?}", lost.field));
    assert_eq!(reencode::<T>(&bytes, |_| false).err(), expected);
    [command, Lossless.decode_state::<T>(&bytes).unwrap().ignored]
}

fn lost(field: &str, is_renamed: bool) -> Option<Ignored> {
    Some(Ignored { field: field.to_owned(), is_renamed })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(20), ..ProptestConfig::default() })]

    #[test]
    fn common_attributes_raise_no_false_alarm(tree in any_tree()) {
        let bytes = Lossless.encode_checked(&tree).unwrap();
        prop_assert_eq!(losses::<old::Tree<Written>>(&tree), [None, None]);
        prop_assert_eq!(losses::<new::Tree<Written>>(&tree), [None, None]);
        prop_assert_eq!(losses::<new::Tree<Compatible>>(&tree), [None, None]);
        let upgraded = Lossless.decode::<new::Tree<Compatible>>(&bytes).unwrap();
        prop_assert_eq!(losses::<new::Tree<Compatible>>(&upgraded), [None, None]);
        let legacy = Legacy.encode_checked(&tree).unwrap();
        prop_assert_eq!(Legacy.decode_state::<new::Tree<Compatible>>(&legacy).unwrap().ignored, None);
    }

    #[test]
    fn removed_and_renamed_fields_are_found_under_any_attribute(tree in any_tree()) {
        let text = format!("{tree:?}");
        let has_tip = [text.contains("tip: Some("), text.contains("tip: Some(1)") || text.contains("tip: Some(200)")];
        let expected = |is_renamed| has_tip.map(|has_tip| lost("tip", is_renamed).filter(|_| has_tip));
        prop_assert_eq!(losses::<new::Tree<Removed>>(&tree), expected(false));
        prop_assert_eq!(losses::<new::Tree<Renamed>>(&tree), expected(true));
    }
}

leaf!(Id { id: u32 });

#[test]
fn state_may_have_unknown_fields_with_derived_defaults() {
    let with = |new: Value| losses::<Id>(&json!({ "id": 1, "new": new }));
    assert_eq!(with(Value::Null), [None, None]);
    let defaults = json!([0, 0.0, false, "", [], {}, [0, 0], Duration::ZERO, { "inner": { "all": [], "last": null } }]);
    for default in defaults.as_array().unwrap() {
        assert_eq!(with(default.clone()), [lost("new", false), None], "{default}");
    }
    for value in json!([1, -1, 0.5, true, "0", [0], [0, 1], { "inner": { "count": 1 } }]).as_array().unwrap() {
        assert_eq!(with(value.clone()), [lost("new", false), lost("new", false)], "{value}");
    }
}

#[test]
fn untagged_variant_that_hides_a_later_one_loses_data() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Booking {
        Held { seat: u8 },
        Sold { seat: u32, price: u64 },
    }
    // Only one seat is small enough for the first variant.
    let hall: Vec<_> = (255..2000).rev().map(|seat| Booking::Sold { seat, price: 100 }).collect();
    assert_eq!(losses::<Vec<Booking>>(&hall), [lost("price", false), lost("price", false)]);
    assert_eq!(losses::<Vec<Booking>>(&&hall[..1000]), [None, None]);
    for encoding in [Legacy, Lossless] {
        assert!(encoding.encode_checked(&hall).unwrap_err().contains("\"price\" is written but not read"));
    }
}

#[test]
fn conversion_from_an_older_layout_loses_only_what_it_does_not_read() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "Stored")]
    struct Price {
        cents: u32,
    }
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Stored {
        New { cents: u32 },
        Old { euros: u32 },
    }
    impl From<Stored> for Price {
        fn from(stored: Stored) -> Price {
            match stored {
                Stored::New { cents } => Price { cents },
                Stored::Old { euros } => Price { cents: 100 * euros },
            }
        }
    }
    assert_eq!(losses::<Price>(&json!({ "euros": 2 })), [None, None]);
    assert_eq!(losses::<Price>(&json!({ "euros": 2, "tax": 1 })), [lost("tax", false), lost("tax", false)]);
}

#[test]
fn skipped_default_is_not_lost_where_errors_are_swallowed() {
    leaf!(Options {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        labels: Vec<u8>,
        #[serde(default = "five", skip_serializing_if = "is_five")]
        priority: u8,
    });
    leaf!(Job { id: u32, #[serde(flatten)] options: Option<Options> });
    assert_eq!(losses::<Job>(&json!({ "id": 1, "labels": [], "priority": 5 })), [None, None]);
}

#[test]
fn key_that_another_struct_knows_is_still_lost() {
    leaf!(Aliased {
        #[serde(alias = "key")]
        id: u32
    });
    leaf!(Limit {
        #[serde(default = "five")]
        key: u8
    });
    leaf!(State { many: BTreeMap<String, Aliased>, moved_from: Id, moved_to: Limit });
    let many: BTreeMap<_, _> = (0..500).map(|key| (key.to_string(), json!({ "key": key }))).collect();
    let state = json!({ "many": many, "moved_from": { "id": 1, "key": 9 }, "moved_to": {} });
    assert_eq!(losses::<State>(&state), [lost("key", false), lost("key", false)]);
}

#[test]
fn field_that_is_written_and_read_under_different_names_is_lost() {
    leaf!(OneWay { id: u32, #[serde(rename(serialize = "memo"))] note: Option<u8> });
    assert_eq!(losses::<OneWay>(&OneWay { id: 1, note: Some(1) }), [lost("memo", true), lost("memo", true)]);
    leaf!(Derived { #[serde(skip_deserializing)] sum: u8, #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8> });
    assert_eq!(losses::<Derived>(&Derived { sum: 1, note: None }), [None, None]);
}

#[test]
fn rename_is_reported_before_a_removal() {
    leaf!(Memo { note: Option<u8> });
    let state = json!([{ "id": 1, "removed": 1 }, { "memo": 1 }]);
    assert_eq!(losses::<(Id, Memo)>(&state), [lost("memo", true), lost("memo", true)]);
    let state = json!([{ "id": 1, "removed": 1 }, {}]);
    assert_eq!(losses::<(Id, Memo)>(&state), [lost("removed", false), lost("removed", false)]);
}

#[test]
fn unknown_field_of_any_depth_does_not_overflow_the_stack() {
    let bytes = [&b"\x82\xa2id\x01"[..], &b"\xa1a\x81".repeat(50_000), b"\xa1a\x01"].concat();
    assert_eq!(Lossless.decode_command::<Id>(&bytes).unwrap().ignored, lost("a", false));
}

#[test]
fn legacy_command_reports_no_loss() {
    let bytes = encoded(&json!({ "id": 1, "new": 1 }));
    assert_eq!(Legacy.decode_command::<Id>(&bytes).unwrap().ignored, None);
    assert_eq!(Legacy.decode_state::<Id>(&bytes).unwrap().ignored, lost("new", false));
}

#[test]
fn plain_types_need_no_second_encoding() {
    #[derive(Serialize, Deserialize)]
    enum Command {
        Place { id: String, data: bytes::Bytes, note: Option<bool>, all: HashMap<u8, (f64, ())> },
    }
    let command = Command::Place { id: "a".repeat(40), data: "b".into(), note: None, all: [(1, (0.5, ()))].into() };
    let parsed = Lossless.parse::<Command>(&encoded(&command), Role::Request).unwrap();
    assert!(!parsed.may_drop);
}
