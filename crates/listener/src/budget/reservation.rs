//! Memory that is taken from an account until it is dropped.

use bytes::Bytes;
use coracle_kv::Result;
use tokio::time::timeout;

use super::{
    Account, Purpose, SMALL_BYTES,
    account::{BUSY, WAIT_TIMEOUT},
};

/// Reserved memory. Dropping it returns the memory to the budget.
///
/// Waiting for more while holding some could deadlock. Work of unknown size therefore uses
/// [`try_cover`](Reservation::try_cover), and if that fails, it [waits](Reservation::wait) and starts again.
#[derive(Debug)]
pub struct Reservation {
    account: Account,
    purpose: Purpose,
    bytes: usize,
    /// The size that `try_cover` failed to reach.
    wanted: Option<usize>,
}

impl Account {
    /// Returns an empty reservation.
    pub fn reservation(&self, purpose: Purpose) -> Reservation {
        Reservation { account: self.clone(), purpose, bytes: 0, wanted: None }
    }

    /// Reserves memory without waiting.
    ///
    /// # Errors
    /// `Busy` if the owner has to wait, and `LimitExceeded` if waiting would not help.
    pub fn try_reserve(&self, purpose: Purpose, bytes: usize) -> Result<Reservation> {
        let mut reservation = self.reservation(purpose);
        reservation.try_grow(bytes).map(|()| reservation)
    }

    /// Reserves memory, and waits for it if necessary. Cancel safe.
    ///
    /// # Errors
    /// `Busy` after 30 s, and `LimitExceeded` if the budget is too small.
    pub async fn reserve(&self, purpose: Purpose, bytes: usize) -> Result<Reservation> {
        if !self.try_take(purpose, bytes, bytes <= SMALL_BYTES) {
            if purpose == Purpose::LargeCall {
                return Box::pin(timeout(WAIT_TIMEOUT, self.wait_in_line(bytes))).await.map_err(|_| BUSY);
            }
            Box::pin(self.wait_and_take(purpose, bytes)).await?;
        }
        Ok(Reservation { account: self.clone(), purpose, bytes, wanted: None })
    }
}

impl Reservation {
    /// Returns the reserved size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the account that holds the memory.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Adds to the memory for one request or reply.
    ///
    /// # Errors
    /// Same as [`Account::try_reserve`].
    pub fn try_grow(&mut self, bytes: usize) -> Result<()> {
        if !self.account.try_take(self.purpose, bytes, self.bytes.saturating_add(bytes) <= SMALL_BYTES) {
            return Err(self.account.refuse(self.purpose, bytes));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Adds the memory for a further request or reply, if the owner need not wait for it. Returns whether it did.
    #[must_use]
    pub fn try_add(&mut self, bytes: usize) -> bool {
        let is_taken = bytes == 0 || self.account.try_take(self.purpose, bytes, bytes <= SMALL_BYTES);
        self.bytes += if is_taken { bytes } else { 0 };
        is_taken
    }

    /// Takes over another reservation from the same account and for the same purpose.
    pub fn merge(&mut self, mut other: Reservation) {
        debug_assert!(other.purpose == self.purpose && other.account.id() == self.account.id());
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Grows to at least `total` bytes.
    ///
    /// # Errors
    /// Same as [`Account::try_reserve`]. [`Reservation::wait`] then reserves enough.
    pub fn try_cover(&mut self, total: usize) -> Result<()> {
        if total <= self.bytes {
            return Ok(());
        }
        // Larger steps spare a caller that grows row by row most of the accounting.
        let step = if total <= SMALL_BYTES { 4 << 10 } else { SMALL_BYTES };
        let target = total.checked_next_multiple_of(step).unwrap_or(usize::MAX);
        let size_max = self.account.budget().reservation_bytes_max(self.purpose);
        coracle_kv::limits::within("client_memory", size_max, total)?;
        if !self.account.try_extend(
            self.purpose,
            (self.bytes, target.min(size_max) - self.bytes),
            target <= SMALL_BYTES,
        ) {
            self.wanted = Some(total);
            return Err(self.account.refuse(self.purpose, target - self.bytes));
        }
        self.bytes = target.min(size_max);
        Ok(())
    }

    /// Returns whether [`Reservation::try_cover`] has failed for lack of room.
    pub fn is_short(&self) -> bool {
        self.wanted.is_some()
    }

    /// Releases everything, then waits for twice the size that [`Reservation::try_cover`] failed to reach.
    ///
    /// # Errors
    /// Same as [`Account::reserve`].
    pub async fn wait(&mut self) -> Result<()> {
        let size_max = self.account.budget().reservation_bytes_max(self.purpose);
        let bytes = self.wanted.take().unwrap_or(0).saturating_mul(2).min(size_max);
        self.resize(0);
        *self = self.account.reserve(self.purpose, bytes).await?;
        Ok(())
    }

    /// Sets the size without asking, for memory that is already allocated or has been freed.
    pub fn resize(&mut self, bytes: usize) {
        match std::mem::replace(&mut self.bytes, bytes) {
            before if before < bytes => self.account.take(self.purpose, bytes - before),
            before if before > bytes => self.account.give_back(self.purpose, before - bytes),
            _ => {}
        }
    }

    /// Returns a part of the memory.
    pub fn release(&mut self, bytes: usize) {
        self.resize(self.bytes - bytes);
    }

    /// Moves up to `bytes` into a new reservation.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Reservation {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Reservation { account: self.account.clone(), purpose: self.purpose, bytes, wanted: None }
    }

    /// Keeps `data` reserved until it and all its slices are dropped.
    pub fn attach(mut self, data: Bytes) -> Bytes {
        struct Reserved {
            data: Bytes,
            _reservation: Reservation,
        }

        impl AsRef<[u8]> for Reserved {
            fn as_ref(&self) -> &[u8] {
                &self.data
            }
        }

        self.resize(data.len());
        Bytes::from_owner(Reserved { data, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
