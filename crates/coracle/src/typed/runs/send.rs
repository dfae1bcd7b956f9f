//! The task that seals a run, retries it like a single command, and hands out its replies.
//!
//! A sealed run never changes, because an earlier attempt may have succeeded.

use std::{iter, mem, num::NonZeroU16, sync::Arc, task::Waker};

use bytes::Bytes;
use coracle_level::{HandleOptions, internal::retry};
use coracle_node::internal::yield_once;
use coracle_typed::wire::{Command, Items, Response};

use super::{Member, Outcome, TypedClient, TypedError};
use crate::internal::probes;

/// Maximum number of passes over the ready tasks while commands keep arriving.
const PASSES_MAX: usize = 3;

/// The duty to answer a run's members. Dropping it early fails them.
pub(super) struct Sender {
    client: Arc<TypedClient>,
    run: u64,
    has_ended: bool,
}

/// A run's final contents.
struct Sealed {
    /// The commands, as [`Items`].
    commands: Vec<u8>,
    /// Each command's place among the members.
    places: Vec<usize>,
}

impl Sender {
    pub(super) fn new(client: Arc<TypedClient>, run: u64) -> Sender {
        Sender { client, run, has_ended: false }
    }

    pub(super) async fn send(mut self, version: u32, options: HandleOptions) {
        self.gather().await;
        let mut sealed = self.seal();
        while let Some(run) = sealed {
            sealed = self.send_sealed(run, version, &options).await;
        }
    }

    /// Sends a run, and returns the commands that the state machine has deferred to another one.
    async fn send_sealed(&mut self, sealed: Sealed, version: u32, options: &HandleOptions) -> Option<Sealed> {
        let Sealed { commands, mut places } = sealed;
        let count = NonZeroU16::new(places.len() as u16)?;
        let client = &self.client;
        let commands = Items(&commands);
        let run = |once| Command::Run { count, once, version, commands };
        let response = match count {
            NonZeroU16::MIN => client.propose(version, &commands.0[Items::HEAD_BYTES..], options).await,
            _ if probes::RUN_RENUMBERED.is_on() => {
                let hasty = HandleOptions { deadline: options.backoff_min, ..options.clone() };
                Box::pin(retry(options, || client.send(run, &hasty))).await
            }
            _ => client.send(run, options).await,
        };
        if probes::RUN_REPLIES_SHIFTED.is_on() {
            places = (0..places.len()).collect();
        }
        let response = match response {
            Ok(response) => response,
            Err(attempt) => {
                let error = Box::new(client.error(attempt));
                self.end_all(Err(error));
                return None;
            }
        };
        client.runs.state.lock().note_replies(response.len() / places.len());
        match Response::decode(&response) {
            Some(Response::Done(responses)) if count.get() > 1 => {
                let responses = Items(responses).into_iter().map(|own| Ok(response.slice_ref(own)));
                // A missing response is invalid, like an empty one.
                let responses = responses.chain(iter::repeat_with(|| Ok(Bytes::new())));
                let mut deferred = Sealed { commands: Vec::new(), places: Vec::new() };
                let ended = places.into_iter().zip(responses).enumerate().filter(|(at, (place, response))| {
                    let is_deferred = matches!(response, Ok(own) if Response::decode(own) == Some(Response::Deferred));
                    if is_deferred && let Some(command) = commands.into_iter().nth(*at) {
                        Items::put(&mut deferred.commands, |out| out.extend_from_slice(command));
                        deferred.places.push(*place);
                    }
                    !is_deferred
                });
                self.end(ended.map(|(_, outcome)| outcome));
                self.has_ended = deferred.places.is_empty();
                (!self.has_ended).then_some(deferred)
            }
            _ => {
                self.end_all(Ok(response));
                None
            }
        }
    }

    /// Lets the ready tasks add their commands.
    async fn gather(&self) {
        let room =
            || self.client.runs.state.lock().runs.get(&self.run).map_or(0, |run| run.members_max - run.members.len());
        let mut left = room();
        for _ in 0..PASSES_MAX {
            if left == 0 {
                return;
            }
            yield_once().await;
            if mem::replace(&mut left, room()) == left {
                return;
            }
        }
    }

    /// Closes the run, and returns the commands whose callers still wait.
    fn seal(&self) -> Option<Sealed> {
        let mut state = self.client.runs.state.lock();
        state.close(self.run);
        let run = state.runs.get_mut(&self.run)?;
        let mut sealed = Sealed { commands: mem::take(&mut run.commands), places: Vec::with_capacity(run.present) };
        let is_present = |place: &usize| matches!(run.members[*place], Member::Waiting(_));
        sealed.places.extend((0..run.members.len()).filter(is_present));
        if run.present < run.members.len() {
            probes::RUN_MEMBER_DROPPED.reach();
            let all = mem::take(&mut sealed.commands);
            for (_, command) in (0..).zip(Items(&all)).filter(|(place, _)| is_present(place)) {
                Items::put(&mut sealed.commands, |out| out.extend_from_slice(command));
            }
        }
        state.last_count = sealed.places.len();
        Some(sealed)
    }

    /// Delivers outcomes to the members at these places, and wakes them.
    fn end(&mut self, outcomes: impl Iterator<Item = (usize, Outcome)>) {
        self.has_ended = true;
        let mut state = self.client.runs.state.lock();
        state.close(self.run);
        let Some(run) = state.runs.get_mut(&self.run) else { return };
        let mut wakers = Vec::with_capacity(run.present);
        for (place, outcome) in outcomes.take(run.members.len()) {
            if let member @ Member::Waiting(_) = &mut run.members[place]
                && let Member::Waiting(waker) = mem::replace(member, Member::Ended(outcome))
            {
                wakers.push(waker);
            }
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    fn end_all(&mut self, outcome: Outcome) {
        self.end(iter::repeat(outcome).enumerate());
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if !self.has_ended {
            let why = "the runtime on which the command began has shut down";
            self.end_all(Err(Box::new(TypedError::Unknown(why.to_owned()))));
        }
    }
}
