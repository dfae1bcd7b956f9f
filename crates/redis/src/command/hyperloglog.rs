//! HyperLogLog commands.
//!
//! A sketch is a string in Redis's format, so it can be copied to and from Redis: `HYLL`, the encoding, three unused
//! bytes, a cached count (u64), and the registers. The dense encoding packs them into 6 bits each, lowest first. The
//! sparse encoding has runs: `00xxxxxx` and `01xxxxxx xxxxxxxx` of zeros, and `1vvvvvxx` of a value.

use bytes::Bytes;
use coracle_level::Expiry;

use super::{Arguments, Keys, Outcome, Spec};
use crate::{
    data::{Db, Result},
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("pfadd", -2, Keys::ONE, pfadd),
    Spec::read("pfcount", -2, Keys::ALL, pfcount),
    Spec::write("pfmerge", -2, Keys::ALL, pfmerge),
];

/// Number of hash bits that select a register.
const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// Number of hash bits in which leading zeros are counted.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const HASH_SEED: u64 = 0xadc8_3b19;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// Maximum size of the sparse encoding, and the largest register value that it can hold.
const SPARSE_MAX: (usize, u8) = (2984, 32);
/// The header after the encoding. Its last bit marks the cached count as outdated, so counting never writes.
const HEADER_END: [u8; 11] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x80];

#[derive(Clone, Debug, PartialEq)]
struct Sketch(Vec<u8>);

impl Sketch {
    fn new() -> Sketch {
        Sketch(vec![0; REGISTERS])
    }

    fn read(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Sketch>> {
        db.spend(8 * REGISTERS)?;
        Ok(db.string(key)?.map(|value| Sketch::decode(&value)).transpose()?)
    }

    fn write(&self, db: &mut Db<'_>, key: &Bytes) -> Result<()> {
        db.set_string(key, self.encode(), Expiry::Keep)?;
        db.notify(b'$', "pfadd", key);
        Ok(())
    }

    fn decode(value: &[u8]) -> std::result::Result<Sketch, Reply> {
        match value.strip_prefix(b"HYLL").and_then(|rest| rest.split_at_checked(1 + HEADER_END.len())) {
            Some(([DENSE, ..], body)) if body.len() == DENSE_BYTES => {
                let unpack = |[a, b, c]: &[u8; 3]| {
                    [0, 6, 12, 18].map(|at| (u32::from_le_bytes([*a, *b, *c, 0]) >> at) as u8 & 63)
                };
                Ok(Sketch(body.as_chunks().0.iter().flat_map(unpack).collect()))
            }
            Some(([SPARSE, ..], body)) => {
                Sketch::decode_runs(body).ok_or_else(|| Reply::error("INVALIDOBJ Corrupted HLL object detected"))
            }
            _ => Err(Reply::error("WRONGTYPE Key is not a valid HyperLogLog string value.")),
        }
    }

    fn decode_runs(mut runs: &[u8]) -> Option<Sketch> {
        let mut registers = Vec::with_capacity(REGISTERS);
        while let Some(&first) = runs.split_off_first() {
            let (value, more) = match first {
                0x80.. => ((first >> 2 & 31) + 1, usize::from(first & 3)),
                0x40.. => (0, usize::from(first & 63) << 8 | usize::from(*runs.split_off_first()?)),
                _ => (0, usize::from(first)),
            };
            registers.resize(Some(registers.len() + more + 1).filter(|len| *len <= REGISTERS)?, value);
        }
        (registers.len() == REGISTERS).then_some(Sketch(registers))
    }

    fn encode(&self) -> Vec<u8> {
        let pack = |four: &[u8; 4]| {
            let [a, b, c, _] = four.iter().rfold(0, |sum, register| sum << 6 | u32::from(*register)).to_le_bytes();
            [a, b, c]
        };
        let dense = || (DENSE, self.0.as_chunks().0.iter().flat_map(pack).collect());
        let (encoding, body) = self.encode_runs().map_or_else(dense, |runs| (SPARSE, runs));
        [b"HYLL", &[encoding][..], &HEADER_END, &body].concat()
    }

    fn encode_runs(&self) -> Option<Vec<u8>> {
        let mut runs = Vec::new();
        for run in self.0.chunk_by(|one, other| one == other) {
            match (run[0], run.len() - 1) {
                (value, _) if value > SPARSE_MAX.1 || runs.len() > SPARSE_MAX.0 => return None,
                (0, more @ ..64) => runs.push(more as u8),
                (0, more) => runs.extend([0x40 | (more >> 8) as u8, more as u8]),
                (value, _) => runs.extend(run.chunks(4).map(|part| 0x80 | (value - 1) << 2 | (part.len() - 1) as u8)),
            }
        }
        (runs.len() <= SPARSE_MAX.0).then_some(runs)
    }

    /// Returns whether a register has changed.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur2::murmur64a(element, HASH_SEED);
        let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
        let register = &mut self.0[hash as usize % REGISTERS];
        let is_higher = rank > *register;
        *register = rank.max(*register);
        is_higher
    }

    /// Returns the union of the sketches at these keys.
    fn union(db: &mut Db<'_>, keys: &[Bytes]) -> Result<Sketch> {
        let mut union = Sketch::new();
        for key in keys {
            let Some(sketch) = Sketch::read(db, key)? else { continue };
            union.0.iter_mut().zip(sketch.0).for_each(|(register, other)| *register = other.max(*register));
        }
        Ok(union)
    }

    /// Estimates the number of elements, as in Otmar Ertl's "New cardinality estimation algorithms for HyperLogLog
    /// sketches" (2017).
    fn count(&self) -> i64 {
        let mut histogram = [0.0; 64];
        let registers = REGISTERS as f64;
        self.0.iter().for_each(|register| histogram[usize::from(*register)] += 1.0);
        let saturated = registers * tau(1.0 - histogram[RANK_BITS + 1] / registers);
        let sum = histogram[1..=RANK_BITS].iter().rfold(saturated, |sum, count| (sum + count) / 2.0);
        let sum = sum + registers * sigma(histogram[0] / registers);
        (registers * registers / (2.0 * std::f64::consts::LN_2 * sum)).round() as i64
    }
}

/// Ertl's correction for registers that are still zero.
fn sigma(share: f64) -> f64 {
    if share == 1.0 {
        return f64::INFINITY;
    }
    let terms = (0..64).scan(share, |power, step| {
        *power *= *power;
        Some(*power * 2_f64.powi(step))
    });
    terms.fold(share, |sum, term| sum + term)
}

/// Ertl's correction for registers that are saturated.
fn tau(share: f64) -> f64 {
    let terms = (1..64).scan(share, |root, step| {
        *root = root.sqrt();
        Some((1.0 - *root).powi(2) / 2_f64.powi(step))
    });
    terms.fold(1.0 - share, |sum, term| sum - term) / 3.0
}

fn pfadd(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let found = Sketch::read(db, key)?;
    let mut is_changed = found.is_none();
    let mut sketch = found.unwrap_or_else(Sketch::new);
    for element in args.rest() {
        is_changed |= sketch.add(element);
    }
    if is_changed {
        sketch.write(db, key)?;
    }
    Ok(is_changed.into())
}

fn pfcount(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::Integer(Sketch::union(db, args.rest())?.count()))
}

fn pfmerge(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Sketch::union(db, args.peek())?.write(db, args.word()?)?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sketch_survives_both_encodings_and_estimates_within_its_error() {
        let mut sketch = Sketch::new();
        let mut added = 0;
        for (count, encoding) in [(0, SPARSE), (100, SPARSE), (20_000, DENSE)] {
            (added..count).for_each(|number: i64| _ = sketch.add(&number.to_le_bytes()));
            added = count;
            assert_eq!(sketch.encode()[4], encoding);
            assert_eq!(Sketch::decode(&sketch.encode()), Ok(sketch.clone()));
            assert!((sketch.count() - count).abs() <= count / 30, "{} for {count}", sketch.count());
        }
    }

    proptest! {
        #[test]
        fn any_runs_decode_to_a_whole_sketch_or_are_rejected(runs: Vec<u8>) {
            prop_assert!(Sketch::decode_runs(&runs).is_none_or(|sketch| sketch.0.len() == REGISTERS));
        }
    }
}
