package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// metric returns the sum of the series whose name and labels start with prefix.
func (n node) metric(prefix string) (float64, error) {
	return metricAt("http://"+n.Health, prefix)
}

func metricAt(url, prefix string) (float64, error) {
	response, err := http.Get(url + "/metrics")
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return 0, err
	}
	return sumOfLines(string(text), prefix)
}

// proc returns a field of one of the node's files in /proc.
func (n node) proc(file, field string) (float64, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", n.PID, file))
	if err != nil {
		return 0, err
	}
	return sumOfLines(string(text), field+":")
}

// threadSleeps returns the voluntary context switches of each running thread of these processes.
func threadSleeps(pids []int) map[string]float64 {
	sleeps := map[string]float64{}
	for _, pid := range pids {
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
		for _, file := range files {
			text, _ := os.ReadFile(file)
			if count, err := sumOfLines(string(text), "voluntary_ctxt_switches:"); err == nil {
				sleeps[file] = count
			}
		}
	}
	return sleeps
}

// sumOfLines adds up the second word of the lines that start with prefix, of which there must be one.
func sumOfLines(text, prefix string) (sum float64, err error) {
	err = fmt.Errorf("the node does not report %s", prefix)
	for line := range strings.Lines(text) {
		if words := strings.Fields(line); len(words) > 1 && strings.HasPrefix(line, prefix) {
			var value float64
			if value, err = strconv.ParseFloat(words[1], 64); err != nil {
				break
			}
			sum += value
		}
	}
	return sum, err
}
