//! The cluster maintenance gRPC service. The gate has already authorized its clients.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::pb::{self, maintenance_server::Maintenance, stale_backup_server::StaleBackup},
    core::Index,
    internal::LogPage,
    level::{Error, auth::UserRole},
    storage::SnapshotSource,
};
use futures_util::{TryStreamExt, stream};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
};
use tonic::{Request, Response, Status, codegen::BoxStream};

use super::{
    NodeControl,
    kv::{RpcResult, to_status},
    quota::{WatchQuota, stopped},
};
use crate::{
    admin::{backup_failed, to_status as operator_status},
    auth::AccessControl,
    internal::probes,
};

/// Maximum number of concurrent backups. Each one retains the values at its revision.
const BACKUPS_MAX: usize = 4;
/// Time after which a client should retry a backup beyond this limit.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum backup chunk size per message.
const PIECE_BYTES: usize = 1 << 20;
/// Number of chunks to read ahead.
const PIECES_AHEAD: usize = 4;
/// Timeout for a client that stops reading, after which the node can release the old values.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The contents of a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    Backup,
    StaleBackup,
    /// A typed state, for an admin to read.
    State,
}

pub(super) struct MaintenanceService {
    access: AccessControl,
    node: Arc<dyn NodeControl>,
    backups: Arc<Semaphore>,
    /// Becomes true when the server shuts down, which aborts all backups.
    stopping: watch::Receiver<bool>,
}

impl MaintenanceService {
    pub(super) fn new(access: AccessControl, node: Arc<dyn NodeControl>, stopping: watch::Receiver<bool>) -> Self {
        MaintenanceService { access, node, backups: Arc::new(Semaphore::new(BACKUPS_MAX)), stopping }
    }

    async fn stream<R>(
        &self,
        request: Request<R>,
        source: impl Future<Output = Result<Box<dyn SnapshotSource>, Error>>,
        contents: Contents,
    ) -> RpcResult<BoxStream<pb::BackupResponse>> {
        let caller = super::gate::caller(&request)?;
        let busy = |_| to_status(Error::Busy { retry_after: RETRY_AFTER });
        let permit = Arc::clone(&self.backups).try_acquire_owned().map_err(busy)?;
        let mut quota = WatchQuota::open(request.extensions()).map_err(to_status)?;
        probes::BACKUP_AUTHORIZED.widen();
        let source = source.await.map_err(to_status)?;
        // The snapshot may be newer than the gate's check. The role may have been revoked since, or a new node, which
        // admits everyone, may have received its state.
        let checked = caller.check_role(if contents == Contents::State { &UserRole::Admin } else { &UserRole::Backup });
        if probes::BACKUP_ROLE_LOST.finds(checked.is_err()) {
            checked.map_err(to_status)?;
        }
        if contents != Contents::State {
            caller.audit().backup_started(contents == Contents::StaleBackup);
        }
        let recorder = (contents == Contents::Backup).then(|| Arc::clone(&self.node));
        let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
        tokio::task::spawn_blocking(move || read(source, &sender, permit));
        // The connection is busy until the stream ends.
        quota.set_waiting(true);
        let backup = Backup { recorder, pieces, stopping: self.stopping.clone(), _quota: quota };
        let stream: BoxStream<_> = Box::pin(stream::unfold(Some(backup), Backup::next));
        Ok(Response::new(stream))
    }
}

#[tonic::async_trait]
impl StaleBackup for MaintenanceService {
    type BackupStream = BoxStream<pb::BackupResponse>;

    async fn backup(&self, request: Request<pb::BackupRequest>) -> RpcResult<Self::BackupStream> {
        self.stream(request, self.node.stale_backup(), Contents::StaleBackup).await
    }
}

/// The next backup chunk, or `None` after the last one.
type Piece = Result<Option<Bytes>, Status>;

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type BackupStream = BoxStream<pb::BackupResponse>;

    async fn backup(&self, request: Request<pb::BackupRequest>) -> RpcResult<Self::BackupStream> {
        let source = async {
            match self.node.custom_backup().await? {
                Some(backup) => Ok(backup),
                None => self.access.backup().await,
            }
        };
        self.stream(request, source, Contents::Backup).await
    }

    type ReadStateStream = BoxStream<pb::ReadStateResponse>;

    async fn read_state(&self, request: Request<pb::ReadStateRequest>) -> RpcResult<Self::ReadStateStream> {
        let caller = super::gate::caller(&request)?;
        let taken_at = OnceLock::new();
        let source = async {
            let (index, source) = self.node.read_state().await?;
            taken_at.get_or_init(|| index.0);
            Ok(source)
        };
        let pieces = self.stream(request, source, Contents::State).await?.into_inner();
        let index = taken_at.into_inner().unwrap_or_default();
        caller.audit().dumped("state", index);
        Ok(Response::new(Box::pin(pieces.map_ok(move |piece| pb::ReadStateResponse { index, data: piece.data }))))
    }

    async fn read_log(&self, request: Request<pb::ReadLogRequest>) -> RpcResult<pb::ReadLogResponse> {
        let caller = super::gate::caller(&request)?;
        let from = Index(request.get_ref().from_index);
        let LogPage { first, entries, ineffective, next, end } = self.node.read_log(from).await.map_err(to_status)?;
        // The page may be newer than the gate's check.
        caller.check_role(&UserRole::Admin).map_err(to_status)?;
        caller.audit().dumped("log", first.0);
        Ok(Response::new(pb::ReadLogResponse {
            first_index: first.0,
            entries: entries.into_iter().map(|(index, data)| pb::LoggedEntry { index: index.0, data }).collect(),
            ineffective,
            next_index: next.0,
            end_index: end.0,
        }))
    }

    async fn log_end(&self, _: Request<pb::LogEndRequest>) -> RpcResult<pb::LogEndResponse> {
        Ok(Response::new(self.node.log_end()))
    }

    async fn set_log_level(&self, request: Request<pb::SetLogLevelRequest>) -> RpcResult<pb::SetLogLevelResponse> {
        self.node.set_log_level(&request.into_inner().filter).map_err(operator_status)?;
        Ok(Response::new(pb::SetLogLevelResponse {}))
    }

    async fn set_archive(&self, request: Request<pb::SetArchiveRequest>) -> RpcResult<pb::SetArchiveResponse> {
        self.node.set_archive(!request.into_inner().disable).await.map_err(to_status)?;
        Ok(Response::new(pb::SetArchiveResponse {}))
    }
}

/// A backup response stream.
struct Backup {
    /// The node that records the completion. Only a current backup has one, since it silences the backup alert.
    recorder: Option<Arc<dyn NodeControl>>,
    pieces: mpsc::Receiver<Piece>,
    stopping: watch::Receiver<bool>,
    _quota: WatchQuota,
}

impl Backup {
    /// Returns the next message, and the remaining stream. An incomplete backup ends with an error.
    async fn next(backup: Option<Backup>) -> Option<(Result<pb::BackupResponse, Status>, Option<Backup>)> {
        let mut backup = backup?;
        let Backup { pieces, stopping, .. } = &mut backup;
        let piece = tokio::select! {
            piece = pieces.recv() => piece,
            () = stopped(stopping) => Some(Err(to_status(Error::Closed))),
        };
        let silent = || to_status(Error::Unavailable("backup timed out: the client stopped reading".to_owned()));
        match piece.unwrap_or_else(|| Err(silent())) {
            Ok(Some(data)) => Some((Ok(pb::BackupResponse { data }), Some(backup))),
            Ok(None) => {
                backup.recorder?.record_backup();
                None
            }
            Err(status) => Some((Err(status), None)),
        }
    }
}

/// Streams a snapshot until the client has received all of it, disconnects, or stops reading for too long.
fn read(mut source: Box<dyn SnapshotSource>, pieces: &mpsc::Sender<Piece>, _permit: OwnedSemaphorePermit) {
    let runtime = Handle::current();
    let send = |piece: Piece| runtime.block_on(pieces.send_timeout(piece, SILENCE_MAX)).is_ok();
    let end = loop {
        match source.read(PIECE_BYTES) {
            Ok(Some(mut piece)) => {
                // A value can be larger than a chunk.
                while !piece.is_empty() {
                    let len = piece.len().min(PIECE_BYTES);
                    if !send(Ok(Some(piece.split_to(len)))) {
                        return;
                    }
                }
            }
            Ok(None) => break Ok(None),
            Err(error) => break Err(to_status(backup_failed(&error))),
        }
    };
    send(end);
}

#[cfg(test)]
mod tests {
    use coracle::{
        client::{Client, ClientOptions},
        level::{
            MemoryKv,
            auth::{UserChange, UserCommand, Users},
            machine::{
                read_backup,
                wire::{Op, Txn},
            },
            store::{self, Answer, Call, Kv, KvExt},
        },
    };

    use super::{
        super::{ApiLimits, tests::start_with},
        *,
    };

    #[tokio::test]
    async fn backup_arrives_completely_and_values_may_be_larger_than_a_message() {
        let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
        let client = Client::connect([&served.address], ClientOptions::default()).await.unwrap();
        for number in 0..3_u8 {
            let value = vec![number; PIECE_BYTES];
            let put = Op::Put { key: vec![number].into(), value: value.into() };
            client.commit(Txn { ops: vec![put] }, None).await.unwrap();
        }
        let mut backup = client.backup().await.unwrap();
        let mut bytes = Vec::new();
        while let Some(piece) = backup.next().await.unwrap() {
            assert!(piece.len() <= PIECE_BYTES);
            bytes.extend_from_slice(&piece);
        }
        let mut lengths = Vec::new();
        let summary = read_backup(&mut &bytes[..], |key| {
            lengths.push(key.value.len());
            Ok(())
        });
        assert_eq!((summary.unwrap().keys, lengths), (3, vec![PIECE_BYTES; 3]));
    }

    /// A store that gets its first user just before a backup, so that clients without credentials lose access.
    struct Revoking(MemoryKv);

    #[tonic::async_trait]
    impl store::Kv for Revoking {
        async fn call(&self, call: Call) -> Result<Answer, Error> {
            Kv::call(&self.0, call).await
        }

        async fn backup(&self) -> Result<Box<dyn SnapshotSource>, Error> {
            let roles = Some(vec![UserRole::Admin]);
            let change = UserChange { roles, has_certificate: Some(true), ..UserChange::default() };
            Kv::users(&self.0).unwrap().administer(UserCommand::Set { name: "ada".to_owned(), change }).await?;
            Kv::backup(&self.0).await
        }

        fn users(&self) -> Option<Arc<dyn Users>> {
            Kv::users(&self.0)
        }
    }

    #[tokio::test]
    async fn backup_is_refused_if_access_is_lost_before_its_snapshot() {
        let served = start_with(Arc::new(Revoking(MemoryKv::new())), ApiLimits::default()).await;
        let client = Client::connect([&served.address], ClientOptions::default()).await.unwrap();
        let refused = client.backup().await.map(drop).unwrap_err();
        assert!(refused.to_string().contains("no credentials provided"), "{refused}");
    }

    #[tokio::test]
    async fn operator_gets_the_end_of_the_log_and_changes_its_level() {
        let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
        let client = Client::connect([&served.address], ClientOptions::default()).await.unwrap();
        let end = client.log_end(&served.address).await.unwrap();
        assert_eq!((end.node_id, end.term, end.index), (5, 2, 12));
        client.set_log_level(&served.address, "debug").await.unwrap();
        let refused = client.set_log_level(&served.address, "a=b=c").await.unwrap_err();
        assert!(refused.to_string().contains("a=b=c"), "{refused}");
    }
}
