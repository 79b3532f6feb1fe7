//! The unfinished requests of all connections share one budget.

use super::*;
use crate::transport::request_budget::RequestBudget;

const BUDGET_BYTES: usize = 100_000;
const PATIENCE: Duration = Duration::from_secs(60);

struct Budgeted {
    echo: Arc<Echo>,
    requests: Arc<RequestBudget>,
}

impl Routes for Budgeted {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        self.echo.start(incoming)
    }

    fn request_budget(&self) -> Arc<RequestBudget> {
        self.requests.clone()
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        self.echo.clone().http(request)
    }
}

async fn start_budgeted() -> Running {
    let metrics = Metrics::new().unwrap();
    let requests = Arc::new(RequestBudget::new(BUDGET_BYTES));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let listening = Listening {
        routes: Arc::new(Budgeted { echo: Arc::new(Echo(metrics.clone())), requests }),
        acceptor: Plain,
        limits: ConnectionLimits::default(),
        connections_max: 100,
        always_evictable: false,
        closes_socket: true,
        traffic: metrics.traffic(),
        connections: metrics.connections(),
    };
    let (drain, drained) = watch::channel(false);
    let task = tokio::spawn(listening.run(listener, drained, Duration::from_secs(5)));
    Running { addr, metrics, drain, task }
}

fn put_of(value_bytes: usize) -> PutRequest {
    PutRequest { value: Bytes::from(vec![0; value_bytes]), ..key("a") }
}

#[tokio::test]
async fn a_request_that_never_ends_is_evicted_for_another_connection() {
    let server = start_budgeted().await;
    let mut greedy = server.h2().await;
    let (response, mut body) = greedy.send_request(grpc_request("/etcdserverpb.KV/Put"), false).unwrap();
    body.send_data(framed(&put_of(BUDGET_BYTES)).slice(..BUDGET_BYTES), false).unwrap();
    let mut response = std::pin::pin!(response);
    let mut other = server.client().await;
    let evicted = async {
        loop {
            // It spans frames, so it needs memory. It evicts once enough of the unfinished request has arrived.
            if let Err(status) = other.put(put_of(20_000)).await {
                panic!("locked out: {status:?}");
            }
            if let Ok(response) = tokio::time::timeout(Duration::from_millis(20), &mut response).await {
                return response.unwrap();
            }
        }
    };
    let refusal = tokio::time::timeout(PATIENCE, evicted).await.expect("an eviction");
    assert_eq!(refusal.headers()["grpc-message"], "etcdserver: too many requests");
    other.put(put_of(BUDGET_BYTES - 100)).await.expect("the whole budget is free again");
}

#[tokio::test]
async fn a_request_beyond_the_budget_gets_the_error_of_etcd() {
    let server = start_budgeted().await;
    let mut client = server.client().await;
    let status = client.put(put_of(2 * BUDGET_BYTES)).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "etcdserver: too many requests"));
    client.put(put_of(BUDGET_BYTES - 100)).await.expect("the whole budget is free again");
}
