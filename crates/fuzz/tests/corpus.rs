//! Runs all targets on their corpus, and on mutations of it.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use coracle_core::Rng;
use coracle_fuzz::{TARGETS, Target, find};
use coracle_test_scope::quick_or_full;

/// Number of mutations for each target, unless `CORACLE_TEST_FACTOR` multiplies it.
const MUTATIONS: u64 = 500;
/// The same for a target in [`SLOW`].
const SLOW_MUTATIONS: u64 = 50;
/// Targets that run a cluster or open a store for each input.
const SLOW: [&str; 6] = ["core_cluster", "core_hostile", "file_log", "file_records", "file_recovery", "sled_log"];

fn folder(target: &Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target.name)
}

/// Returns the files of a target, sorted.
fn corpus(target: &Target) -> Vec<(PathBuf, Vec<u8>)> {
    let files = fs::read_dir(folder(target)).unwrap_or_else(|error| panic!("{}: {error}", target.name));
    let mut paths: Vec<PathBuf> = files.map(|file| file.expect("an entry").path()).collect();
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), fs::read(path).expect("a seed"))).collect()
}

fn assert_passes(target: &Target, input: &str, data: &[u8]) {
    let result = catch_unwind(AssertUnwindSafe(|| (target.body)(data)));
    assert!(result.is_ok(), "{} fails with {input}: {:?}", target.name, data.escape_ascii().to_string());
}

#[test]
fn every_target_passes_its_corpus() {
    for target in TARGETS {
        for (path, data) in corpus(target) {
            assert_passes(target, &path.display().to_string(), &data);
        }
    }
}

/// Runs a small fuzzer with a fixed seed.
#[test]
fn every_target_passes_mutations_of_its_corpus() {
    let factor: u64 = std::env::var("CORACLE_TEST_FACTOR")
        .map_or(1, |factor| factor.parse().expect("CORACLE_TEST_FACTOR is a number"));
    for target in TARGETS {
        let corpus = corpus(target);
        let mut rng = Rng::new(7);
        let mutations = if SLOW.contains(&target.name) { SLOW_MUTATIONS } else { MUTATIONS };
        for round in 0..mutations * factor / quick_or_full(5, 1) {
            let (path, data) = &corpus[rng.below(corpus.len() as u64) as usize];
            let mutated = mutate(data, &mut rng);
            assert_passes(target, &format!("mutation {round} of {}", path.display()), &mutated);
        }
    }
}

/// Makes one to three random changes.
fn mutate(data: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut out = data.to_vec();
    for _ in 0..=rng.below(3) {
        let at = rng.below(out.len() as u64 + 1) as usize;
        let other = [0, 1, 0x7f, 0x80, 0xff, rng.next_u64() as u8][rng.below(6) as usize];
        match rng.below(5) {
            0 => out.truncate(at),
            1 => out.insert(at, other),
            2 if at < out.len() => drop(out.remove(at)),
            3 if at < out.len() => out[at] = other,
            _ if at < out.len() => out[at] ^= 1 << rng.below(8),
            _ => out.push(other),
        }
    }
    out
}

#[test]
fn corpus_contains_all_seeds_and_stays_small() {
    let mut bytes = 0;
    for target in TARGETS {
        let corpus = corpus(target);
        bytes += corpus.iter().map(|(_, data)| data.len()).sum::<usize>();
        for (number, seed) in (target.seeds)().iter().enumerate() {
            let is_there = corpus.iter().any(|(_, data)| data == seed);
            assert!(is_there, "{}: seed {number} is missing: cargo run -p coracle-fuzz -- seeds", target.name);
        }
    }
    assert!(bytes < 300 << 10, "the corpus has {bytes} bytes");
}

/// Each target has its own binary, in a separate workspace.
#[test]
fn every_target_has_a_binary() {
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz");
    let manifest = fs::read_to_string(fuzz.join("Cargo.toml")).unwrap();
    for target in TARGETS {
        let path = format!("fuzz_targets/{}.rs", target.name);
        assert!(manifest.contains(&format!("path = \"{path}\"")), "{path} is not in fuzz/Cargo.toml");
        let code = fs::read_to_string(fuzz.join(&path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert!(code.contains(&format!("run(\"{}\", data)", target.name)), "{path} runs another target");
    }
    assert!(TARGETS.is_sorted_by_key(|target| target.name));
    assert!(SLOW.iter().all(|name| find(name).is_some()));
    assert!(find("none").is_none());
}
