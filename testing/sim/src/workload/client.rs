//! Sends requests and records them in the history.

use super::{auth, requests};
use crate::environment::process::Process;
use crate::node::Running;
use crate::rare::{OPS, SERVED};
use crate::world::{World, sleep, within};
use netsy_api::etcdserverpb as pb;
use netsy_history::{Done, Op, Outcome, Refusal, Request};
use netsy_service::Client;
use netsy_service::request::Request as Call;
use netsy_service::status::{Code, Status};
use std::sync::Arc;

/// Longer than the server's own deadline.
pub(super) const TIMEOUT_MS: u64 = 7_500;
/// A random run averages at most one operation in this time, in bursts. More load finds less than more seeds do.
const OP_INTERVAL_MS: u64 = 15;
const BURST_INTERVAL_MS: u64 = 250;

/// One client, which sends random requests to random nodes.
pub(super) async fn run(world: Arc<World>, number: u32) {
    world.sleep_until(world.scenario.clients_from.max(500)).await;
    loop {
        sleep(world.between((1, world.scenario.think_time_max))).await;
        while world.scenario.minimums.0 > 0 && world.journal.counted(OPS) > world.now() / OP_INTERVAL_MS {
            sleep(BURST_INTERVAL_MS - world.now() % BURST_INTERVAL_MS).await;
        }
        if world.clients.lock().stopped {
            return;
        }
        let (Some(process), request) = (world.pick(&world.started()), requests::random(&world)) else { continue };
        let is_lagging = world.scenario.lagging_nodes.contains(&process.machine) && !world.clients.lock().calm;
        if !is_lagging || request.is_serializable() {
            send(&world, number, &process, request).await;
        } else if world.chance(300) {
            send(&world, number, &process, requests::local_list(&world)).await;
        }
    }
}

/// The process's node, if it accepts connections.
pub(super) fn accepting(process: &Process) -> Option<Running> {
    process.state.lock().running.clone().filter(|running| !*running.draining.borrow())
}

pub(crate) async fn send(world: &World, client: u32, process: &Process, request: Request) {
    let invoked = world.now();
    sleep(world.between((0, 2))).await;
    let Some(Running { client: connection, start, requests, .. }) = accepting(process) else { return };
    world.clients.lock().in_flight += 1;
    let (connection, sent) = (auth::authorized(world, &connection), request.clone());
    let call = process.run(async move {
        let _in_flight = requests;
        call(&connection, sent).await
    });
    let outcome = within(TIMEOUT_MS, call).await.flatten().map_or(Outcome::Unknown, outcome);
    if process.node().is_some_and(|node| node.stall().is_some()) {
        world.clients.lock().stalled.push((client, invoked));
    }
    sleep(world.between((0, 2))).await;

    let op =
        Op { client, node: process.machine as u32, session: start, invoked, returned: world.now(), request, outcome };
    world.journal.print(format_args!("OP {op}"));
    world.journal.count(OPS);
    let mut clients = world.clients.lock();
    match &op.outcome {
        Outcome::Done(_) if !op.request.is_serializable() => {
            world.journal.count(SERVED);
            clients.served.insert((process.machine, op.request.may_write()), invoked);
        }
        Outcome::Unknown | Outcome::Refused(Refusal::Other(_)) => world.journal.count("op failed"),
        Outcome::Done(_) | Outcome::Refused(_) => {}
    }
    clients.in_flight -= 1;
    clients.ops.push(op);
}

async fn call(client: &Client, request: Request) -> Result<Done, Status> {
    macro_rules! done {
        ($call:ident($request:expr) -> $response:ident) => {{
            let response: pb::$response = client.call(Call::$call($request)).await?;
            Done { revision: response.header.as_ref().map_or(0, |header| header.revision), response: response.into() }
        }};
    }
    Ok(match request {
        Request::Put(put) => done!(Put(put) -> PutResponse),
        Request::DeleteRange(delete) => done!(DeleteRange(delete) -> DeleteRangeResponse),
        Request::Txn(txn) => done!(Txn(txn) -> TxnResponse),
        Request::Range(range) => done!(Range(range) -> RangeResponse),
        Request::LeaseGrant { id, ttl } => done!(LeaseGrant(pb::LeaseGrantRequest { id, ttl }) -> LeaseGrantResponse),
        Request::LeaseRevoke { id } => done!(LeaseRevoke(pb::LeaseRevokeRequest { id }) -> LeaseRevokeResponse),
        Request::LeaseKeepAlive { id } => {
            done!(LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }) -> LeaseKeepAliveResponse)
        }
        Request::LeaseTimeToLive { id, keys } => {
            done!(LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys }) -> LeaseTimeToLiveResponse)
        }
        Request::Compact { revision } => {
            done!(Compact(pb::CompactionRequest { revision, physical: false }) -> CompactionResponse)
        }
    })
}

fn outcome(result: Result<Done, Status>) -> Outcome {
    let status = match result {
        Ok(done) => return Outcome::Done(done),
        Err(status) => status,
    };
    let is_denied = matches!(status.code, Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied);
    let refusal =
        Refusal::from_error(&status.message).or_else(|| is_denied.then(|| Refusal::Other(status.to_string())));
    refusal.map_or(Outcome::Unknown, Outcome::Refused)
}
