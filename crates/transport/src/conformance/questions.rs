//! Questions outside any group, which processes send to bootstrap or join a cluster.

use bytes::Bytes;

use super::{
    Factory, Verdict,
    addresses::unsupported,
    messages::pattern,
    process::{GROUP, Process, ends},
};
use crate::{Address, Refusal, Transport, TransportError};

/// Maximum question or answer size, as specified by the trait.
const BYTES_MAX: usize = 1 << 20;

async fn ask(from: &dyn Transport, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
    ends("a question has an answer or an error within seconds", from.ask(address, question)).await
}

/// Returns how many attempts a question is allowed.
fn attempts(factory: &dyn Factory) -> u32 {
    if factory.is_reliable() { 1 } else { 20 }
}

async fn answered(mut attempts: u32, from: &dyn Transport, address: &Address, question: Bytes) -> Bytes {
    loop {
        attempts -= 1;
        match ask(from, address, question.clone()).await {
            Ok(answer) => return answer,
            Err(error) => assert!(attempts > 0, "a question is not answered: {error}"),
        }
    }
}

pub(super) async fn questions_need_no_admission(factory: &dyn Factory) -> Verdict {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    b.host.state().refuses.insert((GROUP, a.node), Refusal::Stranger { node: a.node });
    let answer = answered(attempts(factory), a.transport.as_ref(), &b.address, Bytes::from_static(b"who?")).await;
    assert_eq!(answer, "who?", "a refused process gets the host's answer");
    assert!(b.has_received_nothing(), "a question reached the host as a frame");
    Verdict::Passed
}

pub(super) async fn concurrent_questions_get_their_own_answers(factory: &dyn Factory) -> Verdict {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    let mut questions = tokio::task::JoinSet::new();
    for number in 0..20 {
        let transport = a.transport.clone();
        let address = b.address.clone();
        let attempts = attempts(factory);
        questions.spawn(async move {
            let question = Bytes::from(format!("question {number}"));
            (answered(attempts, transport.as_ref(), &address, question.clone()).await, question)
        });
    }
    while let Some(result) = questions.join_next().await {
        let (answer, question) = result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        assert_eq!(answer, question, "a question got the answer to another one");
    }
    Verdict::Passed
}

pub(super) async fn questions_and_answers_have_at_most_1_mib(factory: &dyn Factory) -> Verdict {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    let attempts = attempts(factory);
    let from = a.transport.as_ref();
    let to = &b.address;
    assert_eq!(answered(attempts, from, to, Bytes::new()).await, "", "an empty question");
    let largest = pattern(BYTES_MAX);
    assert_eq!(answered(attempts, from, to, largest.clone()).await, largest, "a question of 1 MiB");
    let question = ask(from, to, pattern(BYTES_MAX + 1)).await;
    assert!(matches!(question, Err(TransportError::Unanswered { .. })), "a question beyond 1 MiB: {question:?}");
    let answer = ask(from, to, (BYTES_MAX + 1).to_string().into()).await;
    assert!(matches!(answer, Err(TransportError::Unanswered { .. })), "an answer beyond 1 MiB");
    let still = answered(attempts, from, to, Bytes::from_static(b"still")).await;
    assert_eq!(still, "still", "questions work after rejected ones");
    Verdict::Passed
}

pub(super) async fn unanswered_questions_fail(factory: &dyn Factory) -> Verdict {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    b.transport.shutdown().await;
    match ask(a.transport.as_ref(), &b.address, Bytes::from_static(b"?")).await {
        Err(TransportError::Unanswered { address, .. }) => {
            assert_eq!(address, b.address.to_string(), "the error has the address")
        }
        other => panic!("a question to an absent process gave {other:?}"),
    }
    let foreign = ask(a.transport.as_ref(), &unsupported(&a.address), Bytes::new()).await;
    assert!(matches!(foreign, Err(TransportError::Unsupported { .. })), "another transport's address: {foreign:?}");
    Verdict::Passed
}
