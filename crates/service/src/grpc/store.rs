//! gRPC service `Store`, for the same [`Kv`](coracle::level::Kv) as the service `Kv`.

use coracle::{
    client::{
        pb::{self, store_server},
        wire,
    },
    level::ReadRequest,
};
use tonic::{Request, Response, Streaming};

use super::{
    KvService,
    exchange::{Exchange, StoreCalls},
    kv::{Answer, complete_scan, snapshot_lease, to_status},
    watch::WatchStream,
    watch_many::WatchManyStream,
};

/// Sets the defaults and limits of an opened scan, as for a page and a snapshot.
pub(super) fn complete_lookup(mut lookup: ReadRequest) -> ReadRequest {
    if let ReadRequest::Open { scan, hold } = &mut lookup {
        complete_scan(scan, false);
        *hold = snapshot_lease(*hold);
    }
    lookup
}

#[tonic::async_trait]
impl store_server::Store for KvService {
    async fn update(&self, request: Request<pb::UpdateRequest>) -> Answer<pb::UpdateResponse> {
        let (update, once) = wire::update_from_wire(request.into_inner()).map_err(to_status)?;
        Ok(Response::new(wire::updated_to_wire(self.kv.update(update, once).await.map_err(to_status)?)))
    }

    async fn lookup(&self, request: Request<pb::LookupRequest>) -> Answer<pb::LookupResponse> {
        let (at, lookup) = wire::lookup_from_wire(request.into_inner()).map_err(to_status)?;
        let read = self.kv.lookup(at, complete_lookup(lookup)).await.map_err(to_status)?;
        Ok(Response::new(wire::found_to_wire(read)))
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Answer<WatchStream> {
        let stream = WatchStream::open(&self.watches, &*self.kv, request, self.stopping.clone());
        stream.map(Response::new).map_err(to_status)
    }

    type WatchManyStream = WatchManyStream;

    async fn watch_many(&self, request: Request<Streaming<pb::WatchManyRequest>>) -> Answer<WatchManyStream> {
        let streams_max = self.limits.streams_max;
        let stream = WatchManyStream::open(request, &self.kv, &self.watches, streams_max, self.stopping.clone());
        stream.map(Response::new).map_err(to_status)
    }

    type ExchangeStream = Exchange<StoreCalls>;

    async fn exchange(&self, request: Request<Streaming<pb::StoreExchangeRequest>>) -> Answer<Exchange<StoreCalls>> {
        Exchange::new(request, &self.kv, self.limits, self.stopping.clone()).map(Response::new)
    }
}
