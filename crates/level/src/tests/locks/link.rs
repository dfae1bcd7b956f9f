//! One client's connection to a shared store, with fault injection.

use futures_util::stream;
use tokio::{sync::watch, time::sleep};

use crate::tests::support::*;

/// The fault to inject into the next conditional or leased write.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trouble {
    /// The write is applied, but the client learns only that its session has expired.
    Forgotten,
    /// The write is applied after this time, even if the client has given up by then.
    LateRequest(Duration),
    /// The write is applied at once, and answered after this time.
    LateResponse(Duration),
}

pub(super) struct Link {
    kv: Arc<dyn Kv>,
    is_cut: watch::Sender<bool>,
    pub(super) troubles: Mutex<VecDeque<Trouble>>,
    /// Watches that start before this revision fail as compacted.
    pub(super) history_start: Mutex<Revision>,
    /// Number of requests other than renewals, plus the keys that scans have returned.
    pub(super) cost: AtomicUsize,
}

impl Link {
    /// Returns a link to `db`'s store, and a handle that uses it.
    pub(super) fn to(db: &Level) -> (Arc<Link>, Level) {
        let link = Arc::new(Link {
            kv: db.kv().clone(),
            is_cut: watch::Sender::new(false),
            troubles: Mutex::default(),
            history_start: Mutex::default(),
            cost: AtomicUsize::new(0),
        });
        (link.clone(), Level::new(link))
    }

    pub(super) fn set_cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }

    pub(super) fn take_cost(&self) -> usize {
        self.cost.swap(0, Ordering::SeqCst)
    }

    async fn transact(&self, call: Call) -> Result<Answer> {
        let trouble = self.troubles.lock().pop_front();
        match (trouble, call) {
            (None, call) => self.kv.call(call).await,
            (Some(Trouble::Forgotten), call) => {
                self.kv.call(call).await?;
                Err(Error::SessionExpired(SessionId(0)))
            }
            (Some(Trouble::LateRequest(delay)), Call::Update { update, .. }) => {
                let kv = self.kv.clone();
                let late = tokio::spawn(async move {
                    sleep(delay).await;
                    // A session rejects a late write only if its floor has passed it, which locks must not rely on.
                    kv.call(Call::Update { update, once: None }).await
                });
                late.await.unwrap()
            }
            (Some(Trouble::LateRequest(delay) | Trouble::LateResponse(delay)), call) => {
                let answer = self.kv.call(call).await;
                sleep(delay).await;
                answer
            }
        }
    }
}

#[async_trait::async_trait]
impl Kv for Link {
    async fn call(&self, call: Call) -> Result<Answer> {
        if *self.is_cut.borrow() {
            return Err(unavailable());
        }
        let answer = match call {
            Call::Update { update: WriteRequest::KeepAlive(_), .. } => return self.kv.call(call).await,
            Call::Update { update: WriteRequest::Transaction(_), .. } => self.transact(call).await,
            call => self.kv.call(call).await,
        };
        let keys = if let Ok(Answer::Page(page)) = &answer { page.value.entries.len() } else { 0 };
        self.cost.fetch_add(1 + keys, Ordering::SeqCst);
        answer
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.cost.fetch_add(1, Ordering::SeqCst);
        let oldest = *self.history_start.lock();
        if let Some(after) = spec.after.filter(|after| *after < oldest) {
            return ended_watch(Error::Compacted { after, oldest });
        }
        let mut is_cut = self.is_cut.subscribe();
        let cut = async move { is_cut.wait_for(|is_cut| *is_cut).await.is_ok() };
        Box::pin(self.kv.watch(spec).take_until(cut).chain(stream::iter([Err(unavailable())])))
    }
}
