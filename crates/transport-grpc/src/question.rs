//! Questions outside any group. They use separate connections, and need no admission.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use coracle_transport::{
    Address,
    session::{QuestionLine, SessionError},
};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    dial::Dialed,
    errors::{ENVELOPE_BYTES_MAX, check_len, from_status},
    listen::STREAMS_MAX,
    pb,
    transport::Grpc,
};

/// An outbound question connection.
pub(crate) struct Asking {
    grpc: Arc<Grpc>,
    dialed: Dialed,
    dialed_at: Instant,
    answers: VecDeque<Result<Bytes, SessionError>>,
}

impl Asking {
    pub(crate) async fn dial(grpc: Arc<Grpc>, address: Address) -> Result<Asking, SessionError> {
        let dialed = grpc.dial(&address).await?;
        Ok(Asking { grpc, dialed, dialed_at: Instant::now(), answers: VecDeque::new() })
    }

    async fn ask(&self, question: Bytes) -> Result<Bytes, SessionError> {
        let bytes_max = self.grpc.options.question_bytes_max;
        let mut client = self.dialed.client.clone().max_decoding_message_size(bytes_max + ENVELOPE_BYTES_MAX);
        let answered = client.ask(pb::AskRequest { question }).await;
        let answer = answered.map_err(|status| self.dialed.explain(from_status(status)))?.into_inner().answer;
        check_len("the answer", answer.len(), bytes_max)?;
        Ok(answer)
    }
}

impl QuestionLine for Asking {
    const BATCH_MAX: usize = STREAMS_MAX as usize;

    async fn send(&mut self, questions: Vec<Bytes>) -> Result<(), SessionError> {
        self.answers = join_all(questions.into_iter().map(|question| self.ask(question))).await.into();
        Ok(())
    }

    async fn receive(&mut self) -> Result<Bytes, SessionError> {
        self.answers.pop_front().unwrap_or(Err(SessionError::Closed))
    }

    async fn is_reusable(&mut self) -> bool {
        // After twice this time, the other process closes a connection without an admitted stream and counts a fault.
        self.dialed_at.elapsed() < self.grpc.options.handshake_timeout
    }
}
