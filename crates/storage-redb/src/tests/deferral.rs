//! Value log collection yields to stalled writes, within limits.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use coracle_core::Index;
use coracle_storage::KvStore;
use coracle_wait::wait_until;

use super::{
    GROUP,
    disk::SimDisk,
    put,
    values::{delete, fill, first_bytes, segment_bytes},
};
use crate::{
    database::Mode,
    engine::{
        Engine, Shared,
        collect::Pass,
        deferral::{Deferral, QUIET_TIME},
        kv::RedbKv,
    },
    file::checksums::PAGE,
};

const CACHE_BYTES: usize = 1 << 20;

/// Makes writes count as stalled for the rest of the test.
fn stall(engine: &Engine) {
    engine.shared.maintenance.note_stall(Instant::now() + Duration::from_secs(3600));
}

fn end_stall(engine: &Engine) {
    engine.shared.maintenance.note_stall(Instant::now() - QUIET_TIME);
}

/// Starts a job beside stalled writes, and waits until it is deferred.
fn start_deferred(engine: &Engine, job: fn(&Shared)) -> JoinHandle<()> {
    stall(engine);
    let shared = engine.shared.clone();
    let job = thread::spawn(move || job(&shared));
    wait_until("the job pauses", || !engine.shared.maintenance.paused().is_zero() || job.is_finished());
    assert!(!job.is_finished(), "the job did not yield");
    job
}

fn finish(job: JoinHandle<()>) {
    wait_until("the job finishes", || job.is_finished());
    job.join().unwrap();
}

/// Returns an engine whose value log is three quarters garbage.
fn with_garbage() -> (SimDisk, Arc<Engine>, RedbKv) {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..400, 1);
    delete(&kv, (0..400).filter(|number| number % 4 != 0));
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    (disk, engine, kv)
}

fn collect(shared: &Shared) {
    assert!(shared.collect(Pass::Automatic).unwrap());
}

#[test]
fn write_that_waits_for_a_commit_counts_as_a_stall() {
    let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..1, 1);
    assert!(!engine.shared.maintenance.should_yield());
    let blocked = engine.shared.database.writer();
    let write = move |index| kv.write(vec![put("key", vec![1; 100_000])], Index(index)).unwrap();
    let writes = thread::spawn(move || (2..10).for_each(write));
    wait_until("a write stalls", || engine.shared.maintenance.should_yield());
    drop(blocked);
    finish(writes);
}

#[test]
fn c34_collection_continues_after_the_stalls() {
    let (disk, engine, kv) = with_garbage();
    let before = segment_bytes(&disk);
    let job = start_deferred(&engine, collect);
    assert!(segment_bytes(&disk) > before / 2);
    end_stall(&engine);
    finish(job);
    assert!(segment_bytes(&disk) < before / 2);
    assert_eq!(first_bytes(&kv), [1; 100]);
}

#[test]
fn c30_collection_continues_when_space_runs_short() {
    let (disk, engine, _kv) = with_garbage();
    let job = start_deferred(&engine, collect);
    let capacity = disk.lock().occupied_pages() + (4 << 20) / PAGE;
    disk.lock().capacity = Some(capacity);
    finish(job);
}

#[test]
fn c30_collection_continues_when_the_files_have_grown() {
    let (_disk, engine, kv) = with_garbage();
    let job = start_deferred(&engine, collect);
    // This also overwrites values that the pass has yet to move.
    fill(&kv, 200..1200, 2);
    finish(job);
    assert_eq!(first_bytes(&kv), [vec![1; 50], vec![2; 1000]].concat());
}

#[test]
fn defragmentation_neither_yields_nor_waits_for_a_deferred_collection() {
    for is_collecting in [false, true] {
        let (disk, engine, _kv) = with_garbage();
        let before = segment_bytes(&disk);
        let shared = engine.shared.clone();
        stall(&engine);
        let job = is_collecting.then(|| start_deferred(&engine, collect));
        finish(thread::spawn(move || shared.defragment().unwrap()));
        job.into_iter().for_each(finish);
        assert!(segment_bytes(&disk) < before / 2);
    }
}

#[test]
fn closing_ends_a_deferral() {
    let (_disk, engine, _kv) = with_garbage();
    let job = start_deferred(&engine, |shared| assert!(shared.collect(Pass::Automatic).is_err()));
    engine.shared.maintenance.close();
    finish(job);
}

#[test]
fn deferral_uses_up_its_time() {
    let (_disk, engine, _kv) = with_garbage();
    let mut deferral = Deferral::new(&engine.shared);
    deferral.time_left = Duration::from_millis(1);
    stall(&engine);
    assert!(deferral.should_wait(&engine.shared));
    wait_until("the time is over", || !deferral.should_wait(&engine.shared));
}
