//! Tests with files from real servers, and with damaged input.

use bytes::Bytes;

use crate::{
    fuzzing::{self, LIMITS, SAMPLES, records, with_checksum},
    *,
};

/// The first moment of the year 2100.
const LATER: i64 = 4_102_444_800_000;

fn words(text: &str) -> Vec<Bytes> {
    text.replace("LONG", &"long".repeat(17)).split(' ').map(|word| word.to_owned().into()).collect()
}

fn hash(text: &str, deadlines: &[Option<i64>]) -> Value {
    let field =
        |(pair, at): (&[Bytes], &Option<i64>)| Field { name: pair[0].clone(), value: pair[1].clone(), expires_at: *at };
    Value::Hash(words(text).chunks(2).zip(deadlines).map(field).collect())
}

fn find(file: &[u8], name: &str) -> (Key, Value) {
    let named = |record| match record {
        (Part::Key(key, _), Some(value)) if key.name == name => Some((key, value)),
        _ => None,
    };
    let (key, mut value) = records(file).0.into_iter().find_map(named).expect(name);
    if let Value::Hash(fields) = &mut value {
        fields.sort_by(|one, other| one.name.cmp(&other.name));
    }
    (key, value)
}

#[test]
fn every_server_version_gives_the_same_values() {
    for file in SAMPLES {
        records(file).1.unwrap();
        for (name, expected) in [
            ("string", Value::String("ab".repeat(20).into())),
            ("number", Value::String("-70000".into())),
            ("list", Value::List(words("0 12 -100 4000 -30000 -8000000 2000000000 -9223372036854775808 a LONG"))),
            ("integers", Value::Set(words("-1 70000"))),
            ("set", Value::Set(words("a"))),
            ("zset", Value::SortedSet(vec![("a".into(), 1.5), ("b".into(), f64::INFINITY)])),
            ("large-zset", Value::SortedSet(vec![(words("LONG").remove(0), -2.0)])),
            ("hash", hash("a 1", &[None])),
            ("large-hash", hash("a LONG", &[None])),
        ] {
            let (key, value) = find(file, name);
            assert_eq!((key.database, key.expires_at, value), (0, (name == "string").then_some(LATER), expected));
        }
        assert_eq!(find(file, "other").0.database, 5);
    }
}

#[test]
fn field_ttls_and_functions_are_read_from_redis_and_valkey() {
    for file in &SAMPLES[1..] {
        assert_eq!(find(file, "ttls").1, hash("a 1 b 2", &[None, Some(LATER)]));
        assert_eq!(find(file, "large-ttls").1, hash("a LONG b 2 c 3", &[None, Some(LATER), Some(LATER + 5)]));
        assert!(matches!(&records(file).0[0].0, Part::Function(source) if source.starts_with(b"#!lua name=l\n")));
    }
}

#[test]
fn stream_keeps_a_pending_id_whose_entry_is_deleted() {
    for (file, counters) in
        SAMPLES.into_iter().zip([(2, Id(0, 0), None)].into_iter().chain(std::iter::repeat((3, Id(2, 0), Some(2)))))
    {
        let Value::Stream(entries, state) = find(file, "stream").1 else { panic!("not a stream") };
        assert_eq!(
            entries,
            [Entry { id: Id(1, 5), words: words("a 1") }, Entry { id: Id(3, 0), words: words("b 3 c 4") }]
        );
        let [group] = &state.groups[..] else { panic!("{state:?}") };
        assert_eq!((state.entries_added, state.max_deleted_id, group.entries_read), counters);
        assert_eq!(
            group.pending,
            [Id(1, 5), Id(2, 0)].map(|id| Pending { id, consumer: 0, delivered_at: 1000, deliveries: 7 })
        );
        assert_eq!((state.last_id, group.last_id, &group.consumers[0].name[..]), (Id(3, 0), Id(2, 0), &b"c"[..]));
    }
}

#[test]
fn payload_has_the_oldest_version_that_holds_it() {
    let version = |file, name| find(file, name).1.dump().iter().rev().nth(9).copied().unwrap();
    assert_eq!(["list", "zset", "stream", "ttls"].map(|name| version(SAMPLES[1], name)), [6, 8, 10, 12]);
    assert_eq!(version(SAMPLES[0], "stream"), 9);
}

#[test]
fn listpack_trailer_may_have_either_length_at_its_boundary() {
    let element = vec![b'a'; 16_378];
    for trailer in [&b"\x00\xff\xff"[..], b"\x7f\xff"] {
        let body = [&b"\x02\x00\xf0\xfa\x3f\x00\x00"[..], &element, trailer, b"\x07\x01\xff"].concat();
        let size = body.len() as u32 + 4;
        let payload =
            with_checksum(&[&b"\x14\x80"[..], &size.to_be_bytes(), &size.to_le_bytes(), &body, b"\x0b\x00"].concat());
        let value = Payload::open(&payload, LIMITS).and_then(fuzzing::read).unwrap();
        assert!(value == Some(Value::Set(vec![element.clone().into(), "7".into()])));
    }
}

#[test]
fn reader_continues_after_a_module_and_an_oversized_value() {
    let module = b"\x07\x01m\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x09\x05\x02ab\x04\0\0\0\0\0\0\0\0\x00";
    let large = [&b"\x01\x01l\x02\x80\x00\x02\x00\x00"[..], &[0; 1 << 17], b"\x01a"].concat();
    let (records, result) =
        records(&with_checksum(&[&b"REDIS0009"[..], module, &large, b"\x00\x01k\x01v\xff"].concat()));
    result.unwrap();
    assert!(matches!(&records[0].0, Part::Module(name, Some(key)) if name == "ReJSON-RL" && key.name == "m"));
    assert_eq!([&records[1].1, &records[2].1], [&None, &Some(Value::String("v".into()))]);
}

#[test]
fn newer_version_is_named() {
    assert!(matches!(records(b"REDIS0016\xff").1, Err(Error::Version(16))));
    assert!(matches!(records(b"VALKEY081\xff").1, Err(Error::Version(81))));
}

#[test]
fn every_truncation_and_every_changed_byte_is_an_error() {
    for file in fuzzing::file_seeds() {
        for at in 0..file.len() {
            assert!(records(&file[..at]).1.is_err());
            let mut changed = file.clone();
            changed[at] ^= 1 << (at % 8);
            assert!(records(&changed).1.is_err(), "byte {at}");
            fuzzing::file(&changed);
        }
    }
}

#[test]
fn entry_with_too_many_fields_is_refused() {
    let entry = Entry { id: Id(1, 0), words: vec![Bytes::new(); (1 << 20) + 2] };
    let dumped = Value::Stream(vec![entry], StreamState { last_id: Id(1, 0), ..StreamState::default() }).dump();
    let payload = Payload::open(&dumped, Limits { string_bytes_max: dumped.len(), ..LIMITS }).unwrap();
    assert!(matches!(payload.read(|_| Ok(())), Err(Error::TooLarge(_))));
}

#[test]
fn types_from_redis_8_are_read_or_named() {
    for file in &SAMPLES[3..] {
        assert!(matches!(find(file, "idempotent").1, Value::Stream(entries, _) if entries.len() == 2));
        assert!(records(file).0.iter().any(|(part, _)| matches!(part, Part::Module(name, _) if name == "vectorset")));
    }
    let Value::Stream(_, state) = find(SAMPLES[4], "released").1 else { panic!("not a stream") };
    let group = &state.groups[0];
    assert_eq!(Vec::from_iter(group.pending.iter().map(|it| group.consumers[it.consumer].name.clone())), ["", "c"]);
    assert_eq!(records(SAMPLES[4]).0.iter().filter(|(part, _)| matches!(part, Part::Array(_))).count(), 2);
}

#[test]
fn opcodes_before_a_key_keep_its_deadline() {
    let file =
        with_checksum(b"REDIS0013\xfd\x01\0\0\0\x6b\x41\x00\xf3\x01name\x05\x01x\x00\x00\x01a\x01v\x00\x01b\x01v\xff");
    let (parts, result) = records(&file);
    result.unwrap();
    assert!(
        matches!(&parts[..], [(Part::AnnotatedKey(key, _), _), (Part::Key(..), _)] if key.expires_at == Some(1000))
    );
}

#[test]
fn compact_hashes_are_read_in_every_form() {
    let expected = Some(hash("age 3 name Rex", &[None, None]));
    let (parts, result) = records(&fuzzing::compact_file());
    result.unwrap();
    assert_eq!(Vec::from_iter(parts.into_iter().map(|(_, value)| value)), vec![expected.clone(); 6]);
    for (at, (tag, value)) in fuzzing::compact_hashes().into_iter().enumerate() {
        let body = [&[tag], &value[..], b"\x0f\x00"].concat();
        for payload in [with_checksum(&body), [&body[..], &[0; 8]].concat()] {
            let read = Payload::open(&payload, LIMITS).and_then(fuzzing::read);
            // A payload has no templates to refer to.
            assert_eq!(read.ok(), (at < 4).then(|| expected.clone()));
        }
    }
    assert!(matches!(Payload::open(b"\x00\x01v\x0a\x00\0\0\0\0\0\0\0\0", LIMITS), Err(Error::Checksum)));
}

#[test]
fn hash_templates_are_checked_and_limited() {
    let read = |body: &[u8]| records(&with_checksum(&[b"REDIS0015", body, b"\xff"].concat())).1;
    let surplus_value = [&b"\xf2\x07\x01\x01a\x1e\x01k"[..], &fuzzing::compact_hashes()[4].1].concat();
    for body in [&b"\xf2\x00\x00"[..], b"\xf2\x00\x01\x01a\xf2\x00\x01\x01b", b"\x1f\x01k\x02", &surplus_value] {
        assert!(matches!(read(body), Err(Error::Invalid("hash template"))), "{body:?}");
    }
    let many: Vec<u8> = (0..1000_u16).flat_map(|id| [0xf2, 0x40 | (id >> 8) as u8, id as u8, 1, 0]).collect();
    assert!(matches!(read(&many), Err(Error::TooLarge(_))));
}
