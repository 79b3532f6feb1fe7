package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"runtime/debug"
	"slices"
	"strings"
)

const (
	// The large size is this many times the small one.
	sizeFactor    = 10
	gatewaySuffix = "/gateway"
	// A single response can have 200 MB, and the client holds several copies of it.
	breadthHeapBytes = 2 << 30
)

var (
	breadthNames = flag.String("breadth", "", "instead of the rows, measure single `operations` at two sizes: all, or names from README.md")
	breadthScale = flag.Float64("scale", 1, "with -breadth, multiply every size by this `factor`")
)

// A job is one operation through one protocol, and one line of the table.
type job struct {
	breadthRow
	viaGateway bool
}

func (j job) label() string {
	if j.viaGateway {
		return j.name + gatewaySuffix
	}
	return j.name
}

// isNamedBy accepts a row's name for both protocols, and NAME/grpc or NAME/gateway for one.
func (j job) isNamedBy(word string) bool {
	name, protocol, _ := strings.Cut(word, "/")
	if name != j.name && name != "all" {
		return false
	}
	if j.viaGateway {
		return protocol == "" || protocol == "gateway"
	}
	return protocol == "" || protocol == "grpc"
}

// A session is the jobs that run on the same cluster, one after another.
type session struct {
	fixture
	jobs []job
}

// An outcome is what one job measured on one cluster.
type outcome struct {
	sample   sample
	readings []reading
	err      error
}

// A sizePair has the outcomes of a session's jobs at both sizes.
type sizePair struct{ small, large []outcome }

// reportBreadth prints each session as soon as it is measured. A job that fails does not stop the others.
func reportBreadth(product) (failures error) {
	if !(*breadthScale >= 0.001 && *breadthScale <= 10) {
		return fmt.Errorf("-scale is %g: give 0.001 to 10", *breadthScale)
	}
	sessions, err := selectedSessions()
	if err != nil {
		return err
	}
	debug.SetMemoryLimit(breadthHeapBytes)

	products := selectedProducts()
	fmt.Print(breadthHeader(products))
	var otherLines string
	for _, s := range sessions {
		// Each outcome has its own error.
		pairs, _ := takeTurns(s.jobs[0].label(), products, func(p product) (sizePair, error) {
			return sizePair{s.run(p, sizeFactor), s.run(p, 1)}, nil
		})
		for index, j := range s.jobs {
			r := collectJob(j, index, products, pairs)
			failures = errors.Join(failures, r.err)
			fmt.Print(r.line())
			otherLines += r.otherLines()
		}
	}
	if otherLines != "" {
		fmt.Print("\n", slowHeader(products), otherLines)
	}
	return failures
}

func selectedSessions() (sessions []session, err error) {
	words := strings.Split(*breadthNames, ",")
	unmatched := slices.Clone(words)
	var names []string
	for _, f := range fixtures {
		var jobs []job
		for _, j := range f.jobs() {
			names = append(names, j.label())
			unmatched = slices.DeleteFunc(unmatched, j.isNamedBy)
			if slices.ContainsFunc(words, j.isNamedBy) {
				jobs = append(jobs, j)
			}
		}
		jobsPerCluster := max(1, len(jobs))
		if f.singleUse {
			jobsPerCluster = 1
		}
		for chunk := range slices.Chunk(jobs, jobsPerCluster) {
			sessions = append(sessions, session{f, chunk})
		}
	}
	if len(unmatched) > 0 {
		return nil, fmt.Errorf("-breadth has %q: give all, or choose from %s", unmatched[0], strings.Join(names, ", "))
	}
	return sessions, nil
}

func (f fixture) jobs() (jobs []job) {
	for _, r := range f.rows {
		jobs = append(jobs, job{r, false})
		if r.protocols == withGateway {
			jobs = append(jobs, job{r, true})
		}
	}
	return jobs
}

// run starts a cluster, and returns the outcome of each job with the sizes divided by divisor.
func (s session) run(p product, divisor int) (outcomes []outcome) {
	stage, err := startStage(p, s.fixture, divisor)
	if err != nil {
		log.Printf("%s: setup failed: %v", p.name, err)
		return slices.Repeat([]outcome{{err: fmt.Errorf("setup: %w", err)}}, len(s.jobs))
	}
	defer stage.close()

	for _, j := range s.jobs {
		outcomes = append(outcomes, stage.run(j))
	}
	return outcomes
}

// scaled applies -scale to a size. The result is a multiple of sizeFactor.
func scaled(size int) int {
	return sizeFactor * max(1, int(float64(size)**breadthScale/sizeFactor+0.5))
}
