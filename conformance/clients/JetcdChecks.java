// jetcd, the Java client. Usage: java JetcdChecks.java URL,...

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.election.NoLeaderException;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;

public class JetcdChecks {
  interface Body {
    void run() throws Exception;
  }

  static Client first;
  static Client second;

  public static void main(String[] args) {
    String[] urls = args[0].split(",");
    first = Client.builder().endpoints(urls).build();
    second = Client.builder().endpoints(urls[1]).build();
    check("members", JetcdChecks::members);
    check("put, get at a revision and delete", JetcdChecks::keyValue);
    check("transactions", JetcdChecks::transactions);
    check("watch", JetcdChecks::watch);
    check("lease", JetcdChecks::lease);
    check("Lock service", JetcdChecks::lock);
    check("Election service", JetcdChecks::election);
    System.exit(0);
  }

  static void members() throws Exception {
    var members = await(first.getClusterClient().listMember()).getMembers();
    equal(members.stream().map(member -> member.getName()).sorted().toList(), List.of("n1", "n2", "n3"));
  }

  static void keyValue() throws Exception {
    long revision = put("key", "1");
    put("key", "2");
    equal(get("key", 0), List.of("2"));
    equal(get("key", revision), List.of("1"));
    equal(await(first.getKVClient().delete(bytes("key"))).getDeleted(), 1L);
    equal(get("key", 0), List.of());
  }

  static void transactions() throws Exception {
    var absent = new Cmp(bytes("txn"), Cmp.Op.EQUAL, CmpTarget.version(0));
    for (String value : List.of("1", "2")) {
      var put = Op.put(bytes("txn"), bytes(value), PutOption.DEFAULT);
      equal(await(first.getKVClient().txn().If(absent).Then(put).commit()).isSucceeded(), value.equals("1"));
    }
    equal(get("txn", 0), List.of("1"));
  }

  static void watch() throws Exception {
    var seen = new LinkedBlockingQueue<String>();
    var option = WatchOption.builder().withRevision(put("watched", "1")).build();
    try (var _ = second.getWatchClient().watch(bytes("watched"), option, response ->
        response.getEvents().forEach(event -> seen.add(event.getEventType() + " " + event.getKeyValue().getValue())))) {
      equal(seen.poll(20, SECONDS), "PUT 1");
      await(first.getKVClient().delete(bytes("watched")));
      equal(seen.poll(20, SECONDS), "DELETE ");
    }
  }

  static void lease() throws Exception {
    long lease = grant();
    await(first.getKVClient().put(bytes("leased"), bytes("1"), PutOption.builder().withLeaseId(lease).build()));
    var leases = second.getLeaseClient();
    equal(await(leases.keepAliveOnce(lease)).getTTL(), 60L);
    var withKeys = LeaseOption.builder().withAttachedKeys().build();
    equal(await(leases.timeToLive(lease, withKeys)).getKeys(), List.of(bytes("leased")));
    await(leases.revoke(lease));
    equal(get("leased", 0), List.of());
  }

  static void lock() throws Exception {
    var held = await(first.getLockClient().lock(bytes("lock"), grant()));
    long lease = grant();
    var next = second.getLockClient().lock(bytes("lock"), lease);
    blocked(next);
    await(first.getLockClient().unlock(held.getKey()));
    equal(await(next).getKey(), bytes("lock/" + Long.toHexString(lease)));
    var last = first.getLockClient().lock(bytes("lock"), grant());
    blocked(last);
    await(first.getLeaseClient().revoke(lease));
    await(last);
  }

  static void election() throws Exception {
    var name = bytes("election");
    Election one = first.getElectionClient();
    Election two = second.getElectionClient();
    var leader = await(one.campaign(name, grant(), bytes("a"))).getLeader();
    var seen = new LinkedBlockingQueue<String>();
    two.observe(name, new Election.Listener() {
      public void onNext(LeaderResponse response) {
        seen.add(response.getKv().getValue().toString());
      }

      public void onError(Throwable error) {
        seen.add(error.toString());
      }

      public void onCompleted() {}
    });
    equal(seen.poll(20, SECONDS), "a");
    var successor = two.campaign(name, grant(), bytes("b"));
    blocked(successor);
    await(one.proclaim(leader, bytes("a2")));
    equal(seen.poll(20, SECONDS), "a2");
    equal(await(two.leader(name)).getKv().getValue(), bytes("a2"));
    await(one.resign(leader));
    equal(seen.poll(20, SECONDS), "b");
    await(two.resign(await(successor).getLeader()));
    try {
      throw new AssertionError("expected no leader, got " + await(one.leader(name)));
    } catch (ExecutionException error) {
      equal(error.getCause().getClass(), NoLeaderException.class);
    }
  }

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  static long put(String key, String value) throws Exception {
    return await(first.getKVClient().put(bytes(key), bytes(value))).getHeader().getRevision();
  }

  static List<String> get(String key, long revision) throws Exception {
    var response = await(second.getKVClient().get(bytes(key), GetOption.builder().withRevision(revision).build()));
    return response.getKvs().stream().map(found -> found.getValue().toString()).toList();
  }

  static long grant() throws Exception {
    return await(first.getLeaseClient().grant(60)).getID();
  }

  static <T> T await(Future<T> future) throws Exception {
    return future.get(20, SECONDS);
  }

  static void blocked(Future<?> future) throws Exception {
    SECONDS.sleep(1);
    if (future.isDone()) {
      throw new AssertionError("expected the call to block, got " + future.get());
    }
  }

  static void equal(Object actual, Object expected) {
    if (!expected.equals(actual)) {
      throw new AssertionError("expected " + expected + ", got " + actual);
    }
  }

  static void check(String description, Body body) {
    try {
      body.run();
      System.out.println("ok " + description);
    } catch (Exception | AssertionError error) {
      error.printStackTrace();
      System.out.println("FAIL " + description + ": " + error.toString().replace('\n', ' '));
    }
  }
}
