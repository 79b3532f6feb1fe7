// Checks what is in deploy: the chart, the image's files, the unit and the recipe for machines. See run.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// A check that cannot be made here, and why.
type ignored string

func (why ignored) Error() string { return string(why) }

type check struct {
	name string
	run  func() error
}

// Where things are: the folder deploy, netsy, etcd's build, SeaweedFS, and a folder for what is made on the way.
type places struct {
	deploy, netsy, etcd, weed, work string
}

func main() {
	if slices.Equal(os.Args[1:], []string{probeArgument}) {
		return
	}
	if len(os.Args) < 3 {
		must(errors.New("usage: testing/deploy/check/run [PART]"))
	}
	at := places{deploy: os.Args[1], netsy: os.Args[2], etcd: os.Getenv("ETCD37"), weed: os.Getenv("WEED")}
	part := strings.Join(os.Args[3:], " ")
	var err error
	at.work, err = os.MkdirTemp("", "netsy-deploy-")
	must(err)
	var checks []check
	for _, more := range []func(places) ([]check, error){chartChecks, machineChecks, podChecks} {
		some, err := more(at)
		must(err)
		checks = append(checks, some...)
	}
	passed, failed, left := 0, 0, 0
	for _, check := range checks {
		if !strings.Contains(check.name, part) {
			continue
		}
		err := check.run()
		var why ignored
		switch {
		case err == nil:
			passed++
			fmt.Printf("test %s ... ok\n", check.name)
		case errors.As(err, &why):
			left++
			fmt.Printf("test %s ... ignored, %s\n", check.name, why)
		default:
			failed++
			fmt.Printf("test %s ... FAILED\n%v\n", check.name, err)
		}
	}
	verdict := "ok"
	if failed > 0 {
		verdict = "FAILED"
		fmt.Printf("what was made on the way is in %s\n", at.work)
	} else {
		os.RemoveAll(at.work)
	}
	fmt.Printf("\ntest result: %s. %d passed; %d failed; %d ignored\n", verdict, passed, failed, left)
	if failed > 0 || passed == 0 {
		os.Exit(1)
	}
}

// Ends with status 2 for an error that keeps the checks from being made.
func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
}

// The longest that a program may take that ends by itself: a machine that boots, does its work within four minutes and stops.
const programWithin = 5 * time.Minute

// The output of a program; an error holds all it wrote.
func output(name string, args ...string) (string, error) {
	limit, cancel := context.WithTimeout(context.Background(), programWithin)
	defer cancel()
	command := exec.CommandContext(limit, name, args...)
	// What it leaves running may hold its output open.
	command.WaitDelay = 10 * time.Second
	var errs strings.Builder
	command.Stderr = &errs
	out, err := command.Output()
	if limit.Err() != nil {
		err = fmt.Errorf("killed after %v", programWithin)
	}
	if err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s%s", filepath.Base(name), strings.Join(args, " "), err, out, errs.String())
	}
	return string(out), nil
}
