package main

// A row is one workload, which gets fresh clusters, and the measures that are reported for it.
type row struct {
	name, title string
	topology    topology
	prepare     func(*cluster) (workload, error)
	targets     []target
}

// A target is the ratio of netsy to etcd that a measure should reach, or 0 for none.
type target struct {
	measure measure
	ratio   float64
}

type measure struct {
	name           string
	higherIsBetter bool
	of             func(sample) float64
}

var (
	throughput = measure{"requests/s", true, func(s sample) float64 { return s.PerSecond }}
	p99        = measure{"p99 ms", false, func(s sample) float64 { return s.P99Ms }}
	cpu        = measure{"server CPU µs/request", false, func(s sample) float64 { return 1e6 * s.ServerCores / s.PerSecond }}
	switches   = measure{"thread sleeps/request", false, func(s sample) float64 { return s.SleepsPerRequest }}
	serialCPU  = measure{"serial CPU µs/request", false, func(s sample) float64 { return s.SerialMicros }}
	storeCPU   = measure{"datastore CPU ms/s", false, func(s sample) float64 { return 1e3 * s.ServerCores }}
	storeP99   = measure{"etcd requests, p99 ms", false, p99.of}
	storeMean  = measure{"etcd requests, mean ms", false, func(s sample) float64 { return s.MeanMs }}

	neighbourRate = measure{"neighbour's requests/s", true, func(s sample) float64 { return s.NeighbourPerSecond }}

	written     = measure{"written KB/request", false, func(s sample) float64 { return s.WrittenKB }}
	diskPerNode = measure{"disk KB/request, per node", false, func(s sample) float64 { return s.DiskKB }}

	idleHeap     = measure{"idle heap, MiB", false, anonymous.of}
	idleResident = measure{"idle resident, MiB", false, func(s sample) float64 { return s.ResidentMiB }}
	highestPeak  = measure{"highest peak, MiB", false, loadPeak.of}

	loadPeak    = measure{"peak while loading, MiB", false, func(s sample) float64 { return s.LoadPeakMiB }}
	restartPeak = measure{"peak after a restart, MiB", false, func(s sample) float64 { return s.RestartPeakMiB }}
	anonymous   = measure{"without mapped files, MiB", false, func(s sample) float64 { return s.AnonymousMiB }}
	restartTime = measure{"restart, s", false, func(s sample) float64 { return s.RestartSeconds }}

	threeNodes         = topology{nodes: 3, tls: true}
	threeProfiledNodes = topology{nodes: 3, tls: true, profiled: true}
	threePlainNodes    = topology{nodes: 3}
	oneNode            = topology{nodes: 1}
)

var rows = []row{
	{name: "put", title: "put 256 B, 1 client", topology: threeNodes,
		prepare: puts(1), targets: []target{{throughput, 1.8}, {p99, 0.5}}},
	{name: "put-leader", title: "put 256 B, 1 client at the leader", topology: threeNodes,
		prepare: putsAtLeader, targets: []target{{throughput, 1.8}, {switches, 0}}},
	{name: "put-many", title: "put 256 B, 100 clients", topology: threeNodes,
		prepare: puts(100), targets: []target{{cpu, 0.4}, {throughput, 0}}},
	{name: "txn-paced", title: "compare-and-put 4 KiB, 500/s", topology: threeNodes,
		prepare: withDiskWrites(compareAndPuts(500)), targets: []target{{cpu, 0.5}, {diskPerNode, 0.75}, {p99, 0}, {switches, 0}}},
	{name: "txn", title: "compare-and-put 4 KiB, 100 clients", topology: threeNodes,
		prepare: compareAndPuts(0), targets: []target{{cpu, 0.4}, {throughput, 0}}},
	{name: "compaction", title: "compare-and-put 4 KiB with compaction, one node", topology: oneNode,
		prepare: compactedWrites, targets: []target{{cpu, 0.65}, {written, 0}}},
	{name: "get", title: "linearizable get 4 KiB, 100 clients", topology: threeNodes,
		prepare: gets, targets: []target{{cpu, 0.25}, {throughput, 0}}},
	{name: "serial-put", title: "put 256 B, 256 at once on one connection", topology: threeProfiledNodes,
		prepare: onOneConnection(smallValueBytes, putOwnKey(serialClients)), targets: []target{{serialCPU, 1 / 1.3}}},
	{name: "serial-get", title: "linearizable get 4 KiB, 256 at once on one connection", topology: threeProfiledNodes,
		prepare: onOneConnection(objectBytes, getAnyKey), targets: []target{{serialCPU, 1 / 0.6}}},
	{name: "list-page", title: "list 1,000 × 4 KiB, one node, plain text", topology: oneNode,
		prepare: lists(1000, new(cachedListMiB)), targets: []target{{throughput, 0}, {cpu, 0.4}}},
	{name: "list-cached", title: "list 5,000 × 4 KiB, one node, plain text", topology: oneNode,
		prepare: lists(listKeys, new(cachedListMiB)), targets: []target{{throughput, 0}, {cpu, 0.4}}},
	{name: "list", title: "the same from a store beyond the cache", topology: oneNode,
		prepare: lists(listKeys, listMiB), targets: []target{{throughput, 2.5}, {cpu, 0.3}}},
	{name: "watch", title: "put to 1,000 watchers on 1,000 streams", topology: threeNodes,
		prepare: fanOut(watchers), targets: []target{{cpu, 0}, {p99, 0}}},
	{name: "watch-shared", title: "put to 1,000 watchers on 3 streams", topology: threeNodes,
		prepare: fanOut(3), targets: []target{{cpu, 0}, {p99, 0}}},
	{name: "watch-after-burst", title: "the same on 1,000 streams, after a burst of writes", topology: threeNodes,
		prepare: fanOutAfterBurst, targets: []target{{p99, 1}}},
	{name: "lease", title: "lease keep-alive, 100 clients", topology: threeNodes,
		prepare: keepAlives, targets: []target{{cpu, 0}, {throughput, 0}}},
	{name: "node-leases", title: "50,000 node Leases, three watchers", topology: threeNodes,
		prepare: nodeLeases, targets: []target{{cpu, 0}, {p99, 0}}},
	{name: "beside-lists", title: "compare-and-put beside 32 lists of 40 MB", topology: threePlainNodes,
		prepare: besideNeighbour("lists", objectBytes), targets: []target{{p99, 0}}},
	{name: "beside-watches", title: "compare-and-put beside 2,000 watches catching up", topology: threePlainNodes,
		prepare: besideNeighbour("watches", smallValueBytes), targets: []target{{p99, 0}}},
	{name: "beside-puts", title: "compare-and-put beside 4,000 puts of 700 B", topology: threePlainNodes,
		prepare: besideNeighbour("puts", 0), targets: []target{{p99, 0.08}, {neighbourRate, 0}}},
	{name: "beside-large-puts", title: "compare-and-put beside 64 puts of 1 MB", topology: threePlainNodes,
		prepare: besideNeighbour("large-puts", 0), targets: []target{{p99, 0.08}, {neighbourRate, 0}}},
	{name: "idle", title: "no requests", topology: threeNodes,
		prepare: idle, targets: []target{{storeCPU, 1}}},
	{name: "memory", title: "memory with 256 B values, one node", topology: oneNode,
		prepare: restarts, targets: []target{{loadPeak, 0.5}, {restartPeak, 0}, {anonymous, 0}, {restartTime, 1}}},
	{name: "memory-20k", title: "memory with 20,000 watched keys", topology: threeNodes,
		prepare: idleMemory(20_000), targets: []target{{idleHeap, 0.7}, {idleResident, 0}, {highestPeak, 0.55}}},
	{name: "memory-100k", title: "memory with 100,000 watched keys", topology: threeNodes,
		prepare: idleMemory(100_000), targets: []target{{idleHeap, 0.5}, {idleResident, 0}, {highestPeak, 0.55}}},
	{name: "kubernetes", title: "kube-apiserver, Pod and Lease churn", topology: threeNodes,
		prepare: churn, targets: []target{{storeCPU, 0.5}, {storeP99, 0.6}, {storeMean, 0}}},
}
