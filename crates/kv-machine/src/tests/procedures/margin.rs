//! Tests the margin above the quota.

use coracle_kv::{
    collection::PACKED,
    procedure::{Margin, Patch},
};

use super::*;
use crate::command::encode_quota;

const MIB: usize = 1 << 20;

/// Returns effects that add exactly this many bytes under a one-byte key.
fn grow(name: &'static str, bytes: usize, margin: Margin) -> WriteRequest {
    WriteRequest::Effects(Box::new(Effects::put(name.into(), vec![0; bytes - 1].into(), Expiry::Never).within(margin)))
}

fn fits(machine: &mut LevelMachine, request: WriteRequest) -> bool {
    update(machine, request).inspect_err(|error| assert!(matches!(error, Error::QuotaExceeded { .. }))).is_ok()
}

fn with_quota(format: u32, quota: usize) -> LevelMachine {
    let mut machine = in_format(format);
    run(&mut machine, vec![Entry::command(encode_quota(Some(quota as u64)))]);
    machine
}

#[test]
fn c30_margin_has_two_exact_bounds() {
    let mut machine = with_quota(15, 10);
    for (margin, bytes, names) in [(Margin::None, 10, "a"), (Margin::Half, MIB, "bc"), (Margin::Full, MIB, "de")] {
        for at in 0..names.len() {
            assert!(fits(&mut machine, grow(&names[at..=at], bytes, margin)), "{margin:?}");
        }
        assert!(!fits(&mut machine, grow("z", 1, margin)), "{margin:?}");
    }
    let rooms =
        |machine: &LevelMachine| [Margin::None, Margin::Half, Margin::Full].map(|it| machine.procedures().room(it));
    assert_eq!(rooms(&machine), [0; 3]);
    assert_eq!(rooms(&with_quota(15, 160 * MIB)).map(|room| room >> 20), [160, 165, 170]);
}

#[test]
fn c26_margin_does_not_exist_in_format_9() {
    let mut machine = with_quota(9, 10);
    assert!(!machine.procedures().has_margin() && !fits(&mut machine, grow("a", 11, Margin::Full)));
    run(&mut machine, vec![membership(15)]);
    assert!(machine.procedures().has_margin() && fits(&mut machine, grow("a", 11, Margin::Full)));
}

#[test]
fn c30_transaction_cannot_claim_the_margin() {
    let WriteRequest::Effects(marked) = grow("a", 11, Margin::Full) else { unreachable!() };
    assert_eq!(marked.writes[1], (key("!redis!q2"), Effect::Release));
    let imitation = steps(vec![Step::put("a", vec![0; 10]), Step::del("!redis!q2")]);
    assert!(!fits(&mut with_quota(15, 10), imitation));
}

#[test]
fn c30_effects_with_a_margin_use_that_of_the_disk_reserve() {
    let class = |request| growth(&encode_update(&request, None));
    assert_eq!(class(grow("a", 100, Margin::None)), Growth::Any);
    assert_eq!([Margin::Half, Margin::Full].map(|margin| class(grow("a", 100, margin))), [Growth::Small; 2]);
    let patched = effects_with(Vec::new(), |effects| {
        effects.patches.push(Patch { key: key("a"), at: 0, bytes: key("b") });
        *effects = effects.clone().within(Margin::Half);
    });
    assert_eq!(class(patched), Growth::Small);
}

#[test]
fn c30_growing_edit_counts_like_a_put_of_its_head() {
    let class = |effect, removals, margin| {
        let deletes = (0..removals).map(|number| (element("b", 1, number), Effect::Delete));
        let request = effects_with(deletes.chain([(key("a"), effect)]).collect(), |it| *it = it.clone().within(margin));
        growth(&encode_update(&request, None))
    };
    for margin in [Margin::None, Margin::Half, Margin::Full] {
        for (bytes, removals) in [(1, 0), (1, 1), (10_000, 1)] {
            let put = Effect::Put([PACKED, &vec![0; bytes]].concat().into(), Expiry::Keep);
            let edit = Effect::Edit(vec![Splice::new(0..0, vec![0; bytes].into()).unwrap()], Expiry::Keep);
            assert_eq!(class(edit, removals, margin), class(put, removals, margin), "{margin:?} {bytes} {removals}");
        }
    }
}

#[test]
fn store_is_full_until_the_refused_write_would_fit() {
    let mut machine = with_quota(15, 100);
    let mut is_full_after = |request| {
        fits(&mut machine, request);
        machine.size().get().unwrap().is_full
    };
    assert!(!is_full_after(grow("a", 1000, Margin::None)), "the store is empty");
    assert!(!is_full_after(grow("a", 80, Margin::None)));
    assert!(is_full_after(grow("b", 30, Margin::None)));
    assert!(is_full_after(grow("c", 5, Margin::None)), "a small write changes nothing");
    assert!(!is_full_after(grow("a", 65, Margin::None)));
    assert!(!is_full_after(grow("a", 80, Margin::None)), "the refusal is forgotten");
    assert!(is_full_after(grow("a", 95, Margin::None)));
}
