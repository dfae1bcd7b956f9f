//! Sessions as they run with versions 0.1.0 and 0.1.1, which list all their groups in each hello.

use coracle_transport::{Frame, Transport};
use std::time::Duration;

use coracle_transport::{
    conformance::{self, Factory},
    session::{Connection, Greeting, Received},
};

use super::*;
use crate::sockets::{Sockets, SystemResolver};

type TcpAdapter = StreamAdapter<Sockets>;
type Listener = <TcpAdapter as Adapter>::Listener;

/// Clears the feature bits in the dialling side's hellos, so that both sides fall back.
struct Legacy<T>(T);

impl Adapter for Legacy<Arc<TcpAdapter>> {
    const NAME: &'static str = "legacy";
    type Connection = Legacy<TcpConnection>;
    type Listener = Listener;

    fn supports(address: &Address) -> bool {
        TcpAdapter::supports(address)
    }

    async fn connect(&self, address: &Address) -> Result<Self::Connection, SessionError> {
        self.0.connect(address).await.map(Legacy)
    }

    async fn bind(&self, address: &Address) -> Result<(Listener, Address), SessionError> {
        self.0.bind(address).await
    }

    async fn serve(self: Arc<Self>, listener: Listener, server: Server) {
        self.0.clone().serve(listener, server).await;
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        self.0.ask(address, question).await
    }
}

impl Connection for Legacy<TcpConnection> {
    fn add_greeting(&mut self, mut greeting: Greeting) -> Result<(), SessionError> {
        if let Greeting::Hello(introduction) = &mut greeting {
            introduction.hello.features &= u64::from(u32::MAX);
        }
        self.0.add_greeting(greeting)
    }

    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError> {
        self.0.add_frame(frame)
    }

    async fn write(&mut self) -> Result<(), SessionError> {
        self.0.write().await
    }

    async fn read_greeting(&mut self) -> Result<Greeting, SessionError> {
        self.0.read_greeting().await
    }

    async fn read(&mut self) -> Result<Received, SessionError> {
        self.0.read().await
    }
}

impl Factory for Legacy<()> {
    fn transport(&self) -> Arc<dyn Transport> {
        // Without permits for askers, each connection closes after one answer, as it does in these versions.
        let options = TcpOptions { handshakes_max: 0, ..TcpOptions::default() };
        let adapter = TcpAdapter::new(Sockets::new(Arc::new(SystemResolver)), options);
        let options = SessionOptions { backoff_max: Duration::from_millis(5), ..SessionOptions::default() };
        Arc::new(Endpoint::new(Legacy(Arc::new(adapter)), options))
    }

    fn bind(&self) -> Address {
        "/ip4/127.0.0.1/tcp/0".parse().unwrap()
    }

    fn is_reliable(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn the_protocol_of_earlier_versions_passes() {
    assert_eq!(conformance::transport(Legacy(())).await.skipped, [""; 0]);
}
