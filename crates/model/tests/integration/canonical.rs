//! Tests of the canonical form: equal states behave equally, and many states are equal.

use std::{
    collections::{HashMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
};

use coracle_model::{Action, Limits, Scope, Settings, World, check};
use stateright::Model;

/// Number of states that are visited in each scope, unless `CORACLE_TEST_FACTOR` multiplies it.
const STATES: usize = 500;

fn fingerprint(world: &World) -> u64 {
    let mut hasher = DefaultHasher::new();
    world.hash(&mut hasher);
    hasher.finish()
}

/// Returns the possible next worlds, sorted by their canonical forms.
fn next(settings: &Settings, world: &World) -> Vec<(u64, Action, World)> {
    let mut actions = Vec::new();
    settings.actions(world, &mut actions);
    let of = |action| settings.next_state(world, action).map(|next| (fingerprint(&next), action, next));
    let mut all: Vec<_> = actions.into_iter().filter_map(of).collect();
    all.sort_by_key(|(form, ..)| *form);
    all
}

/// Visits a part of a scope. Whenever it reaches a known state by another path, it compares the possible next states.
/// Returns the number of such cases.
fn compare_successors(scope: Scope, states_max: usize) -> usize {
    let settings = Settings::from(scope);
    let mut seen: HashMap<u64, Vec<u64>> = HashMap::new();
    let mut open: VecDeque<(u64, World)> =
        settings.init_states().into_iter().map(|world| (fingerprint(&world), world)).collect();
    let mut repeated = 0;
    while let Some((form, world)) = open.pop_front()
        && seen.len() < states_max
    {
        let following = next(&settings, &world);
        let forms: Vec<u64> = following.iter().map(|(form, ..)| *form).collect();
        if let Some(known) = seen.get(&form) {
            repeated += 1;
            assert_eq!(*known, forms, "{}: equal states behave differently: {world:#?}", settings.scope.name);
            continue;
        }
        seen.insert(form, forms);
        open.extend(following.into_iter().map(|(form, _, world)| (form, world)));
    }
    repeated
}

#[test]
fn c25_equal_states_have_equal_successors() {
    let factor: usize = std::env::var("CORACLE_TEST_FACTOR")
        .map_or(1, |factor| factor.parse().expect("CORACLE_TEST_FACTOR is a number"));
    let states = STATES * factor;
    for scope in Scope::all() {
        let name = scope.name;
        let repeated = compare_successors(scope, states);
        assert!(repeated > states / 20, "{name}: only {repeated} states were reached again");
    }
}

#[test]
fn c25_canonical_form_merges_equivalent_states() {
    let count = |is_naive| {
        let scope = Scope { depth_max: Some(20), ..Scope::membership() };
        check(Settings { is_naive, ..scope.into() }, &Limits { threads: 1, ..Limits::default() }, |_| {}).states
    };
    let (naive, canonical) = (count(true), count(false));
    assert!(canonical * 2 < naive, "{naive} complete states, {canonical} canonical ones");
}
