//! Random numbers that a seed reproduces.

use std::{
    env,
    hash::{BuildHasher, RandomState},
};

use coracle_core::Rng;

/// Random number generator whose seed comes from the environment.
#[derive(Debug)]
pub struct SeededRng(Rng);

impl SeededRng {
    /// Takes the seed from `CORACLE_SEED`, or draws a new one. Prints it, so that a failed test can be repeated.
    ///
    /// # Panics
    /// Panics if `CORACLE_SEED` is not a number.
    #[allow(clippy::print_stderr, reason = "the seed is necessary to repeat a failure")]
    pub fn from_env() -> SeededRng {
        let seed = env::var("CORACLE_SEED")
            .map_or_else(|_| RandomState::new().hash_one(0), |seed| seed.parse().expect("CORACLE_SEED is a number"));
        eprintln!("CORACLE_SEED={seed}");
        SeededRng(Rng::new(seed))
    }

    /// Returns another generator, whose seed is the next number of this one.
    pub fn fork(&mut self) -> SeededRng {
        SeededRng(Rng::new(self.0.next_u64()))
    }

    /// Returns the next number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.below(end as u64) as usize
    }
}
