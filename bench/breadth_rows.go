package main

import "maps"

// A fixture is a cluster with data, and the rows that run on it in this order.
type fixture struct {
	topology topology
	// If set, runs once before the rows.
	load func(*stage) error
	// Gives each job a new cluster, because it would find the traces of an earlier job.
	singleUse bool
	rows      []breadthRow
}

// A breadthRow is one operation. Its function prepares it, measures it once and checks the responses.
type breadthRow struct {
	name string
	// Has a %d for the size.
	title string
	// The large size at scale 1.
	size int
	// The highest ratio of netsy's CPU time to etcd's, or 0 for none.
	target    float64
	protocols protocols
	run       func(*stage) error
}

type protocols int

const (
	withoutGateway protocols = iota
	withGateway
)

const (
	storedKeys      = 100_000
	historyEvents   = 2 * storedKeys
	uncachedKeys    = 40_000
	streamedKeys    = 15_000
	resumingKeys    = 20_000
	versionsOfKey   = 100_000
	longKeys        = 5000
	streamedBytes   = 20_000
	deletedKeys     = 50_000
	leasesAtOnce    = 20_000
	largeValueBytes = 1_000_000
)

var (
	// A snapshot to the bucket that the load made due would count against whichever operation runs then.
	quietNode = topology{nodes: 1, settings: shrinkSettings}
	// With the default cache, the small size would be cached and the large size would not.
	uncachedNode = withSetting(quietNode, "limits.cache_bytes_max", "1 MiB")
)

func withSetting(t topology, name string, value any) topology {
	t.settings = maps.Clone(t.settings)
	t.settings[name] = value
	return t
}

var fixtures = []fixture{
	{topology: quietNode, load: loadHistory, rows: []breadthRow{
		{"watch-key", "A single-key watch resumes behind %d events", historyEvents, 0.2, withGateway, resumeKeys(1)},
		{"watch-keys", "500 single-key watches on one stream resume behind %d events", historyEvents, 0.2, withoutGateway, resumeKeys(quietKeys)},
		{"watch-quiet", "40 quiet watches resume within a second, behind %d events", storedKeys, 0.5, withGateway, resumeInTurn},
		{"watch-prefix", "A prefix watch replays %d events", historyEvents, 0.35, withGateway, replayHistory(1, false)},
		{"watch-prev-kv", "A prefix watch with `prev_kv` replays %d events", historyEvents, 0.35, withGateway, replayHistory(1, true)},
		{"watch-ranges", "100 watches of ranges share %d events", historyEvents, 0.35, withoutGateway, replayHistory(100, false)},
		{"list-old", "List %d keys at an old revision", storedKeys, 0.5, withGateway, listOld},
		{"snapshot", "Snapshot of %d rows", historyEvents, 0.8, withGateway, streamSnapshot},
		{"hashkv", "HashKV of %d rows", historyEvents, 1.5, withGateway, hashRows},
		{"metrics", "`/metrics` with %d keys", storedKeys, 0.25, withoutGateway, scrapeMetrics},
		{"count", "Count %d keys", storedKeys, 0, withGateway, countKeys},
		{"list-sorted", "The 100 latest of %d keys", storedKeys, 0, withGateway, listLatest},
		{"list-filtered", "Filter %d keys by revision", storedKeys, 0, withGateway, listFiltered},
		{"list-pages", "List %d keys at an old revision in pages of 500", storedKeys, 0, withGateway, listInPages},
		{"txn-gets", "A transaction of 128 gets among %d keys", storedKeys, 0, withGateway, getInTransactions},
	}},
	{topology: uncachedNode, load: storing(uncachedKeys, objectBytes), rows: []breadthRow{
		{"list-uncached", "List %d uncached values of 4 KiB", uncachedKeys, 0.5, withGateway, listCurrent},
	}},
	{topology: uncachedNode, load: storing(streamedKeys, streamedBytes), rows: []breadthRow{
		{"range-stream", "RangeStream of %d uncached values of 20 KB", streamedKeys, 0.6, withoutGateway, streamRange},
	}},
	{topology: quietNode, singleUse: true, rows: []breadthRow{
		{"compact", "Compact %d superseded values", storedKeys, 1, withGateway, compactSuperseded},
		{"delete-watched", "%d watchers of one delete of 16 MB, with `prev_kv`", 40, 0, withGateway, deleteWatched},
		{"defragment", "Defragment after deleting half of %d values of 100 KB", 2000, 0, withGateway, defragmentHalf},
		{"grants", "%d grants to one role", 10_000, 0, withGateway, grantPermissions},
	}},
	{topology: quietNode, rows: []breadthRow{
		{"put-large", "A put of %d bytes", largeValueBytes, 0.8, withGateway, putLarge(50, 0)},
		{"put-watched", "A put of %d bytes to 20 watch streams", largeValueBytes, 0.5, withGateway, putLarge(10, 20)},
	}},
	{topology: quietNode, rows: []breadthRow{
		{"time-to-live", "TimeToLive with %d keys", 20_000, 0.3, withGateway, listLeaseKeys},
		{"delete", "Delete %d keys", deletedKeys, 0.5, withGateway, deleteStored},
		{"revoke", "Revoke a lease with %d keys", deletedKeys, 0.5, withGateway, revokeKeys},
	}},
	{topology: oneNode, load: loadAndRest, rows: []breadthRow{
		{"restart", "Restart with %d keys", storedKeys, 0.5, withoutGateway, restartNode},
		{"restore", "Restore %d keys until they are served", storedKeys, 1.3, withoutGateway, restoreNode},
	}},
	{topology: oneNode, load: loadAndRest, rows: []breadthRow{
		{"new-member", "Add a second member to %d keys", storedKeys, 1, withoutGateway, addMember},
	}},
	{topology: threePlainNodes, load: loadAndRest, rows: []breadthRow{
		{"idle", "Three idle nodes with %d keys, per second", storedKeys, 1, withoutGateway, stayIdle},
	}},
	{topology: quietNode, load: loadRoles, rows: []breadthRow{
		{"get-roles", "A get by a user with %d roles", rolesOfUser, 0.25, withGateway, getWithRoles},
	}},
	{topology: quietNode, load: storing(resumingKeys, breadthValueBytes), rows: []breadthRow{
		{"watch-many", "%d single-key watches resume behind as many events", resumingKeys, 0, withoutGateway, resumeEveryKey},
		{"watch-churn", "Create and cancel %d watches on one stream", resumingKeys, 0, withoutGateway, churnWatches},
		{"watch-overlap", "1,000 puts beside %d watches of nested ranges", resumingKeys, 0, withoutGateway, putBesideRanges},
		{"txn-puts", "Put %d keys in transactions of 128 compares and puts", resumingKeys, 0, withGateway, putInTransactions},
	}},
	{topology: quietNode, load: loadVersions, rows: []breadthRow{
		{"versions-get", "Get an old one of a key's %d versions", versionsOfKey, 0, withGateway, getVersions},
		{"versions-compact", "Compact a key's %d versions", versionsOfKey, 0, withoutGateway, (*stage).measureCompaction},
	}},
	{topology: quietNode, singleUse: true, rows: []breadthRow{
		{"long-keys", "Put, list and delete %d keys of 8 KiB", longKeys, 0, withGateway, cycleLongKeys},
		{"users", "Add %d users", 2000, 0, withGateway, addUsers},
	}},
	{topology: quietNode, load: loadLeases, rows: []breadthRow{
		{"lease-list", "List %d leases", leasesAtOnce, 0, withGateway, listLeases},
	}},
	{topology: quietNode, rows: []breadthRow{
		{"lease-expiry", "%d leases with one key each expire together", leasesAtOnce, 0, withoutGateway, expireLeases},
	}},
}
