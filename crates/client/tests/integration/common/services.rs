//! Routes a fake node's requests, in place of tonic's router, a feature that the workspace does not enable.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use coracle_client::{
    pb::{
        self,
        cluster_server::ClusterServer,
        kv_server::{Kv, KvServer},
        pipeline_call, pipeline_reply,
        store_server::{Store, StoreServer},
    },
    wire,
};
use coracle_level::store::{Answer, Call, ReadResponse};
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::{Grpc, StreamingService, UnaryService},
};
use tonic_prost::ProstCodec;

use super::{Fake, Replies, Version};

/// `KeyValueStore` methods whose messages and handlers a deprecated service shares.
const SHARED: [(&str, &str); 8] = [
    ("GetMany", "Kv/GetMany"),
    ("ContainsMany", "Kv/ContainsMany"),
    ("OpenSession", "Kv/OpenSession"),
    ("CloseSession", "Kv/CloseSession"),
    ("OpenSnapshot", "Kv/Snapshot"),
    ("ReleaseSnapshot", "Kv/Release"),
    ("Watch", "Store/Watch"),
    ("WatchMany", "Store/WatchMany"),
];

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
        let path = request.uri().path().trim_start_matches("/coracle.v1.").to_owned();
        if ["KeyValueStore/", "Kv/", "Store/"].iter().any(|service| path.starts_with(service)) {
            self.0.0.paths.lock().unwrap().push(path.clone());
        }
        route(self.0.clone(), &path, request)
    }
}

fn route(fake: Fake, path: &str, mut request: http::Request<Body>) -> BoxFuture<http::Response<Body>, Infallible> {
    let version = *fake.0.version.lock().unwrap();
    let method = path.strip_prefix("KeyValueStore/").filter(|_| version == Version::Current);
    if let Some((_, path)) = SHARED.iter().find(|(name, _)| method == Some(name)) {
        *request.uri_mut() = format!("/coracle.v1.{path}").parse().unwrap();
        return route(fake, path, request);
    }
    match method {
        Some("Pipeline") => Box::pin(async { Ok(Grpc::new(ProstCodec::default()).streaming(fake, request).await) }),
        Some("Transact") => {
            Box::pin(async { Ok(Grpc::new(ProstCodec::default()).unary(Transact(fake), request).await) })
        }
        Some("Count") => Box::pin(async { Ok(Grpc::new(ProstCodec::default()).unary(Count(fake), request).await) }),
        _ if path.starts_with("Kv/") => KvServer::new(fake).call(request),
        _ if path.starts_with("Store/") && version != Version::V0_1_0 => StoreServer::new(fake).call(request),
        // This also rejects unknown paths.
        _ => ClusterServer::new(fake).call(request),
    }
}

impl StreamingService<pb::PipelineRequest> for Fake {
    type Response = pb::PipelineResponse;
    type ResponseStream = Replies;
    type Future = BoxFuture<Response<Replies>, Status>;

    fn call(&mut self, request: Request<Streaming<pb::PipelineRequest>>) -> Self::Future {
        Box::pin(self.clone().pipeline(request))
    }
}

struct Transact(Fake);

impl UnaryService<pb::TransactRequest> for Transact {
    type Response = pb::TransactResponse;
    type Future = BoxFuture<Response<pb::TransactResponse>, Status>;

    fn call(&mut self, request: Request<pb::TransactRequest>) -> Self::Future {
        let (fake, request) = (self.0.clone(), pipeline_call::Request::Transact(request.into_inner()));
        Box::pin(async move {
            let Ok(Call::Commit { txn, once }) = wire::request_from_wire(request) else { panic!("not a blind write") };
            let committed = fake.commit(Request::new(wire::commit_to_wire(txn, once))).await?.into_inner();
            if let Some(status) = fake.0.lost_response.lock().unwrap().take() {
                return Err(status);
            }
            match wire::response_to_wire(Answer::Committed(wire::committed_from_wire(committed))) {
                Ok(pipeline_reply::Response::Transact(response)) => Ok(Response::new(response)),
                other => panic!("unexpected response {other:?}"),
            }
        })
    }
}

struct Count(Fake);

impl UnaryService<pb::CountRequest> for Count {
    type Response = pb::CountResponse;
    type Future = BoxFuture<Response<pb::CountResponse>, Status>;

    fn call(&mut self, _: Request<pb::CountRequest>) -> Self::Future {
        let fake = self.0.clone();
        Box::pin(async move {
            let found =
                wire::found_from_wire(fake.lookup(Request::new(Default::default())).await?.into_inner()).unwrap();
            let ReadResponse::Count(count) = found.value else { panic!("not a count") };
            Ok(Response::new(pb::CountResponse { count, revision: found.revision.0 }))
        })
    }
}
