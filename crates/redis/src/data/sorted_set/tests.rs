//! Compares sorted sets with a model. In this build, a few dozen members already need a deep index.

use std::collections::BTreeMap;

use coracle_level::{Expiry, MemoryKv, procedure::Effect, store::Kv};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::*;
use crate::data::{Clock, Kind, LocalSource, Settings, keys, rank_index::Node};

const KEY: Bytes = Bytes::from_static(b"z");

type Model = BTreeMap<Bytes, Score>;

fn with_db(test: impl FnOnce(&mut Db<'_>)) {
    let kv = MemoryKv::new();
    let state = kv.replica().unwrap().state();
    let clock = Clock::default();
    let source = LocalSource { state: &*state, at: None, remote: None };
    let settings = Settings::new(&source, &clock);
    test(&mut Db::new(settings, 0));
}

/// Sets or removes members in one command.
fn write(db: &mut Db<'_>, model: &mut Model, writes: impl IntoIterator<Item = (Bytes, Option<Score>)>) {
    db.begin_command();
    let mut set = SortedSet::open(db, &KEY).unwrap().unwrap_or_else(|| SortedSet::create(db, &KEY).unwrap());
    for (name, score) in writes {
        let old = set.score(db, &name).unwrap();
        match (old, score) {
            (_, Some(score)) => set.put(db, &name, old, score).unwrap(),
            (Some(old), None) => set.remove(db, &name, old).unwrap(),
            (None, None) => {}
        }
        assert_eq!(old, if let Some(score) = score { model.insert(name, score) } else { model.remove(&name) });
    }
    set.save(db).unwrap();
}

/// Checks the index and some random queries. Returns the number of index nodes.
fn check(db: &mut Db<'_>, model: &Model, random: &mut fastrand::Rng) -> u64 {
    let Some(set) = SortedSet::open(db, &KEY).unwrap() else {
        assert!(model.is_empty());
        return 0;
    };
    let by_name: Vec<Member> = model.clone().into_iter().collect();
    let mut sorted = by_name.clone();
    let len = model.len();
    sorted.sort_by_key(|(_, score)| *score);
    assert_eq!(set.len(), len as u64);
    for reverse in [false, true] {
        let directed = |mut members: Vec<Member>| {
            if reverse {
                members.reverse();
            }
            members
        };
        let (all, [one, other]) = (directed(sorted.clone()), [(); 2].map(|()| random.usize(..len)));
        let ((low, min), (high, max)) = (all[one].clone(), all[other].clone());
        assert_eq!(set.rank(db, &low, min, reverse).unwrap(), one as u64);
        let slice = set.slice(db, one as u64..other as u64, reverse).unwrap();
        assert_eq!(slice, all.get(one..other).unwrap_or_default());

        let scores = sorted.iter().filter(|(_, score)| min <= *score && *score <= max).cloned().collect();
        let names = by_name.iter().filter(|(name, _)| low < *name && *name <= high).cloned().collect();
        for (span, members) in [
            (Span::scores(Bound::Included(min), Bound::Included(max)), directed(scores)),
            (Span::names(NameCut::After(low), NameCut::After(high)), directed(names)),
            (Span::names(NameCut::Lowest, NameCut::Highest), directed(by_name.clone())),
        ] {
            assert_eq!(set.count(db, &span).unwrap(), members.len() as u64);
            let offset = random.usize(..members.len() + 5);
            let found = set.scan(db, &span, reverse, offset as u64, 1).unwrap().take(db, u64::MAX).unwrap();
            assert_eq!(found, members.get(offset..).unwrap_or_default());
        }
    }
    let mut ranks: Vec<u64> = (0..8).map(|_| random.u64(..len as u64)).collect();
    ranks.sort_unstable();
    let expected: Vec<Member> = ranks.iter().map(|rank| sorted[*rank as usize].clone()).collect();
    assert_eq!(set.select(db, &ranks).unwrap(), expected);

    let nodes = Index::open(db, &set.collection).unwrap().map_or(0, |index| index.verify(db));
    assert_eq!(set.collection.index().scan("n".."o", false).skip(db, u64::MAX).unwrap(), nodes);
    nodes
}

fn numbered(numbers: Range<u32>, score: impl Fn(u32) -> Option<u32>) -> Vec<(Bytes, Option<Score>)> {
    numbers.map(|number| (format!("{number:03}").into(), score(number).map(|it| Score::new(it.into())))).collect()
}

/// Stores a sorted set as cluster format 3 did: a marker, the element rows and their count, but no index.
fn write_first_layout(db: &mut Db<'_>, model: &Model) {
    let prefix = keys::first_layout_prefix(Kind::SortedSet, &KEY);
    let put = |db: &mut Db<'_>, key: Bytes, value| db.write_row(key, Effect::Put(value, Expiry::Never)).unwrap();
    put(db, KEY, Kind::SortedSet.marker());
    put(db, prefix.into(), "0".into());
    let mut set = SortedSet::open(db, &KEY).unwrap().unwrap();
    model.iter().for_each(|(name, score)| set.put(db, name, None, *score).unwrap());
    set.collection.elements().put(db, b"", model.len().to_string()).unwrap();
}

#[test]
fn first_write_after_the_upgrade_builds_the_index() {
    with_db(|db| {
        let mut model = Model::new();
        let mut random = fastrand::Rng::with_seed(1);
        model.extend(numbered(0..100, |number| Some(number % 7)).into_iter().map(|(name, it)| (name, it.unwrap())));
        write_first_layout(db, &model);
        assert_eq!(check(db, &model, &mut random), 0);
        write(db, &mut model, []);
        assert!(check(db, &model, &mut random) > 1);
        write(db, &mut model, numbered(1..100, |_| None));
        assert_eq!(check(db, &model, &mut random), 0);
    });
}

#[test]
fn cost_of_ranks_and_writes_grows_with_the_logarithm() {
    let cost = |len: u32| {
        let mut cost = 0;
        with_db(|db| {
            let mut model = Model::new();
            write(db, &mut model, numbered(0..len, Some));
            let before = db.spent();
            let middle = u64::from(len / 2);
            let set = SortedSet::open(db, &KEY).unwrap().unwrap();
            let (name, score) = set.slice(db, middle..middle + 1, false).unwrap().remove(0);
            assert_eq!(set.rank(db, &name, score, false).unwrap(), middle);
            write(db, &mut model, [(name, None)]);
            cost = db.spent() - before;
        });
        cost
    };
    assert!(cost(10_000) < 3 * cost(100));
}

#[test]
fn long_common_prefixes_fit_into_nodes() {
    with_db(|db| {
        let mut model = Model::new();
        let mut random = fastrand::Rng::with_seed(1);
        for number in 0..40 {
            write(db, &mut model, [(format!("{number:09000}").into(), Some(Score::new(0.0)))]);
        }
        assert!(check(db, &model, &mut random) > 1);
    });
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn index_agrees_with_a_model(
        commands in vec((0..150_u32, prop_oneof![1..3_u32, 1..120_u32], any::<bool>()), 1..25),
        scores in prop_oneof![Just(1_u32), Just(5), Just(1000)],
        seed: u64,
    ) {
        with_db(|db| {
            let mut model = Model::new();
            let mut random = fastrand::Rng::with_seed(seed);
            for (first, count, is_put) in commands {
                let step = random.u32(..1000);
                let score = |number| is_put.then_some(number * step % scores);
                write(db, &mut model, numbered(first..first + count, score));
                assert!(check(db, &model, &mut random) > 0 || model.len() as u64 <= BUCKET_MAX);
            }
        });
    }

    #[test]
    fn any_bytes_decode_to_a_node_that_survives_encoding(value in vec(prop_oneof![4 => Just(0_u8), 1 => 0..4_u8], 0..40)) {
        if let Some(node) = Node::decode(value.clone().into()) {
            prop_assert_eq!(node.encode(), value);
        }
    }
}
