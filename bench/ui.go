package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A uiResponse has the fields of all routes that the benchmark checks.
type uiResponse struct {
	Phase, Error        string
	Keys, Create, Total int
	Rows                []uiRow
	Columns             []struct{ Deletes int }
}

// A uiRow has the fields of a deletion.
type uiRow struct {
	ID, Range string
	Keys      int
	Before    struct{ Revision string }
}

func (r uiResponse) deletes() (total int) {
	for _, column := range r.Columns {
		total += column.Deletes
	}
	return total
}

// reportUI deletes a tenth of -keys small values, and times the requests with which `netsy ui` leads to their undo.
func reportUI(netsy product) error {
	c, err := startCluster(netsy, oneNode)
	if err != nil {
		return err
	}
	defer c.close()
	deleted := *keyTotal / 10
	before, err := fillAndDelete(c, deleted)
	if err != nil {
		return err
	}
	start := time.Now()
	address, process, err := startUI(c)
	if err != nil {
		return err
	}
	text := fmt.Sprintf("| measure | %d keys |\n|---|---|\n| Reading the history, s | %s |\n", *keyTotal, number(time.Since(start).Seconds()))
	for _, query := range []struct {
		title, path string
		count       func(uiResponse) int
		expected    int
	}{
		{"The tree's root", "tree", func(r uiResponse) int { return r.Keys }, *keyTotal - deleted},
		{"A prefix with every key directly below it", fmt.Sprint("tree?prefix=/registry/objects/&at=", before),
			func(r uiResponse) int { return r.Keys }, *keyTotal},
		{"The timeline", "timeline", uiResponse.deletes, deleted},
		{"A key's versions", "versions?key=" + key(0), func(r uiResponse) int { return len(r.Rows) }, 2},
		{"The plan to undelete one key", fmt.Sprint("plan?command=undelete&key=", key(0), "&at=", before),
			func(r uiResponse) int { return r.Create }, 1},
		{"The plan to undelete a tenth", fmt.Sprint("plan?command=undelete&prefix=/registry/&at=", before),
			func(r uiResponse) int { return r.Create }, deleted},
	} {
		start := time.Now()
		response, err := requestUI(address, query.path)
		if err == nil && query.count(response) != query.expected {
			err = fmt.Errorf("it counted %d instead of %d", query.count(response), query.expected)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", query.path, err)
		}
		text += fmt.Sprintf("| %s, ms | %s |\n", query.title, number(time.Since(start).Seconds()*1e3))
	}
	peakKiB, err := process.proc("status", "VmHWM")
	fmt.Printf("%s| Peak memory, MiB | %s |\n", text, number(peakKiB/1024))
	return errors.Join(err, reportDiff(c, before))
}

// reportDiff compares the oldest key, whose earlier value is the hardest to find.
func reportDiff(c *cluster, before int64) error {
	command := exec.Command(c.program, "diff", fmt.Sprint(before), "latest", key(0), "--bucket", c.Storage.Path)
	var output strings.Builder
	command.Stderr = &output
	start, ended, peakKiB := time.Now(), make(chan error, 1), 0.0
	if err := command.Start(); err != nil {
		return err
	}
	go func() { ended <- command.Wait() }()
	// The peak that wait(2) reports would include this process's memory at the fork.
	for ; len(ended) == 0; time.Sleep(5 * time.Millisecond) {
		if kiB, err := (node{PID: command.Process.Pid}).proc("status", "VmHWM"); err == nil {
			peakKiB = kiB
		}
	}
	if err := <-ended; err != nil || !strings.Contains(output.String(), "1 key changed") {
		return errors.Join(fmt.Errorf("netsy diff ended with %q", output.String()), err)
	}
	fmt.Printf("| `netsy diff` of one key, s | %s |\n| Its peak memory, MiB | %s |\n",
		number(time.Since(start).Seconds()), number(peakKiB/1024))
	return nil
}

// fillAndDelete returns the revision before the delete. It stops the node, so that the bucket has everything.
func fillAndDelete(c *cluster, count int) (int64, error) {
	data, fillErr := populate(c, *keyTotal, func() []byte { return randomBytes(smallValueBytes) })
	client, connectErr := c.connect()
	if err := errors.Join(fillErr, connectErr); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	_, deleteErr := client.Delete(ctx, key(0), clientv3.WithRange(key(count)))
	_, stopErr := c.command("stop", c.Nodes[0].Name)
	return slices.Max(data.revisions), errors.Join(deleteErr, stopErr)
}

// startUI returns the address that the command printed, once it has read the history.
func startUI(c *cluster) (address string, process node, err error) {
	command := exec.Command(c.program, "ui", "--bucket", c.Storage.Path)
	command.Stderr = os.Stderr
	output, pipeErr := command.StdoutPipe()
	if err := errors.Join(pipeErr, command.Start()); err != nil {
		return "", node{}, err
	}
	c.onClose(func() { command.Process.Kill(); command.Wait() })
	address, err = awaitUI(output)
	return address, node{PID: command.Process.Pid}, err
}

// awaitUI reads the address from the command's output, and waits until the command has read the history.
func awaitUI(output io.Reader) (address string, err error) {
	_, err = fmt.Fscanln(output, &address)
	for status := (uiResponse{}); err == nil && status.Phase != "ready"; time.Sleep(20 * time.Millisecond) {
		status, err = requestUI(address, "status")
	}
	return address, err
}

func requestUI(address, path string) (decoded uiResponse, err error) {
	url, token, _ := strings.Cut(address, "#")
	request, err := http.NewRequest(http.MethodGet, url+"api/"+path, nil)
	if err != nil {
		return decoded, err
	}
	request.Header.Set("Authorization", "Bearer "+token)
	response, err := (&http.Client{Timeout: startTimeout}).Do(request)
	if err != nil {
		return decoded, err
	}
	defer response.Body.Close()
	if err = json.NewDecoder(response.Body).Decode(&decoded); err == nil && decoded.Error != "" {
		err = errors.New(decoded.Error)
	}
	return decoded, err
}
