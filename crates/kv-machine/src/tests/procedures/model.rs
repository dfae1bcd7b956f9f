//! Random logs with collections, which must give the same state on every replica, and leave no garbage.

use std::collections::BTreeMap;

use coracle_core::Rng;
use coracle_kv::collection::{owner, space};

use super::{garbage::settle, *};

const KEYS: [&str; 4] = ["a", "b", "!redis!d2:a", "!a"];

/// Generates a log that writes elements only together with their head, and never reuses a removed version.
struct Workload {
    rng: Rng,
    now: u64,
    version: u64,
    /// Element count for each collection, by row prefix.
    lens: BTreeMap<Vec<u8>, usize>,
}

impl Workload {
    fn below(&mut self, end: u64) -> u64 {
        self.rng.next_u64() % end
    }

    fn expiry(&mut self) -> Expiry {
        let ttl = Expiry::After(Duration::from_millis(1 + self.below(300)));
        [Expiry::Never, Expiry::Keep, ttl][self.below(3) as usize]
    }

    fn create(&mut self, name: &str, holder: Bytes) -> Vec<(Bytes, Effect)> {
        self.version += 1;
        // With large values, a few rows fill a step.
        let len = self.below(8) as usize;
        let value = Bytes::from(vec![0; [1, 200_000][self.below(2) as usize]]);
        self.lens.insert(elements_prefix(name.as_bytes(), self.version), len);
        let mut writes: Vec<_> = (0..len).map(|at| set(element(name, self.version, at), value.clone())).collect();
        writes.push((holder, Effect::Put(head(self.version), self.expiry())));
        writes
    }

    fn entry(&mut self) -> Entry {
        let name = KEYS[self.below(4) as usize];
        let plain = |op| Entry::command(encode_command(&txn(vec![op])));
        match self.below(12) {
            0..3 => entry(&effects(self.create(name, key(name)))),
            3 => entry(&effects(self.create(name, guard(name)))),
            4 => {
                // The guard hands its elements over, if it holds the newest collection.
                let expected =
                    Expected { key: guard(name), value: Some(fingerprint(&head(self.version))), expiry: None };
                let writes = vec![set(name, head(self.version)), (guard(name), Effect::Release)];
                entry(&effects_with(writes, |effects| effects.expected = vec![expected]))
            }
            5 => plain(put(name, "string")),
            6 => plain(Op::Delete { key: key(name) }),
            7 => entry(&steps(vec![Step::Expire { key: key(name), expiry: self.expiry() }])),
            8 => entry(&steps(vec![Step::clear("a"..)])),
            9 => entry(&WriteRequest::Pin { hold: Duration::from_millis(200), revision: None }),
            _ => {
                self.now += self.below(200);
                Entry::time(LogTime::from_millis(self.now))
            }
        }
    }
}

fn check_key_counts(machine: &LevelMachine) {
    let state = machine.procedures();
    let mut counts = [KeyCount::default(); 3];
    for row in layout::RowScan::new(&*machine.kv, layout::all(layout::DATA)) {
        let key = row.unwrap().0.slice(1..);
        if let Some(space) = space(&key) {
            counts[space].keys += 1;
            counts[space].expiring += u64::from(state.get(&key, None).unwrap().unwrap().expiry != Expiry::Never);
        }
    }
    assert_eq!([0, 1, 2].map(|space| state.key_count(space).unwrap()), counts);
}

/// Returns the digest that replicas compare.
fn digest(machine: &LevelMachine) -> u128 {
    let mut source = machine.source().with_digest();
    while source.read(1 << 20).unwrap().is_some() {}
    source.digest().unwrap()
}

#[test]
fn c7_collections_survive_crashes_snapshots_and_any_batching() {
    for seed in 0..6 {
        let mut workload = Workload { rng: Rng::new(seed), now: 0, version: 0, lens: BTreeMap::new() };
        let mut log = vec![membership(3), entry(&steps(vec![Step::put("a", "old")])), membership(9)];
        log.extend((0..60).map(|_| workload.entry()));

        // Snapshots are read late, so that the queue moves on meanwhile.
        let store = Arc::new(Recording::new(MapStore::new()));
        let mut machine = open(store.clone());
        let mut snapshots = Vec::new();
        let mut replies = Vec::new();
        for entries in log.chunks(3 + seed as usize) {
            replies.extend(run(&mut machine, entries.to_vec()));
            check_key_counts(&machine);
            if seed % 2 == 0 && workload.below(4) == 0 {
                snapshots.push((machine.applied, machine.snapshot().unwrap()));
            }
        }
        let mut replicas: Vec<_> =
            store.boundaries().into_iter().map(|map| open(Arc::new(MapStore::from(map)))).collect();
        replicas.retain(|_| workload.below(3) == 0);
        for (index, mut source) in snapshots {
            let mut replica = open(Arc::new(Recording::volatile(MapStore::new())));
            install(&mut replica, index, &read_all(&mut *source, 1 << 20)).unwrap();
            replicas.push(replica);
        }
        replicas.push(open(Arc::new(Recording::without_updates(MapStore::new()))));
        let expected = digest(&machine);
        for mut replica in replicas {
            let start = replica.applied.0 as usize;
            let own: Vec<_> = log[start..].iter().flat_map(|entry| run(&mut replica, vec![entry.clone()])).collect();
            assert!(replies.ends_with(&own) && digest(&replica) == expected, "seed {seed}, from {start}");
        }

        settle(&mut machine);
        check_key_counts(&machine);
        let rows = scan_all(&mut machine, None);
        let owned =
            |(row, value): &(Bytes, Bytes)| Some(elements_prefix(owner(row)?, CollectionHead::parse(value)?.version));
        let live: Vec<_> = rows.iter().filter_map(owned).collect();
        for (prefix, len) in &workload.lens {
            let found = rows.iter().filter(|(row, _)| row.starts_with(prefix)).count();
            assert_eq!(found, if live.contains(prefix) { *len } else { 0 }, "seed {seed}");
        }
        assert_eq!(machine.size.total(), Some(rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()));
    }
}
