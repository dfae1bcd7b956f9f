//! Connection reuse for questions to the same address.

use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::SessionError;
use crate::Address;

/// Capacity of each address's queue. Further callers wait for room until they time out.
const WAITING_MAX: usize = 4096;
/// Maximum bytes per batch of questions, unless it has only one. The remote process does not read while it writes
/// answers, so a batch has to fit in the connection's buffers.
const BATCH_BYTES_MAX: usize = 32 << 10;
/// Upper bound on the bytes that a connection adds to each question.
const HEADER_BYTES: usize = 16;
/// Maximum number of connections to a process that closes each after one answer.
const CONNECTIONS_MAX: usize = 8;
/// Backoff after a failed connection attempt. Questions that arrive in the meantime share the next attempt.
const PAUSE: Duration = Duration::from_millis(20);

/// A connection for questions, which are answered in order.
pub trait QuestionLine: Send + 'static {
    /// Maximum number of questions per call to [`send`](QuestionLine::send).
    const BATCH_MAX: usize = usize::MAX;

    /// Sends questions. The first call has only one, and each further call follows all earlier answers.
    fn send(&mut self, questions: Vec<Bytes>) -> impl Future<Output = Result<(), SessionError>> + Send;

    /// Waits for the next answer.
    fn receive(&mut self) -> impl Future<Output = Result<Bytes, SessionError>> + Send;

    /// Returns whether the other process accepts further questions. Called whenever all questions have been answered.
    fn is_reusable(&mut self) -> impl Future<Output = bool> + Send;
}

/// The connections on which an [`Adapter`](super::Adapter) asks questions: one for each address, while it is in use.
pub struct Questions {
    /// One queue per address, each drained by its own task.
    queues: Arc<Mutex<HashMap<Address, mpsc::Sender<Question>>>>,
    timeout: Duration,
    runtime: Handle,
}

struct Question {
    bytes: Bytes,
    answer: oneshot::Sender<Result<Bytes, SessionError>>,
}

impl Questions {
    /// Creates an empty set. An answer may take `timeout`, and an idle connection is closed after a quarter of that.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, on which it spawns a task for each address.
    pub fn new(timeout: Duration) -> Questions {
        Questions { queues: Arc::default(), timeout, runtime: Handle::current() }
    }

    /// Asks the process at `address`. `dial` connects to it, and must apply a timeout.
    ///
    /// # Errors
    /// Fails if there is no connection, or no answer within twice the timeout, including the wait for other questions.
    pub async fn ask<L, F>(
        &self,
        address: &Address,
        question: Bytes,
        dial: impl Fn() -> F + Clone + Send + Sync + 'static,
    ) -> Result<Bytes, SessionError>
    where
        L: QuestionLine,
        F: Future<Output = Result<L, SessionError>> + Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let asked = async {
            let mut question = Question { bytes: question, answer };
            // Fails if the task has just exited because it was idle.
            while let Err(returned) = self.queue(address, &dial).send(question).await {
                question = returned.0;
            }
            answered.await.map_err(|_| SessionError::Closed)?
        };
        timeout(self.timeout.saturating_mul(2), asked).await.map_err(|_| SessionError::Timeout)?
    }

    /// Closes each connection as soon as its questions are answered.
    pub fn close(&self) {
        self.queues.lock().clear();
    }

    /// Returns the queue for an address, and starts its task if necessary.
    fn queue<L, F>(
        &self,
        address: &Address,
        dial: &(impl Fn() -> F + Clone + Send + Sync + 'static),
    ) -> mpsc::Sender<Question>
    where
        L: QuestionLine,
        F: Future<Output = Result<L, SessionError>> + Send + 'static,
    {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(address).filter(|queue| !queue.is_closed()) {
            return queue.clone();
        }
        let (queue, receiver) = mpsc::channel(WAITING_MAX);
        queues.insert(address.clone(), queue.clone());
        drop(queues);
        let worker = Worker { receiver, waiting: VecDeque::new(), timeout: self.timeout };
        let queues = Arc::downgrade(&self.queues);
        let address = address.clone();
        let dial = dial.clone();
        self.runtime.spawn(async move {
            worker.run(dial).await;
            let Some(queues) = queues.upgrade() else { return };
            let mut queues = queues.lock();
            if queues.get(&address).is_some_and(mpsc::Sender::is_closed) {
                queues.remove(&address);
            }
        });
        queue
    }
}

/// The task for one address.
struct Worker {
    receiver: mpsc::Receiver<Question>,
    /// Questions that come before those in `receiver`.
    waiting: VecDeque<Question>,
    timeout: Duration,
}

impl Worker {
    async fn run<L, F>(mut self, dial: impl Fn() -> F)
    where
        L: QuestionLine,
        F: Future<Output = Result<L, SessionError>> + Send + 'static,
    {
        let mut line: Option<L> = None;
        let mut connections = 1;
        while self.wait().await {
            if let Some(open) = line.take() {
                line = self.ask_batch(open).await;
                continue;
            }
            // These questions share the attempt's outcome. Later questions get a new attempt, since the process may
            // have started by then.
            let room = WAITING_MAX.saturating_sub(self.waiting.len());
            self.waiting.extend(std::iter::from_fn(|| self.receiver.try_recv().ok()).take(room));
            let mut attempts = JoinSet::new();
            let limit = self.timeout;
            for question in std::iter::from_fn(|| self.next()).take(connections) {
                attempts.spawn(ask_first(dial(), question, limit));
            }
            if attempts.is_empty() {
                continue;
            }
            let mut failure = None;
            while let Some(Ok(attempt)) = attempts.join_next().await {
                match attempt {
                    Ok(reusable) => line = line.or(reusable),
                    Err(reason) => failure = Some(reason),
                }
            }
            connections = if line.is_some() || failure.is_some() { 1 } else { CONNECTIONS_MAX };
            if let Some(reason) = failure.filter(|_| line.is_none()) {
                for question in self.waiting.drain(..) {
                    question.respond(Err(io::Error::other(reason.clone()).into()));
                }
                sleep(PAUSE).await;
            }
        }
    }

    /// Waits for a question. Returns `false` if the task is no longer needed.
    async fn wait(&mut self) -> bool {
        while self.waiting.is_empty() {
            match timeout(self.timeout / 4, self.receiver.recv()).await {
                Ok(Some(question)) => self.waiting.push_back(question),
                Ok(None) => return false,
                // Questions that are already queued are still received.
                Err(_) => self.receiver.close(),
            }
        }
        true
    }

    /// Takes the next question whose caller is still waiting.
    fn next(&mut self) -> Option<Question> {
        std::iter::from_fn(|| self.waiting.pop_front().or_else(|| self.receiver.try_recv().ok()))
            .find(|question| !question.answer.is_closed())
    }

    /// Sends the next questions on a connection that has answered before. Returns the connection if it can be reused.
    ///
    /// The other process may have closed it or restarted since, so unanswered questions wait for a new connection.
    async fn ask_batch<L: QuestionLine>(&mut self, mut line: L) -> Option<L> {
        let mut batch = VecDeque::new();
        let mut bytes = 0;
        while let Some(question) = self.next() {
            bytes += HEADER_BYTES + question.bytes.len();
            if batch.len() == L::BATCH_MAX || (bytes > BATCH_BYTES_MAX && !batch.is_empty()) {
                self.waiting.push_front(question);
                break;
            }
            batch.push_back(question);
        }
        if batch.is_empty() {
            return Some(line);
        }
        let exchange = async {
            line.send(batch.iter().map(|question| question.bytes.clone()).collect()).await.ok()?;
            while !batch.is_empty() {
                let answer = line.receive().await.ok()?;
                batch.pop_front()?.respond(Ok(answer));
            }
            line.is_reusable().await.then_some(line)
        };
        let line = timeout(self.timeout, exchange).await.ok().flatten();
        batch.into_iter().rev().for_each(|question| self.waiting.push_front(question));
        line
    }
}

impl Question {
    fn respond(self, answer: Result<Bytes, SessionError>) {
        // Fails if the caller has stopped waiting.
        let _ = self.answer.send(answer);
    }
}

/// Sends a question on a new connection. Returns the connection if it can be reused, or an error that would apply to
/// other questions too.
async fn ask_first<L: QuestionLine>(
    dialed: impl Future<Output = Result<L, SessionError>>,
    question: Question,
    limit: Duration,
) -> Result<Option<L>, String> {
    let exchange = async {
        let mut line = dialed.await?;
        let answered = async {
            line.send(vec![question.bytes.clone()]).await?;
            line.receive().await
        };
        let answer = timeout(limit, answered).await.map_err(|_| SessionError::Timeout)??;
        Ok::<_, SessionError>((line, answer))
    };
    match exchange.await {
        Ok((mut line, answer)) => {
            question.respond(Ok(answer));
            Ok((timeout(limit, line.is_reusable()).await == Ok(true)).then_some(line))
        }
        Err(error) => {
            let reason = error.to_string();
            question.respond(Err(error));
            Err(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);
    const ROUND_TRIP: Duration = Duration::from_millis(10);

    /// A process that echoes questions, and closes each connection after `answers_max` of them.
    #[derive(Default)]
    struct Remote {
        answers_max: usize,
        is_busy: bool,
        is_down: bool,
        dialed: AtomicUsize,
        open: AtomicUsize,
        open_max: AtomicUsize,
    }

    struct Line {
        remote: Arc<Remote>,
        answers: VecDeque<Bytes>,
        answered: usize,
    }

    impl QuestionLine for Line {
        async fn send(&mut self, questions: Vec<Bytes>) -> Result<(), SessionError> {
            sleep(ROUND_TRIP).await;
            self.answers.extend(questions);
            Ok(())
        }

        async fn receive(&mut self) -> Result<Bytes, SessionError> {
            self.answered += 1;
            self.answers.pop_front().filter(|_| self.answered <= self.remote.answers_max).ok_or(SessionError::Closed)
        }

        async fn is_reusable(&mut self) -> bool {
            !self.remote.is_busy
        }
    }

    impl Drop for Line {
        fn drop(&mut self) {
            self.remote.open.fetch_sub(1, Ordering::Relaxed);
        }
    }

    async fn dial(remote: Arc<Remote>) -> Result<Line, SessionError> {
        remote.dialed.fetch_add(1, Ordering::Relaxed);
        sleep(ROUND_TRIP).await;
        if remote.is_down {
            return Err(io::Error::other("connection refused").into());
        }
        remote.open_max.fetch_max(remote.open.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        Ok(Line { remote, answers: VecDeque::new(), answered: 0 })
    }

    /// Asks `count` questions at once, and waits until the connections are closed. Returns the errors.
    async fn ask_all(remote: &Arc<Remote>, count: usize) -> Vec<String> {
        let questions = Arc::new(Questions::new(TIMEOUT));
        let mut asked = JoinSet::new();
        for number in 0..count {
            let questions = questions.clone();
            let remote = remote.clone();
            let question = Bytes::from(number.to_string());
            asked.spawn(async move {
                let answer = questions.ask(&Address::memory(1), question.clone(), move || dial(remote.clone())).await;
                answer.map(|answer| assert_eq!(answer, question)).err().map(|error| error.to_string())
            });
        }
        let errors = asked.join_all().await.into_iter().flatten().collect();
        sleep(TIMEOUT).await;
        assert_eq!((remote.open.load(Ordering::Relaxed), questions.queues.lock().len()), (0, 0));
        errors
    }

    #[tokio::test(start_paused = true)]
    async fn questions_share_a_connection_and_its_round_trips() {
        let remote = Arc::new(Remote { answers_max: usize::MAX, ..Remote::default() });
        assert_eq!(ask_all(&remote, 10_000).await, [""; 0]);
        assert_eq!(remote.dialed.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn questions_on_a_broken_connection_are_asked_again() {
        let remote = Arc::new(Remote { answers_max: 10, ..Remote::default() });
        assert_eq!(ask_all(&remote, 100).await, [""; 0]);
        assert_eq!(remote.dialed.load(Ordering::Relaxed), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn process_that_keeps_no_connection_open_gets_few_connections_at_a_time() {
        let remote = Arc::new(Remote { answers_max: 1, is_busy: true, ..Remote::default() });
        assert_eq!(ask_all(&remote, 1024).await, [""; 0]);
        assert_eq!(remote.open_max.load(Ordering::Relaxed), CONNECTIONS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_questions_share_a_failed_attempt() {
        let remote = Arc::new(Remote { is_down: true, ..Remote::default() });
        assert_eq!(ask_all(&remote, 1000).await, ["connection refused"; 1000]);
        assert_eq!(remote.dialed.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn questions_beyond_the_capacity_time_out() {
        let remote = Arc::new(Remote { answers_max: 1, is_busy: true, ..Remote::default() });
        let errors = ask_all(&remote, 10_000).await;
        assert!((1..10_000).contains(&errors.len()) && errors.iter().all(|error| error == "timed out"));
    }
}
