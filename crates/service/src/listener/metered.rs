//! A store wrapper that reserves a call's memory, and its place in the node's queue, before it makes the call (C34).
//!
//! An answer's size is not known in advance, and reserving the largest would throttle small reads. A read therefore
//! first runs with a small cap. If the store reports a larger answer, the read waits for that much, and runs again.
//!
//! The reservation ends when the answer is returned. The caller then charges for its encoded response.

mod need;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use coracle::level::{
    Error, ReadAt, Result,
    internal::resuming_watch_with,
    procedure::LocalReplica,
    store::{self, Answer, Call, ChangeStream, Kv, Pipeline, WatchSpec, ended_watch},
};
use coracle_listener::{Account, Purpose, Reservation};
use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use tokio::{runtime::Handle, time::sleep};

use self::need::{AnswerSize, FIRST_CAP, Need};
use super::catch_up::{CatchUp, SharedHistory};
use crate::internal::probes;

/// Time for which an abandoned write keeps its share of the queue.
const ABANDONED_WRITE_TIME: Duration = Duration::from_secs(2);

/// One connection's view of a local store.
#[derive(Clone)]
pub(crate) struct MeteredKv {
    kv: Arc<dyn Kv>,
    account: Account,
    catch_up: CatchUp,
}

/// The memory for a call in flight.
struct Permit {
    queue: Reservation,
    answer: Option<Reservation>,
    /// Whether the call is a write that the node has not answered.
    is_writing: bool,
}

impl MeteredKv {
    pub(crate) fn new(kv: Arc<dyn Kv>, history: SharedHistory, account: Account) -> MeteredKv {
        MeteredKv { kv, catch_up: CatchUp::new(history, account.clone()), account }
    }

    fn try_reserve(&self, purpose: Purpose, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.account.reservation(purpose);
        reservation.try_add(bytes).then_some(reservation)
    }

    fn try_permit(&self, need: Need) -> Option<Permit> {
        let answer = match need.answer {
            AnswerSize::Negligible => None,
            AnswerSize::AtMost(bytes) => Some(self.try_reserve(Purpose::Write, bytes)?),
            AnswerSize::Capped(cap) => {
                Some(self.try_reserve(Purpose::Read, cap).or_else(|| self.try_reserve(Purpose::Read, FIRST_CAP))?)
            }
        };
        let (purpose, bytes) = Purpose::of_call(need.queue_bytes);
        let queue = self.try_reserve(purpose, bytes)?;
        self.account.try_charge_write(need.written_bytes).then_some(Permit { queue, answer, is_writing: false })
    }

    async fn wait_for_permit(self, need: Need) -> Result<Permit> {
        let answer = match need.answer {
            AnswerSize::Negligible => None,
            AnswerSize::AtMost(bytes) => Some(self.account.reserve(Purpose::Write, bytes).await?),
            AnswerSize::Capped(_) => Some(self.account.reserve(Purpose::Read, FIRST_CAP).await?),
        };
        let queue = self.account.admit_call(need.queue_bytes, need.written_bytes).await?;
        Ok(Permit { queue, answer, is_writing: false })
    }

    /// Runs a read again, after its answer turned out to need `bytes`.
    async fn read_large(self, mut read: Call, mut bytes: usize) -> Result<Answer> {
        // The first attempt has waited for the state that the read must see.
        if let Call::GetMany { at, .. }
        | Call::ContainsMany { at, .. }
        | Call::Page { at, .. }
        | Call::Lookup { at, .. } = &mut read
            && matches!(at, ReadAt::Linearizable | ReadAt::Lease)
        {
            *at = ReadAt::Stale;
        }
        loop {
            probes::READ_EXCEEDS_CAP.widen();
            // The answer may have grown in the meantime.
            let bytes_max = bytes + bytes / 4;
            let _answer = self.account.reserve(Purpose::Read, bytes_max).await?;
            let answer = self.kv.call(Call::Capped { bytes_max, read: Box::new(read.clone()) }).await;
            let Some(needed) = needed_bytes(&answer) else { return answer };
            bytes = needed;
        }
    }
}

/// An abandoned write may already be in the log, so its client must not get its share back at once by disconnecting.
impl Drop for Permit {
    fn drop(&mut self) {
        // Without a runtime, the server has stopped.
        if self.is_writing
            && let Ok(runtime) = Handle::try_current()
        {
            let share = self.queue.split(usize::MAX);
            runtime.spawn(sleep(ABANDONED_WRITE_TIME).map(|()| drop(share)));
        }
    }
}

impl Permit {
    /// Ends a call that the node has answered.
    fn release(mut self) {
        self.is_writing = false;
    }

    /// Returns the call to make, and a copy if it may have to run again.
    fn start(&mut self, call: Call, need: Need) -> (Call, Option<Call>) {
        self.is_writing = matches!(call, Call::Commit { .. } | Call::Update { .. } | Call::After { .. });
        match (need.answer, &self.answer) {
            (AnswerSize::Capped(_), Some(answer)) => {
                (Call::Capped { bytes_max: answer.bytes(), read: Box::new(call.clone()) }, Some(call))
            }
            _ => (call, None),
        }
    }
}

/// Returns the answer's size if it has exceeded its cap.
fn needed_bytes(answer: &Result<Answer>) -> Option<usize> {
    match answer {
        Err(Error::LimitExceeded { limit, got, .. }) if limit == Call::CAP => usize::try_from(*got).ok(),
        _ => None,
    }
}

#[tonic::async_trait]
impl store::Kv for MeteredKv {
    async fn call(&self, call: Call) -> Result<Answer> {
        let need = Need::of(&call);
        let mut permit = match self.try_permit(need) {
            Some(permit) => permit,
            None => Box::pin(self.clone().wait_for_permit(need)).await?,
        };
        let (call, copy) = permit.start(call, need);
        let answer = self.kv.call(call).await;
        permit.release();
        match copy.zip(needed_bytes(&answer)) {
            Some((read, bytes)) => Box::pin(self.clone().read_large(read, bytes)).await,
            None => answer,
        }
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(MeteredPipeline {
            pipeline: self.kv.pipeline()?,
            kv: self.clone(),
            waiting: VecDeque::new(),
            permit: None,
            flights: Vec::new(),
            free: Vec::new(),
            answered: Vec::new(),
            large: FuturesUnordered::new(),
        }))
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let Some(replica) = self.kv.replica() else { return self.kv.watch(spec) };
        let kv = self.kv.clone();
        let catch_up = self.catch_up.clone();
        let read = Box::new(move |query| catch_up.clone().read(query).boxed());
        let unsupported = || ended_watch(Error::Unsupported(String::new()));
        let open = move |spec| replica.live_watch(spec).unwrap_or_else(unsupported);
        let watch = resuming_watch_with(read, spec.clone(), open).into_future();
        Box::pin(
            watch
                .map(move |(first, rest)| match first {
                    // The store waits for a new cluster to switch its format, or has the right error.
                    Some(Err(Error::Unsupported(_))) => kv.watch(spec),
                    first => stream::iter(first).chain(rest).boxed(),
                })
                .flatten_stream(),
        )
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        self.kv.replica()
    }
}

struct MeteredPipeline {
    kv: MeteredKv,
    pipeline: Box<dyn Pipeline>,
    /// Calls without a permit. They keep their order, on which ordered writes depend.
    waiting: VecDeque<(u64, Call, Need)>,
    /// The first waiting call's permit.
    permit: Option<BoxFuture<'static, Result<Permit>>>,
    /// The calls in `pipeline`, whose numbers there are their positions here.
    flights: Vec<Option<Flight>>,
    free: Vec<usize>,
    /// Scratch buffer, empty between polls.
    answered: Vec<(u64, Result<Answer>)>,
    /// Reads that have exceeded their first cap.
    large: FuturesUnordered<BoxFuture<'static, (u64, Result<Answer>)>>,
}

struct Flight {
    number: u64,
    copy: Option<Call>,
    permit: Permit,
}

impl MeteredPipeline {
    fn start(&mut self, number: u64, call: Call, need: Need, mut permit: Permit) {
        let (call, copy) = permit.start(call, need);
        let position = self.free.pop().unwrap_or_else(|| {
            self.flights.push(None);
            self.flights.len() - 1
        });
        self.flights[position] = Some(Flight { number, copy, permit });
        self.pipeline.push(position as u64, call);
    }

    fn start_waiting(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) {
        while let Some((.., need)) = self.waiting.front() {
            let permit = self.permit.get_or_insert_with(|| self.kv.clone().wait_for_permit(*need).boxed());
            let Poll::Ready(permit) = permit.poll_unpin(cx) else { break };
            self.permit = None;
            match (self.waiting.pop_front(), permit) {
                (Some((number, call, need)), Ok(permit)) => self.start(number, call, need, permit),
                (Some((number, ..)), Err(error)) => answers.push((number, Err(error))),
                (None, _) => {}
            }
        }
        self.pipeline.submit();
    }
}

impl Pipeline for MeteredPipeline {
    fn push(&mut self, number: u64, call: Call) {
        let need = Need::of(&call);
        match self.waiting.is_empty().then(|| self.kv.try_permit(need)).flatten() {
            Some(permit) => self.start(number, call, need, permit),
            None => self.waiting.push_back((number, call, need)),
        }
    }

    fn supports_order(&self) -> bool {
        self.pipeline.supports_order()
    }

    fn submit(&mut self) {
        self.pipeline.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        let before = answers.len();
        let mut answered = mem::take(&mut self.answered);
        loop {
            if !self.waiting.is_empty() {
                self.start_waiting(cx, answers);
            }
            if answers.len() > before || self.pipeline.poll_answers(cx, &mut answered).is_pending() {
                break;
            }
            for (position, answer) in answered.drain(..) {
                let Some(Flight { number, copy, permit }) = self.flights[position as usize].take() else { continue };
                permit.release();
                self.free.push(position as usize);
                match copy.zip(needed_bytes(&answer)) {
                    Some((read, bytes)) => {
                        self.large.push(self.kv.clone().read_large(read, bytes).map(move |it| (number, it)).boxed());
                    }
                    None => answers.push((number, answer)),
                }
            }
        }
        self.answered = answered;
        // One at a time, because the caller charges for the answers only after this returns.
        if !self.large.is_empty()
            && let Poll::Ready(Some(answer)) = self.large.poll_next_unpin(cx)
        {
            answers.push(answer);
        }
        if answers.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}
