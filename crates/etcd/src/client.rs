//! A minimal etcd client, for `coracle import etcd`, tests and benchmarks.

use futures_util::Stream;
use prost::Message;
use tonic::{
    Request, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, metadata::AsciiMetadataValue,
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::{error::Result, method::Method, pb};

/// An etcd client. Clones share its channel.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
    token: Option<AsciiMetadataValue>,
}

impl Client {
    /// Creates a client without credentials.
    pub fn new(channel: Channel) -> Client {
        Client { channel, token: None }
    }

    /// Authenticates, and sends the token with all later calls.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn authenticate(&mut self, name: String, password: String) -> Result<()> {
        let request = pb::AuthenticateRequest { name, password };
        let response: pb::AuthenticateResponse = self.call("auth/authenticate", request).await?;
        self.token = Some(response.token.parse().map_err(|_| Status::internal("the server sent an invalid token"))?);
        Ok(())
    }

    async fn prepare<T>(&self, name: &str, message: T) -> Result<(Grpc<Channel>, Request<T>, PathAndQuery)> {
        let path = PathAndQuery::from_static(Method::find(&format!("/v3/{name}"))?.grpc_path());
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(message);
        self.token.clone().map(|token| request.metadata_mut().insert("token", token));
        Ok((grpc, request, path))
    }

    /// Makes a unary gRPC call. `name` is the method's JSON gateway path, such as `kv/range`.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn call<R: Message + Default + 'static>(&self, name: &str, request: impl Message + 'static) -> Result<R> {
        let (mut grpc, request, path) = self.prepare(name, request).await?;
        Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
    }

    /// Like [`Client::call`], for a streaming method.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn stream<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        name: &str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<R>> {
        let (mut grpc, request, path) = self.prepare(name, requests).await?;
        Ok(grpc.streaming(request, path, ProstCodec::default()).await?.into_inner())
    }
}
