// Runs kube-apiserver and kube-controller-manager on three nodes of netsy, which are killed and rolled. See run.
package main

import (
	"context"
	_ "embed"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"k8s.io/klog/v2"
)

//go:embed record.yaml
var record []byte

// Where things are: the programs, the folder deploy, and a folder for what is made on the way.
type places struct {
	netsy, harness, kubernetes, deploy, serviceMonitors, work string
}

func main() {
	var at places
	flag.StringVar(&at.netsy, "netsy", "", "the server program")
	flag.StringVar(&at.harness, "harness", "", "netsy-harness")
	flag.StringVar(&at.kubernetes, "kubernetes", "", "the folder of kube-apiserver and kube-controller-manager")
	flag.StringVar(&at.deploy, "deploy", "", "the folder deploy")
	flag.StringVar(&at.serviceMonitors, "service-monitors", "", "the definition of ServiceMonitor, in YAML")
	length := flag.Duration("for", 30*time.Minute, "how long nodes are killed and rolled")
	flag.Parse()
	work, err := os.MkdirTemp("", "netsy-kubernetes-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	at.work = work
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := at.run(ctx, *length); err != nil {
		fmt.Printf("\nFAILED: %v\nlogs: %s\n", err, work)
		os.Exit(1)
	}
	os.RemoveAll(work)
}

func (at places) run(ctx context.Context, length time.Duration) error {
	// What the informers have to say.
	log, err := os.Create(filepath.Join(at.work, "informers.log"))
	if err != nil {
		return err
	}
	defer log.Close()
	klog.LogToStderr(false)
	klog.SetOutput(log)

	ctx, died := context.WithCancelCause(ctx)
	cluster, err := at.startCluster(ctx, died)
	if err != nil {
		return err
	}
	defer cluster.close()
	plane, err := at.startControlPlane(ctx, cluster, died)
	if err != nil {
		return err
	}
	monitors, err := os.ReadFile(at.serviceMonitors)
	if err != nil {
		return err
	}
	for _, definition := range [][]byte{record, monitors} {
		if _, err := plane.apply(ctx, definition); err != nil {
			return err
		}
	}
	if err := until(ctx, startWithin, "the API server does not serve what was defined", func() error {
		_, err := plane.get(ctx, "/apis/example.org/v1/records")
		return err
	}); err != nil {
		return err
	}
	fmt.Printf("three nodes, kube-apiserver and kube-controller-manager run; logs: %s\n", at.work)

	journal := newJournal()
	load := &load{controlPlane: plane, journal: journal}
	if err := load.prepare(ctx); err != nil {
		return err
	}
	if load.watches, err = plane.watchAll(ctx, journal); err != nil {
		return err
	}
	filled, err := plane.metric(ctx, cachesFilled)
	if err != nil {
		return err
	}
	load.begin(ctx)
	if err := cluster.faults(ctx, journal, length); err != nil {
		return err
	}
	load.end()
	if err := load.scale(ctx, podsMany); err != nil {
		return err
	}
	journal.print()

	client, err := cluster.client(cluster.Nodes...)
	if err != nil {
		return err
	}
	defer client.Close()
	fmt.Println()
	for _, check := range []struct {
		name string
		run  func() (string, error)
	}{
		{"nothing acknowledged is lost", func() (string, error) { return load.nothingLost(ctx, client) }},
		{"watches are complete", func() (string, error) { return load.watchesComplete(ctx, client) }},
		{"all nodes have the same", func() (string, error) { return cluster.alike(ctx) }},
		{"the API server compacted", func() (string, error) { return cluster.compacted(ctx, length) }},
		{"events expired", func() (string, error) { return load.eventsExpired(ctx, client) }},
		{"watch caches were kept", func() (string, error) { return plane.cachesKept(ctx, filled) }},
		{"the nodes answer", func() (string, error) { return plane.nodesAnswer(ctx) }},
		{"the chart is taken (dry run)", func() (string, error) { return plane.chart(ctx, at) }},
	} {
		told, err := check.run()
		if err != nil {
			journal.broken("%s: %v", check.name, err)
			told = "FAILED: " + err.Error()
		}
		fmt.Printf("%-30s %s\n", check.name, told)
	}
	// Ends the watches, for which the API server would wait.
	died(nil)
	for _, one := range []*process{plane.controller, plane.apiserver} {
		if err := one.end(syscall.SIGTERM, time.Minute); err != nil {
			journal.broken("%v", err)
		}
	}
	for _, n := range cluster.Nodes {
		if _, err := cluster.run("stop " + n.Name); err != nil {
			journal.broken("%v", err)
		}
	}
	return journal.verdict()
}
