"""etcd3gw, OpenStack's client for the JSON gateway. Usage: etcd3gw_checks.py HOST:PORT,..."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import etcd3gw
from checks import check, equal

addresses = [address.split(":") for address in sys.argv[1].split(",")]
first, second, third = (
    etcd3gw.client(host, int(port), timeout=20) for host, port in addresses
)


@check("status and members")
def _():
    members = first.members()
    equal(sorted(member["name"] for member in members), ["n1", "n2", "n3"])
    assert first.status()["leader"] in [member["ID"] for member in members]


@check("put, get and delete across members")
def _():
    first.put("key", b"\x00\xff")
    equal(second.get("key"), [b"\x00\xff"])
    equal([third.delete("key"), third.delete("key")], [True, False])
    equal(first.get("key"), [])


@check("sorted prefix read and prefix delete")
def _():
    for name in "bac":
        first.put(f"list/{name}", name)
    found = second.get_prefix("list/", sort_order="descend", sort_target="key")
    equal([value for value, _ in found], [b"c", b"b", b"a"])
    assert third.delete_prefix("list/")
    equal(first.get_prefix("list/"), [])


@check("transactions")
def _():
    equal([first.create("txn", "1"), second.create("txn", "2")], [True, False])
    equal(third.replace("txn", "2", "3"), False)
    equal(third.replace("txn", "1", "4"), True)
    equal(first.get("txn"), [b"4"])


@check("lease refresh, revocation and expiry")
def _():
    lease = first.lease(ttl=60)
    second.put("leased", "1", lease=lease)
    equal(lease.refresh(), 60)
    assert 0 < lease.ttl() <= 60
    equal(lease.keys(), [b"leased"])
    lease.revoke()
    equal(third.get("leased"), [])
    first.put("expiring", "1", lease=first.lease(ttl=2))
    deadline = time.monotonic() + 15
    while third.get("expiring"):
        assert time.monotonic() < deadline, "the lease did not expire"
        time.sleep(0.2)


@check("watch")
def _():
    first.put("watched", "1")
    revision = first.get("watched", metadata=True)[0][1]["mod_revision"]
    events, cancel = second.watch("watched", start_revision=int(revision))
    third.put("watched", "2")
    third.delete("watched")
    reader = ThreadPoolExecutor().submit(lambda: list(islice(events, 3)))
    try:
        seen = [(e.get("type"), e["kv"].get("value")) for e in reader.result(20)]
    finally:
        cancel()
    equal(seen, [(None, b"1"), (None, b"2"), ("DELETE", None)])


@check("lock")
def _():
    holder, rival = first.lock("lock", ttl=60), second.lock("lock", ttl=60)
    equal([holder.acquire(), rival.acquire()], [True, False])
    assert holder.is_acquired()
    equal([holder.release(), rival.acquire()], [True, True])
