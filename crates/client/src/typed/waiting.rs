//! Remote watches and permits. A watch opens one wait per answer, so a slow consumer holds nothing.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{Error, HandleOptions, internal::retry};
use coracle_typed::{
    Connection, Permit, Protocol, TypedError, Watch,
    internal::{Seen, encode_waiting_query, watch_with},
};
use tokio::time::sleep;

use super::{Machine, RemoteHandle, wire::outcome_from_wire};
use crate::{
    connection::{
        Endpoint,
        failure::{RequestKind, read_error},
        waits::Wait,
    },
    pb::{
        self,
        typed_wait::{self, Goal},
        typed_wait_event::Event,
    },
    routing::Target,
};

/// Pause before an interrupted wait is opened again.
const REOPEN_PAUSE: Duration = Duration::from_millis(20);

impl<M: Protocol> Connection for RemoteHandle<M> {
    type Machine = M;

    fn propose(&self, command: M::Command) -> impl Future<Output = Result<M::Reply, TypedError>> + Send {
        RemoteHandle::propose(self, command)
    }

    fn query(&self, query: M::Query) -> impl Future<Output = Result<M::Answer, TypedError>> + Send {
        RemoteHandle::query(self, query)
    }

    fn watch(&self, query: M::Query) -> Watch<M::Answer> {
        let handle = self.clone();
        watch_with(&query, move |query, known| {
            let RemoteHandle { machine, options, .. } = handle.clone();
            let goal = known.map(|Seen { index, hash }| Goal::After(typed_wait::Seen { index, hash }));
            async move {
                match machine.explain(machine.wait(query, goal, &options).await).await? {
                    (Event::Response(response), _) => outcome_from_wire(response),
                    _ => Err(unexpected()),
                }
            }
        })
    }

    fn permit(&self, query: M::Query) -> impl Future<Output = Result<Permit, TypedError>> + Send {
        let query = encode_waiting_query(&query);
        async move {
            let goal = Some(Goal::Permit(typed_wait::Permit {}));
            match self.machine.explain(self.machine.wait(query?, goal, &self.options).await).await? {
                (Event::Granted(_), wait) => Ok(Permit::new(wait)),
                (Event::Response(response), _) => outcome_from_wire(response).and(Err(unexpected())),
                _ => Err(unexpected()),
            }
        }
    }
}

fn unexpected() -> TypedError {
    TypedError::Codec("the node has ended a wait with the wrong kind of event".to_owned())
}

impl Machine {
    /// Returns a wait's last event. The timeout limits each search for a node that has a leader.
    async fn wait(&self, query: Bytes, goal: Option<Goal>, options: &HandleOptions) -> Result<(Event, Wait), Error> {
        let request = &pb::TypedWait { id: 0, state_machine: self.name.clone(), query, goal };
        let start = |node: Arc<Endpoint>| async move {
            let mut wait = node.waits.open(request.clone());
            wait.next().await.map(|_started| (node, wait))
        };
        loop {
            let (node, mut wait) = retry(options, || self.call(RequestKind::Read, Target::Leader, start)).await?;
            match wait.next().await {
                Ok(event) => return Ok((event, wait)),
                Err(failure) if failure.is_retryable(RequestKind::Read) => self.client.inner.avoid(&node),
                Err(failure) => return Err(read_error(failure)),
            }
            sleep(REOPEN_PAUSE).await;
        }
    }
}
