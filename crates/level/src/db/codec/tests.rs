use coracle_kv::KeyRange;
use proptest::prelude::*;

use super::*;

fn encode<C>(item: impl Encode<C>) -> Bytes {
    encode_after::<C>(b"", &item).unwrap()
}

fn range<C>(range: impl EncodeRange<C>) -> KeyRange {
    range.encode_range(b"!a!").unwrap()
}

#[test]
fn integers_sort_as_numbers() {
    let numbers = [i64::MIN, -256, -1, 0, 1, 255, 256, i64::MAX];
    let encoded: Vec<_> = numbers.iter().map(|number| encode::<i64>(*number)).collect();
    assert!(encoded.is_sorted() && encode::<i64>(-1) != encode::<i64>(1));
    assert_eq!(encode::<u32>(0x0102_0304), &[1, 2, 3, 4][..]);
    for (number, bytes) in numbers.into_iter().zip(encoded) {
        assert_eq!(i64::decode(bytes), Ok(number));
    }
}

#[test]
fn bytes_of_another_codec_are_errors() {
    for (what, error) in [
        ("expected u64", u64::decode(Bytes::from_static(b"123")).unwrap_err()),
        ("expected UTF-8", String::decode(Bytes::from_static(b"\xff")).unwrap_err()),
        ("expected an empty value", <()>::decode(Bytes::from_static(b"x")).unwrap_err()),
        ("expected an integer", Counter::decode(Bytes::from_static(b"x")).unwrap_err()),
        ("expected a tuple element", <(String, u8)>::decode(Bytes::from_static(b"a\0")).unwrap_err()),
        ("expected u8", <(String, u8)>::decode(Bytes::from_static(b"a\0\0")).unwrap_err()),
        ("expected the end of a tuple", <(u8, u8)>::decode(Bytes::from_static(b"abc")).unwrap_err()),
    ] {
        assert!(error.to_string().starts_with(what), "{error}");
    }
}

#[test]
fn nested_tuples_have_the_bytes_of_flat_ones() {
    let flat = encode::<(String, u8, String)>(("a", 1, "b"));
    assert_eq!(flat, encode::<((String, u8), String)>((("a", 1), "b")));
    assert_eq!(flat, encode::<(String, (u8, String))>(("a", (1, "b"))));
    let both = range::<((String, u8), String)>(Prefix(("a", 1)));
    let first = range::<(String, u8, String)>(Prefix("a"));
    let key = [b"!a!", &flat[..]].concat();
    assert!(both.contains(&key) && first.contains(&key));
    assert!(!range::<(String, u8, String)>(Prefix("")).contains(&key), "the first element is a whole one");
}

#[test]
fn ranges_stay_behind_their_prefix() {
    let bounds = |range: KeyRange| (range.from, range.to);
    assert_eq!(bounds(range::<String>(..)), bounds(KeyRange::prefix("!a!")));
    assert_eq!(bounds(range::<String>("b"..)), bounds(KeyRange::new("!a!b".."!a\"")));
    assert_eq!(bounds(range::<String>(..="b")), bounds(KeyRange::new("!a!"..="!a!b")));
    assert_eq!(bounds(range::<String>(Key("b"))), bounds(KeyRange::key("!a!b")));
    assert_eq!(bounds(range::<String>(Prefix("b"))), bounds(KeyRange::prefix("!a!b")));
    assert_eq!(bounds(range::<u8>(1..2)), bounds(KeyRange::new("!a!\u{1}".."!a!\u{2}")));
    assert_eq!(KeyRange::from(Prefix("b")), KeyRange::prefix("b"));
    assert_eq!(KeyRange::from(Key("b")), KeyRange::key("b"));
}

#[cfg(all(feature = "json", feature = "msgpack"))]
#[test]
fn serde_formats_are_those_of_other_programs() {
    type Map = std::collections::BTreeMap<String, u8>;
    let map = Map::from([("a".to_owned(), 1)]);
    let json = encode::<Json<Map>>(&map);
    let msgpack = encode::<Msgpack<Map>>(&map);
    assert_eq!((&json[..], &msgpack[..]), (&br#"{"a":1}"#[..], &b"\x81\xa1a\x01"[..]));
    assert_eq!((Json::<Map>::decode(json), Msgpack::<Map>::decode(msgpack)), (Ok(map.clone()), Ok(map)));
    assert!(Json::<Map>::decode(Bytes::from_static(b"{")).unwrap_err().to_string().contains("JSON"));
    type Pairs = std::collections::BTreeMap<(u8, u8), u8>;
    let pairs = Pairs::from([((1, 2), 3)]);
    assert!(matches!(encode_after::<Json<Pairs>>(b"", &pairs), Err(Error::Codec(_))), "JSON has text keys only");
}

/// Draws from few byte values, so that common prefixes and terminators are frequent.
fn few_bytes() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0), Just(1), Just(254), Just(255)], 0..6)
}

proptest! {
    #[test]
    fn tuples_sort_by_their_elements(a in few_bytes(), b in few_bytes(), c in few_bytes(), d in few_bytes(), e: u8, f: u8) {
        type Tuple = (Bytes, u8, Bytes);
        let left = (&a[..], e, &b[..]);
        let right = (&c[..], f, &d[..]);
        let encoded = encode::<Tuple>(left);
        let other = encode::<Tuple>(right);
        prop_assert_eq!(left.cmp(&right), encoded.cmp(&other));
        let decoded = Tuple::decode(encoded).unwrap();
        prop_assert_eq!((&decoded.0[..], decoded.1, &decoded.2[..]), left);
        let selected = EncodeRange::<Tuple>::encode_range(&Prefix(&a), b"").unwrap();
        prop_assert_eq!(selected.contains(&other), a == c);
    }
}
