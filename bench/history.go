package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	historyRevisionsMin = 100_000
	historyKeysDefault  = 50_000
	historyStoreDelay   = 30 * time.Millisecond
	// How many revisions follow the latest deletion, unless that is more than a fiftieth of -history.
	incidentAgeRevisions = 30_000
	// The commands take a younger deletion to be in progress.
	incidentAgeMin = 10 * time.Second
	footprintPoll  = 10 * time.Millisecond
)

// The targets.
const (
	historySecondsMax      = 10
	historyRatioMax        = 2
	historyMemoryMiBMax    = 300
	historyTemporaryMiBMax = 1024
)

// A historyRun is a node with its bucket, and the incidents in its history, oldest first.
type historyRun struct {
	*cluster
	store     *distantStore
	incidents []*incident
	revisions int64
}

// A historyCommand runs netsy once, and fails if the answer is wrong.
type historyCommand struct {
	title string
	run   func(*historyRun) (commandCost, error)
	// Its time grows with the history, so it has no target and only one round.
	readsAll bool
}

var historyCommands = []historyCommand{
	{"`undelete --namespace --dry-run`", (*historyRun).planUndelete, false},
	{"The ui's first page", (*historyRun).openUI, false},
	{"`history --deleted --limit 1`", (*historyRun).listLatest, false},
	{"`history --deleted`", (*historyRun).listAll, true},
}

type commandCost struct{ seconds, memoryMiB, temporaryMiB, requests, readMiB float64 }

// A historyStage is the bucket at one length, with the cost of each of historyCommands.
type historyStage struct {
	revisions, bytes int64
	snapshots        int
	costs            []commandCost
}

// reportHistory measures the undo of a deleted namespace on two nodes, whose histories have a tenth and all of -history.
func reportHistory(netsy product) error {
	total, keys := *historySize, historyKeysDefault
	flag.Visit(func(f *flag.Flag) {
		if f.Name == "keys" {
			keys = *keyTotal
		}
	})
	if least := max(historyRevisionsMin, int64(keys)); total < least {
		return fmt.Errorf("-history is %d: give at least %d", total, least)
	}
	if *writeRate < 1 {
		return fmt.Errorf("-rate is %d: give at least 1", *writeRate)
	}

	var runs []*historyRun
	for _, revisions := range []int64{total / 10, total} {
		c, err := startCluster(netsy, oneNode)
		if err != nil {
			return err
		}
		defer c.close()
		store := serveDistantStore(c.Storage.Path, historyStoreDelay)
		c.onClose(store.Close)
		runs = append(runs, &historyRun{c, store, []*incident{newIncident("shop"), newIncident("billing")}, revisions})
	}

	err := parallel(context.Background(), len(runs), func(_ context.Context, index int) error {
		r := runs[index]
		if err := r.write(keys, min(incidentAgeRevisions, total/50)); err != nil {
			return errors.Join(fmt.Errorf("writing %d revisions: %w", r.revisions, err), r.check())
		}
		return nil
	})
	if err != nil {
		return err
	}
	settle([]*cluster{runs[0].cluster, runs[1].cluster})

	var stages []historyStage
	for _, r := range runs {
		stage, err := r.measure()
		if err != nil {
			return fmt.Errorf("at %d revisions: %w", r.revisions, err)
		}
		stages = append(stages, stage)
	}
	printHistory(stages[0], stages[1])
	return nil
}

// write makes the history. The first incident is at its start, and the latest is `age` revisions before its end.
func (r *historyRun) write(keys int, age int64) error {
	start, nodeBefore := time.Now(), cpuSeconds(r.pids)
	load, err := startHistoryLoad(r.cluster, keys, r.incidents)
	if err != nil {
		return err
	}
	if err := load.deleteNamespace(r.incidents[0]); err != nil {
		return err
	}
	firstIsOver := time.After(incidentAgeMin)
	before := r.revisions - age - incidentObjects - 2
	if err := load.advance(before-age, 0); err != nil {
		return err
	}
	log.Printf("history: reached revision %d in %.0f s, with %.0f s of CPU in the node", load.revision,
		time.Since(start).Seconds(), cpuSeconds(r.pids)-nodeBefore)

	// In a short history, both deletions would otherwise be one burst.
	<-firstIsOver

	// At full speed, snapshots are further apart than in a real cluster, and the seconds before the deletion have far
	// more revisions. Both would lengthen what the commands read.
	if err := load.advance(before, *writeRate); err != nil {
		return err
	}
	if err := load.deleteNamespace(r.latest()); err != nil {
		return err
	}
	calm := time.After(incidentAgeMin)
	if err := load.advance(r.revisions, *writeRate); err != nil {
		return err
	}

	<-calm
	return nil
}

// measure takes the median time of the rounds, and the worst of everything else.
func (r *historyRun) measure() (stage historyStage, err error) {
	stage.revisions = r.revisions
	for _, command := range historyCommands {
		var times []float64
		var worst commandCost
		for len(times) == 0 || len(times) < *rounds && !command.readsAll {
			cost, err := command.run(r)
			if err != nil {
				return stage, fmt.Errorf("%s: %w", command.title, err)
			}
			log.Printf("history: %s took %.1f s, %.0f MiB of memory and %.0f MiB of temporary space", command.title,
				cost.seconds, cost.memoryMiB, cost.temporaryMiB)
			times = append(times, cost.seconds)
			worst = commandCost{median(times), max(worst.memoryMiB, cost.memoryMiB), max(worst.temporaryMiB, cost.temporaryMiB),
				max(worst.requests, cost.requests), max(worst.readMiB, cost.readMiB)}
		}
		stage.costs = append(stage.costs, worst)
	}
	stage.bytes, stage.snapshots, err = r.store.contents()
	return stage, err
}

func (r *historyRun) latest() *incident { return r.incidents[len(r.incidents)-1] }

func (r *historyRun) planUndelete() (commandCost, error) {
	output, cost, err := r.execute("undelete", "--namespace", r.latest().namespace.name, "--dry-run", "--endpoints", r.urls[0])
	if err != nil {
		return cost, err
	}

	steps := map[string]bool{}
	for line := range strings.Lines(output) {
		if strings.HasPrefix(line, " ") {
			steps[strings.Join(strings.Fields(line), " ")] = true
		}
	}
	for _, object := range r.latest().objects() {
		step := fmt.Sprintf("create %q", object.key)
		if !steps[step] {
			return cost, fmt.Errorf("the plan does not create %s: it begins with %.500q", object.key, output)
		}
		delete(steps, step)
	}
	for step := range steps {
		return cost, fmt.Errorf("the plan has %d unexpected steps, such as %q", len(steps), step)
	}
	return cost, nil
}

func (r *historyRun) listLatest() (commandCost, error) {
	return r.list([]*incident{r.latest()}, "--limit=1")
}

func (r *historyRun) listAll() (commandCost, error) { return r.list(r.incidents) }

// list checks that `netsy history --deleted` lists exactly these incidents.
func (r *historyRun) list(expected []*incident, flags ...string) (commandCost, error) {
	output, cost, err := r.execute(append([]string{"history", "--deleted", "--json"}, flags...)...)
	isEntryOf := func(line string, i *incident) bool {
		var entry struct {
			Before     int64 `json:"before_revision"`
			Keys       int
			Namespaces []string
		}
		return json.Unmarshal([]byte(line), &entry) == nil && entry.Before == i.before && entry.Keys == len(i.objects()) &&
			slices.Equal(entry.Namespaces, []string{i.namespace.name})
	}
	if err == nil && !slices.EqualFunc(slices.Collect(strings.Lines(output)), expected, isEntryOf) {
		err = fmt.Errorf("it should list only the last %d deleted namespaces, but begins with %.1000q", len(expected), output)
	}
	return cost, err
}

// openUI lasts from the start of the process until the plan of the latest deletion has arrived.
func (r *historyRun) openUI() (commandCost, error) {
	command := r.netsyCommand("ui")
	output, pipeErr := command.StdoutPipe()
	finish, startErr := r.startMetered(command)
	if err := errors.Join(pipeErr, startErr); err != nil {
		return commandCost{}, err
	}
	defer func() { command.Process.Kill(); command.Wait() }()

	address, err := awaitUI(output)
	if err == nil {
		err = requestFirstPage(address, r.latest())
	}
	return finish(), err
}

func requestFirstPage(address string, expected *incident) error {
	deletions, err := requestUI(address, "deletions")
	if err != nil {
		return err
	}
	keys := len(expected.objects())
	if rows := deletions.Rows; len(rows) == 0 || rows[0].Keys != keys || rows[0].Before.Revision != fmt.Sprint(expected.before) {
		return fmt.Errorf("the first deletion should have %d keys after revision %d, but it lists %+v", keys, expected.before, rows)
	}

	// An ID is already escaped.
	row := deletions.Rows[0]
	plan, err := requestUI(address, fmt.Sprintf("plan?command=undelete&range=%s&at=%s&key=%s", row.Range, row.Before.Revision, row.ID))
	if err == nil && (plan.Create != keys || plan.Total != keys) {
		err = fmt.Errorf("the plan should only create %d keys, but creates %d and has %d rows", keys, plan.Create, plan.Total)
	}
	return err
}

func (r *historyRun) netsyCommand(args ...string) *exec.Cmd {
	command := exec.Command(r.program, slices.Concat(args, []string{"--bucket", "s3://" + distantBucket})...)
	command.Env, command.Stderr = r.store.environment(), os.Stderr
	return command
}

// execute returns the command's standard output.
func (r *historyRun) execute(args ...string) (string, commandCost, error) {
	var output strings.Builder
	command := r.netsyCommand(args...)
	command.Stdout = &output
	finish, err := r.startMetered(command)
	if err != nil {
		return "", commandCost{}, err
	}
	err = command.Wait()
	return output.String(), finish(), err
}

// startMetered starts the command, and measures it until finish is called.
func (r *historyRun) startMetered(command *exec.Cmd) (finish func() commandCost, err error) {
	start, requests, bytes := time.Now(), r.store.requests.Load(), r.store.bytes.Load()
	if err := command.Start(); err != nil {
		return nil, err
	}

	var cost commandCost
	stop := make(chan struct{})
	poll := func() {
		// The peak that wait(2) reports would include this process's memory at the fork. After the exit, this reads 0.
		peakKiB, _ := node{PID: command.Process.Pid}.proc("status", "VmHWM")
		cost.memoryMiB = max(cost.memoryMiB, peakKiB/1024)
		cost.temporaryMiB = max(cost.temporaryMiB, mebibytes(unnamedFileBytes(command.Process.Pid)))
	}
	go func() {
		for {
			select {
			case <-stop:
				return
			case <-time.After(footprintPoll):
				poll()
			}
		}
	}()

	return func() commandCost {
		elapsed := time.Since(start)
		stop <- struct{}{}
		poll()
		cost.seconds = elapsed.Seconds()
		cost.requests, cost.readMiB = float64(r.store.requests.Load()-requests), mebibytes(r.store.bytes.Load()-bytes)
		return cost
	}, nil
}

// unnamedFileBytes adds up the files that the process has open and that no directory lists.
func unnamedFileBytes(pid int) (total int64) {
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	seen := map[uint64]bool{}
	for _, descriptor := range descriptors {
		var stat syscall.Stat_t
		if syscall.Stat(descriptor, &stat) == nil && stat.Mode&syscall.S_IFMT == syscall.S_IFREG && stat.Nlink == 0 && !seen[stat.Ino] {
			seen[stat.Ino] = true
			total += stat.Size
		}
	}
	return total
}

func mebibytes(bytes int64) float64 { return float64(bytes) / (1 << 20) }

func printHistory(tenth, full historyStage) {
	fmt.Printf("| command | measure | %d revisions | %d revisions | target |\n|---|---|---|---|---|\n", tenth.revisions, full.revisions)
	for index, command := range historyCommands {
		short, long := tenth.costs[index], full.costs[index]
		if command.readsAll {
			fmt.Printf("| %s | time, s | %s | %s | |\n", command.title, number(short.seconds), number(long.seconds))
		} else {
			fmt.Printf("| %s | time, s | %s | %s | %d |\n", command.title, number(short.seconds), number(long.seconds), historySecondsMax)
			fmt.Printf("| | ratio of the times | | %s | %d |\n", number(long.seconds/short.seconds), historyRatioMax)
		}
		fmt.Printf("| | peak memory, MiB | %.0f | %.0f | %d |\n", short.memoryMiB, long.memoryMiB, historyMemoryMiBMax)
		fmt.Printf("| | peak temporary space, MiB | %.0f | %.0f | %d |\n", short.temporaryMiB, long.temporaryMiB, historyTemporaryMiBMax)
		fmt.Printf("| | store requests | %.0f | %.0f | |\n", short.requests, long.requests)
		fmt.Printf("| | read from the store, MiB | %.0f | %.0f | |\n", short.readMiB, long.readMiB)
	}
	fmt.Printf("| The bucket | size, MiB | %.0f | %.0f | |\n", mebibytes(tenth.bytes), mebibytes(full.bytes))
	fmt.Printf("| | snapshots | %d | %d | |\n", tenth.snapshots, full.snapshots)
}
