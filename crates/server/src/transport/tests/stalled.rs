//! A stalled node refuses calls so that gRPC retries them elsewhere, and stays open to operators.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering};

struct Stalling {
    echo: Arc<Echo>,
    is_stalled: AtomicBool,
}

impl Routes for Stalling {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        self.echo.start(incoming)
    }

    fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        self.echo.clone().http(request)
    }
}

/// Calls `rpc` on a new connection, which the returned task drives until the server ends it.
async fn call_once(
    addr: SocketAddr,
    rpc: Rpc,
) -> (Result<(), h2::Error>, h2::client::SendRequest<Bytes>, JoinHandle<()>) {
    let (client, connection) = h2::client::handshake(TcpStream::connect(addr).await.unwrap()).await.unwrap();
    let connection = tokio::spawn(connection.map(drop));
    let request = Request::post(format!("http://{addr}{}", rpc.path())).header("content-type", "application/grpc");
    let mut client = client.ready().await.unwrap();
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    // An empty message. The stream may have been refused already.
    let _ = body.send_data(Bytes::from_static(&[0; 5]), true);
    (response.await.map(drop), client, connection)
}

#[tokio::test]
async fn a_stalled_node_refuses_the_stream_and_ends_the_connection_but_serves_operators() {
    let metrics = Metrics::new().unwrap();
    let routes = Arc::new(Stalling { echo: Arc::new(Echo(metrics.clone())), is_stalled: AtomicBool::new(true) });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let listening = Listening {
        routes: routes.clone(),
        acceptor: Plain,
        limits: ConnectionLimits::default(),
        connections_max: 100,
        always_evictable: false,
        closes_socket: true,
        traffic: metrics.traffic(),
        connections: metrics.connections(),
    };
    let (_drain, drained) = watch::channel(false);
    tokio::spawn(listening.run(listener, drained, Duration::from_secs(5)));

    let (outcome, _client, connection) = call_once(addr, Rpc::Put).await;
    assert_eq!(outcome.unwrap_err().reason(), Some(h2::Reason::REFUSED_STREAM));
    tokio::time::timeout(Duration::from_secs(60), connection).await.expect("the server ends it").unwrap();
    call_once(addr, Rpc::Status).await.0.unwrap();

    routes.is_stalled.store(false, Ordering::Relaxed);
    call_once(addr, Rpc::Put).await.0.unwrap();
}
