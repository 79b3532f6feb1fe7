//! Sends a scripted plan, and checks that it is all or nothing.

use super::auth;
use super::client::{TIMEOUT_MS, accepting};
use crate::world::{World, within};
use bytes::Bytes;
use netsy_api::etcdserverpb::{PutRequest, PutResponse};
use netsy_api::ids::Revision;
use netsy_api::log::{Entry, Mutation};
use netsy_api::plan::{PlannedWrite, WritePlanRequest, WritePlanResponse};
use netsy_history::{Done, Op, Outcome, Request};
use netsy_service::request::Request as Call;
use std::sync::Arc;

/// The first watcher covers it, and no other client creates a key below it.
const PREFIX: &str = "k9/plan/";
/// Above the numbers of all other clients.
const FIRST_CLIENT: u32 = 1 << 20;

/// The history gets each write as a put by a client of its own, so its checks cover the reads and watches.
pub(super) async fn send(world: Arc<World>, at: u64, machine: usize, keys: usize) {
    world.sleep_until(at).await;
    let Some(process) = world.process(machine) else { return };
    let Some(running) = accepting(&process) else { return };
    let write = |number| {
        let key = Bytes::from(format!("{PREFIX}{number}"));
        PlannedWrite { value: key.clone(), key, ..PlannedWrite::default() }
    };
    let writes: Vec<PlannedWrite> = (0..keys).map(write).collect();
    let request = WritePlanRequest { writes: writes.clone(), skip_conflicts: false };
    let (client, session, invoked) = (auth::authorized(&world, &running.client), running.start, world.now());
    drop(running);
    world.clients.lock().in_flight += 1;
    let call = process.run(async move { client.call::<WritePlanResponse>(Call::WritePlan(request)).await });
    let response = within(TIMEOUT_MS, call).await.flatten().and_then(Result::ok);
    if response.is_some() {
        world.journal.count("plan acknowledged");
    }
    let (returned, mut clients) = (world.now(), world.clients.lock());
    clients.in_flight -= 1;
    for (later, PlannedWrite { key, value, .. }) in (0_u32..).zip(writes.into_iter().rev()) {
        let outcome = response.as_ref().map_or(Outcome::Unknown, |response| {
            Outcome::Done(Done {
                revision: response.revision - i64::from(later),
                response: PutResponse::default().into(),
            })
        });
        let (client, request) =
            (FIRST_CLIENT + later, Request::Put(PutRequest { key, value, ..PutRequest::default() }));
        clients.ops.push(Op { client, node: machine as u32, session, invoked, returned, request, outcome });
    }
}

/// The committed log has all keys in one entry or none, and no other client was served from the middle of that entry.
pub(crate) fn check(world: &World) {
    let Some((.., keys)) = world.scenario.plan else { return };
    let is_planned =
        |mutation: &&Mutation| matches!(mutation, Mutation::Put { key, .. } if key.starts_with(PREFIX.as_bytes()));
    let planned = |entry: &Arc<Entry>| entry.mutations.iter().filter(is_planned).count();
    let entries: Vec<Arc<Entry>> =
        world.log.lock().entries.values().filter(|entry| planned(entry) > 0).cloned().collect();
    let entry = match &entries[..] {
        [] => return world.journal.count("plan not committed"),
        [entry] if planned(entry) == keys => entry,
        _ => {
            let parts: Vec<usize> = entries.iter().map(planned).collect();
            return world.journal.violation(format!("a plan of {keys} keys was committed in parts of {parts:?}"));
        }
    };
    world.journal.count("plan committed");
    let saw_part = |op: &&Op| {
        !(FIRST_CLIENT..u32::MAX).contains(&op.client)
            && op.done().is_some_and(|done| entry.is_cut_by(Revision(done.revision)))
    };
    let seen = world.clients.lock().ops.iter().find(saw_part).map(ToString::to_string);
    if let Some(op) = seen {
        world.journal.violation(format!("a client saw a part of the plan: {op}"));
    }
}
