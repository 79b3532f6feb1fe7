//! Watch semantics beyond those in `watch_semantics`.

use crate::api::check::revision;
use netsy_api::etcdserverpb as pb;
use netsy_api::etcdserverpb::watch_create_request::FilterType;
use netsy_e2e::ops::{delete, delete_range, op, put, txn, watch_all, watch_key, watch_prefix};
use netsy_e2e::watch::all_short;
use netsy_e2e::{Options, Server, retry};
use std::collections::BTreeMap;
use std::time::Duration;

#[tokio::test]
async fn ranges_of_keys() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut stream = client.watch().await;
    let to = |end: &[u8], key: &str| pb::WatchCreateRequest { range_end: end.to_vec().into(), ..watch_key(key) };
    let key = stream.add(watch_key("b")).await;
    let half_open = stream.add(to(b"c", "b")).await;
    let from = stream.add(to(b"\0", "b")).await;
    let all = stream.add(watch_all()).await;
    let no_key = stream.add(to(b"b", "")).await;
    let no_key_no_end = stream.add(watch_key("")).await;
    for written in ["a", "b", "bb", "c", "\0"] {
        client.put(written, "1").await;
    }
    let mut seen: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    while seen.values().map(Vec::len).sum::<usize>() < 1 + 2 + 3 + 5 + 2 + 1 {
        let response = stream.next().await;
        for event in response.events {
            seen.entry(response.watch_id)
                .or_default()
                .push(String::from_utf8_lossy(&event.kv.expect("kv").key).into_owned());
        }
    }
    assert_eq!(stream.progress().await, (6, vec![]), "no further event");
    assert_eq!(seen[&key], ["b"]);
    assert_eq!(seen[&half_open], ["b", "bb"]);
    assert_eq!(seen[&from], ["b", "bb", "c"]);
    assert_eq!(seen[&all], ["a", "b", "bb", "c", "\0"]);
    assert_eq!(seen[&no_key], ["a", "\0"], "no key means from the first");
    assert_eq!(seen[&no_key_no_end], ["\0"], "no key and no end is the key \\0 alone");
}

#[tokio::test]
async fn start_revision_0_means_from_now() {
    let server = Server::start().await;
    let client = server.client().await;
    client.put("a", "1").await;
    let mut stream = client.watch().await;
    let created = stream.create(watch_key("a")).await;
    assert_eq!(revision(&created.header), 2);
    client.put("a", "2").await;
    let response = stream.next().await;
    assert_eq!(revision(&response.header), 3, "a live event comes with its own revision");
    assert_eq!(all_short(&response.events), ["P a=2 @3"]);
    // A watch that starts at the current revision receives that revision's events.
    stream.add(pb::WatchCreateRequest { start_revision: 3, ..watch_key("a") }).await;
    assert_eq!(all_short(&stream.events(1).await), ["P a=2 @3"]);
    stream.add(pb::WatchCreateRequest { start_revision: 4, ..watch_key("a") }).await;
    client.put("a", "3").await;
    assert_eq!(all_short(&stream.events(3).await), ["P a=3 @4"; 3], "the first event of the last watch");
}

#[tokio::test]
async fn history_is_replayed_without_gaps_before_live_events() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut expected = Vec::new();
    for at in 0..2500i64 {
        let key = format!("k/{}", at % 7);
        let revision = client.put(key.as_str(), at.to_string()).await;
        expected.push(format!("P {key}={at} @{revision}"));
    }
    let mut stream = client.watch().await;
    stream.add(pb::WatchCreateRequest { start_revision: 2, ..watch_prefix("k/") }).await;
    let writer = client.clone();
    let live = tokio::spawn(async move {
        let mut live = Vec::new();
        for at in 0..300 {
            live.push(format!("P k/live={at} @{}", writer.put("k/live", at.to_string()).await));
        }
        live
    });
    let mut seen = Vec::new();
    while seen.len() < 2800 {
        let response = stream.next().await;
        let last = response.events.last().and_then(|event| event.kv.as_ref()).expect("events").mod_revision;
        assert!(revision(&response.header) >= last, "the header is never behind the events");
        seen.extend(all_short(&response.events));
    }
    expected.extend(live.await.expect("writer"));
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn a_transaction_arrives_in_one_response() {
    let server = Server::start().await;
    let client = server.client().await;
    client.put("k/0", "old").await;
    let mut live = client.watch().await;
    live.add(watch_prefix("k/")).await;
    for round in 0..20 {
        let mut ops: Vec<_> = (1..=40).map(|at| op(put(format!("k/{at:02}"), round.to_string()))).collect();
        ops.push(op(delete("k/0")));
        client.txn(txn(vec![], ops, vec![])).await.expect("txn");
        client.put("k/0", round.to_string()).await;
    }
    let mut replay = client.watch().await;
    replay.add(pb::WatchCreateRequest { start_revision: 3, ..watch_prefix("k/") }).await;
    for stream in [&mut live, &mut replay] {
        let mut last = 2;
        while last < 42 {
            let response = stream.next().await;
            let mut per_revision: BTreeMap<i64, usize> = BTreeMap::new();
            for event in &response.events {
                *per_revision.entry(event.kv.as_ref().expect("kv").mod_revision).or_default() += 1;
            }
            for (revision, events) in per_revision {
                assert_eq!(revision, last + 1);
                assert_eq!(events, if revision % 2 == 1 { 41 } else { 1 }, "revision {revision} is whole");
                last = revision;
            }
        }
    }
    // Events keep the order of the transaction's operations.
    let mut first = client.watch().await;
    first.add(pb::WatchCreateRequest { start_revision: 3, ..watch_prefix("k/") }).await;
    let events = all_short(&first.next().await.events[..41]);
    assert_eq!(
        (events[0].as_str(), events[39].as_str(), events[40].as_str()),
        ("P k/01=0 @3", "P k/40=0 @3", "D k/0 @3")
    );
}

#[tokio::test]
async fn filters_and_deletes_of_a_range() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut stream = client.watch().await;
    let with = |filters: &[FilterType]| pb::WatchCreateRequest {
        filters: filters.iter().map(|filter| *filter as i32).collect(),
        ..watch_prefix("k/")
    };
    let puts = stream.add(with(&[FilterType::Nodelete])).await;
    let deletes = stream.add(with(&[FilterType::Noput])).await;
    let nothing = stream.add(with(&[FilterType::Noput, FilterType::Nodelete])).await;
    client.put("k/1", "1").await;
    client.put("k/2", "1").await;
    client.delete_range(delete_range("k/", "k0")).await.expect("delete");
    let (at, events) = stream.progress().await;
    assert_eq!(at, 4, "what is filtered out does not hold up progress");
    assert_eq!(all_short(&events), ["P k/1=1 @2", "P k/2=1 @3", "D k/1 @4", "D k/2 @4"]);

    // Replays the history with each filter.
    for (filter, expected) in
        [(FilterType::Nodelete, vec!["P k/1=1 @2", "P k/2=1 @3"]), (FilterType::Noput, vec!["D k/1 @4", "D k/2 @4"])]
    {
        let mut replay = client.watch().await;
        replay.add(pb::WatchCreateRequest { start_revision: 2, ..with(&[filter]) }).await;
        assert_eq!(all_short(&replay.progress().await.1), expected);
    }
    assert_eq!((puts, deletes, nothing), (0, 1, 2));
}

#[tokio::test]
async fn prev_kv_of_history() {
    let server = Server::start().await;
    let client = server.client().await;
    for value in ["1", "2"] {
        client.put("a", value).await;
    }
    client.delete("a").await;
    client.put("a", "3").await;
    let mut stream = client.watch().await;
    stream.add(pb::WatchCreateRequest { start_revision: 2, prev_kv: true, ..watch_key("a") }).await;
    let events = stream.events(4).await;
    let prev: Vec<_> = events
        .iter()
        .map(|event| event.prev_kv.as_ref().map(|kv| (kv.value.clone(), kv.version, kv.create_revision)))
        .collect();
    assert_eq!(prev, [None, Some(("1".into(), 1, 2)), Some(("2".into(), 2, 2)), None]);
    assert_eq!(events[3].kv.as_ref().map(|kv| (kv.create_revision, kv.version)), Some((5, 1)), "a new life of the key");
}

#[tokio::test]
async fn fragments_of_a_large_revision() {
    let server = Server::start().await;
    let client = server.client().await;
    for at in 0..12 {
        client.put(format!("k/{at:02}"), vec![b'v'; 700 << 10]).await;
    }
    // One revision whose events, with `prev_kv`, far exceed the message size limit.
    let mut stream = client.watch().await;
    let last = client.get("k/11").await.expect("put").mod_revision;
    stream
        .add(pb::WatchCreateRequest { start_revision: last + 1, fragment: true, prev_kv: true, ..watch_prefix("k/") })
        .await;
    client.delete_range(delete_range("k/", "k0")).await.expect("delete");
    let (mut events, mut fragments, mut headers) = (Vec::new(), 0, Vec::new());
    while events.len() < 12 {
        let response = stream.next().await;
        let bytes: usize =
            response.events.iter().map(|event| event.prev_kv.as_ref().map_or(0, |kv| kv.value.len())).sum();
        assert!(bytes <= 3 << 20, "a fragment of {bytes} bytes");
        fragments += usize::from(response.fragment);
        headers.push((revision(&response.header), response.fragment));
        events.extend(response.events);
        assert_eq!(
            events.len() == 12,
            !response.fragment || events.len() == 12,
            "all but the last say that more comes"
        );
    }
    assert!(fragments >= 3, "8 MiB came in {fragments} fragments");
    assert_eq!(headers.pop(), Some((last + 1, false)), "the last fragment completes the revision");
    // etcd's headers run ahead of the events.
    let incomplete = if netsy_e2e::Kind::under_test() == netsy_e2e::Kind::Netsy { last } else { last + 1 };
    assert!(headers.iter().all(|(revision, _)| *revision == incomplete), "{headers:?}");

    let mut whole = client.watch().await;
    whole.add(pb::WatchCreateRequest { start_revision: last + 1, prev_kv: true, ..watch_prefix("k/") }).await;
    assert!(!whole.next().await.fragment, "nobody asked for fragments");
}

#[tokio::test]
async fn periodic_progress_notifications() {
    let server = Server::start_with(Options { progress_interval: Some("500ms"), ..Options::default() }).await;
    let client = server.client().await;
    let mut stream = client.watch().await;
    stream.add(watch_key("b")).await;
    let told = stream.add(pb::WatchCreateRequest { progress_notify: true, ..watch_key("a") }).await;
    client.put("unwatched", "1").await;
    // A notice may precede the put.
    let notice = retry(60, async || {
        let notice = stream.next().await;
        if revision(&notice.header) == 1 { Err(format!("{notice:?}")) } else { Ok(notice) }
    })
    .await;
    assert_eq!((notice.watch_id, notice.events.len(), notice.created, notice.canceled), (told, 0, false, false));
    assert_eq!(revision(&notice.header), 2, "a notice names the store's revision");
    let again = stream.next().await;
    assert_eq!((again.watch_id, again.events.len()), (told, 0));
}

#[tokio::test]
async fn ids_are_per_stream_and_reused_only_after_cancel() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut stream = client.watch().await;
    assert_eq!(stream.add(pb::WatchCreateRequest { watch_id: 1, ..watch_key("a") }).await, 1);
    assert_eq!(stream.add(watch_key("a")).await, 0);
    assert_eq!(stream.add(watch_key("a")).await, 2, "a taken id is stepped over");
    stream.cancel(1).await;
    assert!(stream.next().await.canceled);
    assert_eq!(
        stream.add(pb::WatchCreateRequest { watch_id: 1, ..watch_key("b") }).await,
        1,
        "a canceled id is free again"
    );

    // The ID of a watch cancelled by compaction stays in use until the client cancels it too.
    client.put("a", "1").await;
    client.put("a", "2").await;
    client.put("a", "3").await;
    client.compact(4, true).await.expect("compact");
    let mut other = client.watch().await;
    other.add(pb::WatchCreateRequest { watch_id: 9, start_revision: 2, ..watch_key("a") }).await;
    assert!(other.next().await.canceled);
    let taken = other.create(pb::WatchCreateRequest { watch_id: 9, ..watch_key("a") }).await;
    assert!(taken.canceled, "the id is taken: {taken:?}");
    assert_eq!(taken.cancel_reason, "mvcc: duplicate watch ID provided on the WatchStream");
}

#[tokio::test]
async fn many_watches_on_one_stream() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut stream = client.watch().await;
    for at in 0..500 {
        assert_eq!(stream.add(watch_key(format!("k/{}", at % 250))).await, at);
    }
    for at in 0..250 {
        client.put(format!("k/{at}"), "1").await;
    }
    let mut seen = vec![0; 500];
    for _ in 0..500 {
        let response = stream.next().await;
        assert_eq!(response.events.len(), 1);
        seen[response.watch_id as usize] += 1;
    }
    assert!(seen.iter().all(|count| *count == 1), "{seen:?}");
    assert_eq!(stream.progress().await, (251, vec![]));
}

#[tokio::test]
async fn a_slow_reader_loses_nothing() {
    let server = Server::start().await;
    let client = server.client().await;
    let slow = server.client().await;
    let mut stream = slow.watch().await;
    stream.add(pb::WatchCreateRequest { prev_kv: true, ..watch_prefix("k/") }).await;
    // Writes 64 MiB while nothing is read, far more than the socket buffers and flow control windows hold.
    let value = vec![b'v'; 32 << 10];
    for at in 0..2048i64 {
        assert_eq!(client.put(format!("k/{}", at % 5), value.clone()).await, at + 2);
    }
    let mut last = 1;
    while last < 2049 {
        for event in stream.next().await.events {
            let kv = event.kv.expect("kv");
            assert_eq!(kv.mod_revision, last + 1);
            assert_eq!(kv.value.len(), value.len());
            assert_eq!(event.prev_kv.map(|prev| prev.mod_revision), (last > 5).then_some(last - 4));
            last += 1;
        }
    }
    assert_eq!(stream.progress().await, (2049, vec![]));
}

#[tokio::test]
async fn a_half_closed_stream_keeps_its_watch() {
    let server = Server::start().await;
    let client = server.client().await;
    // The request stream ends, leaving the call half-closed.
    let request =
        pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(watch_key("a"))) };
    let mut service = netsy_clients::watch_client::WatchClient::new(client.channel());
    let mut responses = service.watch(tokio_stream::iter([request])).await.expect("watch").into_inner();
    assert!(responses.message().await.expect("answer").expect("created").created);
    // A later request on the same connection arrives after the end of the request stream.
    client.revision().await;
    client.put("a", "1").await;
    let response =
        tokio::time::timeout(Duration::from_secs(10), responses.message()).await.expect("an event").expect("answer");
    assert_eq!(all_short(&response.expect("an event").events), ["P a=1 @2"]);
}

#[tokio::test]
async fn a_running_watch_ends_when_a_compaction_overtakes_it() {
    let server = Server::start().await;
    let client = server.client().await;
    let slow = server.client().await;
    let mut stream = slow.watch().await;
    stream.add(watch_prefix("k/")).await;
    let value = vec![b'v'; 64 << 10];
    for at in 0..600 {
        client.put(format!("k/{}", at % 3), value.clone()).await;
    }
    client.compact(601, true).await.expect("compact");
    // The undelivered events are now compacted. The watch must either still get them all or be cancelled.
    let mut last = 1;
    loop {
        let response = stream.next().await;
        if response.canceled {
            assert_eq!(
                (response.compact_revision, response.cancel_reason.as_str(), response.events.len()),
                (601, "", 0)
            );
            assert!(last < 601);
            break;
        }
        for event in response.events {
            let revision = event.kv.expect("kv").mod_revision;
            assert_eq!(revision, last + 1, "no gap without a cancel");
            last = revision;
        }
        if last == 601 {
            break;
        }
    }
}

#[tokio::test]
async fn has_leader_metadata_is_accepted() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut metadata = tonic::metadata::MetadataMap::new();
    metadata.insert("hasleader", "true".parse().expect("ascii"));
    let mut stream = client.watch_with(metadata);
    stream.add(watch_key("a")).await;
    client.put("a", "1").await;
    assert_eq!(all_short(&stream.events(1).await), ["P a=1 @2"]);
}
