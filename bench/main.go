// Command bench compares netsy with etcd in alternating rounds. README.md describes the method.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"time"
)

var (
	harness      = flag.String("harness", "", "`path` of netsy-harness")
	netsy        = flag.String("netsy", "", "`path` of netsy")
	etcd         = flag.String("etcd", "", "`path` of etcd")
	baseline     = flag.String("baseline", "", "compare with the netsy at this `path` instead of etcd")
	baseConfig   = flag.String("baseline-config", "{}", "`JSON` to merge into the baseline's cluster file, after -config")
	only         = flag.String("only", "", "run one `product` alone, netsy or etcd, for example to profile it")
	rounds       = flag.Int("rounds", 5, "rounds per row")
	seconds      = flag.Float64("seconds", 5, "measured seconds per product and round")
	listMiB      = flag.Int("list-mib", 2048, "size of the values that the list row stores")
	sizes        = flag.String("sizes", "", "instead of the rows, measure one netsy node at these sizes in `GiB`, such as 2,20")
	pageCacheMiB = flag.Uint64("page-cache-mib", 0, "with -sizes, evict the node's files from the page cache above this size; 0 is no limit")
	_            = flag.Bool("snapshot-cost", false, "instead of the rows, measure what netsy's snapshots cost per change")
	_            = flag.Bool("usage", false, "instead of the rows, measure netsy usage on -keys keys")
	_            = flag.Bool("undelete", false, "instead of the rows, measure how long other writes wait for netsy undelete")
	_            = flag.Bool("ui", false, "instead of the rows, measure netsy ui on -keys keys")
	historySize  = flag.Int64("history", 0, "instead of the rows, measure undo on a history of this many `revisions`, such as 8000000")
	bucketMs     = flag.String("bucket-ms", "", "instead of the rows, measure commits through a bucket with these `delays`, such as 30,100")
	fillURL      = flag.String("fill", "", "instead of the rows, put -keys values of 4 KiB into the server at this `URL`")
	overwriteURL = flag.String("overwrite", "", "instead of the rows, overwrite 1 % of what -fill put into the server at this `URL`")
	cutoverURL   = flag.String("cutover", "", "instead of the rows, measure writes while the empty netsy at this `URL` takes over from etcd")
	fromURL      = flag.String("from", "", "with -cutover, the `URL` of etcd; with -neighbour, that of its server")
	noiseName    = flag.String("neighbour", "", "instead of the rows, be the neighbour of the row beside-`name` until standard input ends")
	writeRate    = flag.Int("rate", 1000, "with -cutover, writes per second; with -history, those around each deletion")
	leaseTotal   = flag.Int("leases", 10_000, "with -cutover, leases that are kept alive")
	keyTotal     = flag.Int("keys", 1_000_000, "keys of the memory row, -usage, -ui, -fill and -overwrite; -history defaults to 50000")
	config       = flag.String("config", "{}", "`JSON` to merge into netsy's cluster file")
	etcdFlags    = flag.String("etcd-flags", "", "more `flags` for etcd, separated by spaces")
	jsonFile     = flag.String("json", "", "save the results of every round to this `file`")
	chartFile    = flag.String("chart", "", "write an SVG chart of the ratios to this `file`")
)

// A mode runs instead of the rows. It is selected by its first flag, and accepts only its own.
type mode struct {
	flags []string
	run   func(netsy product) error
}

var modes = []mode{
	{[]string{"slow", "rounds", "seconds", "only", "baseline"}, reportSlowMembers},
	{[]string{"breadth", "scale", "idle-length", "rounds", "only", "baseline", "config", "etcd-flags"}, reportBreadth},
	{[]string{"sizes", "seconds", "memory-mib", "page-cache-mib", "random-bytes", "idle-snapshot", "config"}, reportSizes},
	{[]string{"shrink", "rounds", "seconds", "config"}, reportShrink},
	{[]string{"defrag", "defrag-oldest-first", "rounds", "only", "baseline", "config"}, reportDefrag},
	{[]string{"snapshot-cost", "config"}, reportSnapshotCost},
	{[]string{"bucket-ms", "rounds", "seconds", "config"}, reportBucketCommits},
	{[]string{"usage", "keys", "rounds", "seconds", "config"}, reportUsage},
	{[]string{"ui", "keys"}, reportUI},
	{[]string{"undelete", "rounds", "config"}, reportUndelete},
	{[]string{"history", "keys", "rate", "rounds", "config"}, reportHistory},
	{[]string{"replace", "rounds", "idle-wait", "config"}, reportReplacements},
	{[]string{"fill", "keys"}, fillServer},
	{[]string{"overwrite", "keys"}, overwriteServer},
	{[]string{"neighbour", "from"}, runNeighbour},
	{[]string{"cutover", "from", "rate", "leases", "seconds"}, reportCutover},
}

// selectedMode returns nil if the rows are to run.
func selectedMode() *mode {
	for _, m := range modes {
		if f := flag.Lookup(m.flags[0]); f.Value.String() != f.DefValue {
			return &m
		}
	}
	return nil
}

func main() {
	log.SetFlags(0)
	// With a small heap, the default collector would take much of the CPU that the servers need.
	debug.SetGCPercent(-1)
	debug.SetMemoryLimit(512 << 20)
	selected, products := parseFlags()
	if m := selectedMode(); m != nil {
		if err := m.run(product{"netsy", "netsy", *netsy}); err != nil {
			log.Fatal(err)
		}
		return
	}
	var results []result
	var failures error
	for _, row := range selected {
		samples, err := runRow(row, products)
		if err != nil {
			failures = errors.Join(failures, fmt.Errorf("%s failed: %w", row.name, err))
		}
		results = append(results, summarize(row, samples, err)...)
	}
	fmt.Print(table(products, results))
	if *jsonFile != "" {
		text, err := json.MarshalIndent(map[string]any{"arguments": os.Args[1:], "results": results}, "", "  ")
		failures = errors.Join(failures, err, os.WriteFile(*jsonFile, text, 0o644))
	}
	if *chartFile != "" {
		failures = errors.Join(failures, os.WriteFile(*chartFile, []byte(chart(products[0].name, results)), 0o644))
	}
	if failures != nil {
		log.Fatal(failures)
	}
}

// parseFlags returns the rows to run and the products, of which the first is the reference.
func parseFlags() (selected []row, products []product) {
	var names []string
	for _, row := range rows {
		names = append(names, row.name)
	}
	wanted := flag.String("rows", strings.Join(names, ","), "`names` of the rows to run")
	flag.Parse()
	for name := range strings.SplitSeq(*wanted, ",") {
		if !slices.Contains(names, name) {
			log.Fatalf("unknown row %q: choose from %s", name, strings.Join(names, ", "))
		}
		selected = append(selected, rows[slices.Index(names, name)])
	}
	if err := findPerf(); err != nil && selectedMode() == nil && *only != "etcd" {
		isProfiled := func(r row) bool { return r.topology.profiled }
		if *wanted == flag.Lookup("rows").DefValue {
			log.Printf("skipping the serial rows, because %v", err)
			selected = slices.DeleteFunc(selected, isProfiled)
		} else if slices.ContainsFunc(selected, isProfiled) {
			log.Fatalf("the serial rows cannot run, because %v", err)
		}
	}
	products = selectedProducts()
	switch {
	case flag.NArg() > 0:
		log.Fatalf("unexpected argument %q: see -help", flag.Arg(0))
	case len(products) == 0:
		log.Fatalf("-only is %q: choose netsy or etcd", *only)
	case *rounds < 1 || *seconds < 0.1 || *listMiB < 20:
		log.Fatal("-rounds must be at least 1, -seconds 0.1 and -list-mib 20")
	case *keyTotal < pageKeys:
		log.Fatalf("-keys is %d: give at least %d", *keyTotal, pageKeys)
	case selectedMode() != nil:
		usable := append([]string{"harness", "netsy", "etcd"}, selectedMode().flags...)
		flag.Visit(func(f *flag.Flag) {
			if !slices.Contains(usable, f.Name) {
				log.Fatalf("-%s has no effect in this mode: remove it", f.Name)
			}
		})
	case *baseConfig != "{}" && *baseline == "":
		log.Fatal("-baseline-config needs -baseline")
	case *pageCacheMiB > 0:
		log.Fatal("-page-cache-mib needs -sizes")
	case *chartFile != "" && *only != "":
		log.Fatal("-chart needs two products: remove -only")
	}
	return selected, products
}

func selectedProducts() []product {
	products := []product{{"etcd", "etcd", *etcd}, {"netsy", "netsy", *netsy}}
	if *baseline != "" {
		products[0] = product{"baseline", "netsy", *baseline}
	}
	return slices.DeleteFunc(products, func(p product) bool { return *only != "" && p.name != *only })
}

// sampleDuration returns the value of -seconds.
func sampleDuration() time.Duration {
	return time.Duration(*seconds * float64(time.Second))
}

// runRow starts a fresh cluster of each product and returns one sample per round, by product name.
func runRow(row row, products []product) (map[string][]sample, error) {
	var clusters []*cluster
	var workloads []workload
	for _, product := range products {
		c, err := startCluster(product, row.topology)
		if err != nil {
			return nil, fmt.Errorf("start %s: %w", product.name, err)
		}
		defer c.close()
		log.Printf("%s: %s has the pids %s", row.name, c.name, strings.Trim(fmt.Sprint(c.pids), "[]"))
		load, err := row.prepare(c)
		if err != nil {
			return nil, fmt.Errorf("prepare %s: %w", c.name, errors.Join(err, c.check()))
		}
		clusters, workloads = append(clusters, c), append(workloads, load)
	}
	samples := map[string][]sample{}
	for round := range *rounds {
		for turn := range clusters {
			index := (round + turn) % len(clusters)
			c := clusters[index]
			settle(clusters)
			log.Printf("%s: round %d of %d, %s", row.name, round+1, *rounds, c.name)
			s, err := takeSample(c, workloads[index], sampleDuration())
			if err := errors.Join(err, c.check()); err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
			samples[c.name] = append(samples[c.name], s)
		}
	}
	return samples, nil
}
