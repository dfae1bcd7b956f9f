//! Routes a fake node's requests, in place of tonic's router, a feature that the workspace does not enable.

use std::{
    convert::Infallible,
    sync::atomic::Ordering,
    task::{Context, Poll},
};

use coracle_client::{
    pb::{self, cluster_server::ClusterServer, pipeline_call, pipeline_reply},
    wire,
};
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::Grpc,
};
use tonic_prost::ProstCodec;

use super::Fake;

#[derive(Clone)]
pub(super) struct Services(pub(super) Fake);

impl Service<http::Request<Body>> for Services {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let fake = self.0.clone();
        let method = request.uri().path().strip_prefix("/coracle.v1.KeyValueStore/").map(str::to_owned);
        fake.0.paths.lock().unwrap().extend(method.clone());
        macro_rules! serve {
            ($kind:ident, $handler:expr) => {
                Box::pin(async { Ok(Grpc::new(ProstCodec::default()).$kind(Handler(fake, $handler), request).await) })
            };
        }
        macro_rules! serve_call {
            ($name:ident) => {
                serve!(unary, |fake: Fake, request: Request<_>| async move {
                    match fake.unary(pipeline_call::Request::$name(request.into_inner())).await? {
                        pipeline_reply::Response::$name(response) => Ok(Response::new(response)),
                        other => panic!("unexpected response {other:?}"),
                    }
                })
            };
        }
        match method.as_deref().unwrap_or_default() {
            "Pipeline" if !fake.0.lacks_pipeline.load(Ordering::SeqCst) => serve!(streaming, Fake::pipeline),
            "Watch" => serve!(server_streaming, Fake::watch),
            "WatchMany" => serve!(streaming, Fake::watch_many),
            "GetMany" => serve_call!(GetMany),
            "ContainsMany" => serve_call!(ContainsMany),
            "Transact" => serve_call!(Transact),
            "Count" => serve_call!(Count),
            "OpenSnapshot" => serve!(unary, Fake::open_snapshot),
            "ReleaseSnapshot" => serve!(unary, Fake::release_snapshot),
            "OpenSession" => serve!(unary, Fake::open_session),
            "CloseSession" => serve!(unary, Fake::close_session),
            // This also rejects unknown paths.
            _ => ClusterServer::new(fake).call(request),
        }
    }
}

/// Passes the requests of one method to a function.
struct Handler<F>(Fake, F);

impl<F, Q, A, R> Service<Request<Q>> for Handler<F>
where
    F: Fn(Fake, Request<Q>) -> R,
    R: Future<Output = Result<Response<A>, Status>>,
{
    type Response = Response<A>;
    type Error = Status;
    type Future = R;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Q>) -> R {
        self.1(self.0.clone(), request)
    }
}

impl Fake {
    async fn unary(&self, request: pipeline_call::Request) -> Result<pipeline_reply::Response, Status> {
        let answer = self.execute(wire::request_from_wire(request).unwrap()).await?;
        self.0.lost_response.lock().unwrap().take().map_or_else(|| Ok(wire::response_to_wire(answer).unwrap()), Err)
    }

    async fn open_snapshot(self, _: Request<pb::SnapshotRequest>) -> Result<Response<pb::SnapshotResponse>, Status> {
        self.mode().await?;
        self.0.pinned.lock().unwrap().push(7);
        Ok(Response::new(pb::SnapshotResponse { revision: 7 }))
    }

    async fn release_snapshot(
        self,
        request: Request<pb::ReleaseRequest>,
    ) -> Result<Response<pb::ReleaseResponse>, Status> {
        self.0.pinned.lock().unwrap().retain(|pinned| *pinned != request.get_ref().revision);
        Ok(Response::new(pb::ReleaseResponse {}))
    }

    async fn open_session(
        self,
        _: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionResponse>, Status> {
        self.mode().await?;
        Ok(Response::new(pb::OpenSessionResponse { session: 3 }))
    }

    async fn close_session(
        self,
        _: Request<pb::CloseSessionRequest>,
    ) -> Result<Response<pb::CloseSessionResponse>, Status> {
        Ok(Response::new(pb::CloseSessionResponse {}))
    }
}
