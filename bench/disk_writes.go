package main

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// Longer than either product defers a commit to its database.
const deferredWriteWindow = time.Second

// withDiskWrites adds the bytes that each node writes to its disk to the samples of a paced workload.
func withDiskWrites(prepare func(*cluster) (workload, error)) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		w, err := prepare(c)
		return workload{takeSample: func() (sample, error) {
			// Both readings are of idle nodes, so they enclose the warm-up and the writes that follow the last response.
			before, beforeErr := diskBytes(c)
			s, err := takeSample(c, w, sampleDuration())
			awaitIdle(c.pids, deferredWriteWindow)
			after, afterErr := diskBytes(c)
			requests := (warmUp + sampleDuration()).Seconds() * float64(w.rate)
			s.DiskKB = (after - before) / 1e3 / requests / float64(len(c.Nodes))
			return s, errors.Join(err, beforeErr, afterErr)
		}}, err
	}
}

// diskBytes returns what the nodes' device has written, without netsy's uploads to its file store.
func diskBytes(c *cluster) (float64, error) {
	unix.Sync()
	total, err := writtenToDevice(c.Nodes[0].Data)
	if err != nil || c.server == "etcd" {
		return total, err
	}
	for _, n := range c.Nodes {
		// Unlike the store's size, this sum includes the objects that have been deleted.
		uploaded, err := n.metric("netsy_object_storage_write_bytes_sum")
		if err != nil {
			return 0, err
		}
		total -= uploaded
	}
	return total, nil
}

// writtenToDevice returns the bytes written to the block device that holds path. A process's own counter would overstate
// them, because it counts each changed folio of the page cache in full.
func writtenToDevice(path string) (float64, error) {
	const sectorBytes, sectorsWrittenField = 512, 6
	var file unix.Stat_t
	if err := unix.Stat(path, &file); err != nil {
		return 0, fmt.Errorf("stat %s: %w", path, err)
	}
	text, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(file.Dev), unix.Minor(file.Dev)))
	if err != nil {
		return 0, fmt.Errorf("%s is not on a block device: set TMPDIR to a directory on ext4 or XFS: %w", path, err)
	}
	sectors, err := strconv.ParseFloat(strings.Fields(string(text))[sectorsWrittenField], 64)
	return sectors * sectorBytes, err
}
