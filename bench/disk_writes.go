package main

import (
	"errors"
	"time"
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

// diskBytes returns what all nodes have written to the block layer, without netsy's uploads to its file store.
func diskBytes(c *cluster) (total float64, err error) {
	for _, n := range c.Nodes {
		written, err := n.proc("io", "write_bytes")
		if err != nil {
			return 0, err
		}
		if written == 0 {
			return 0, errors.New("a node has written nothing to a block device: set TMPDIR to a directory on a disk")
		}
		total += written
		if c.server == "netsy" {
			// Unlike the store's size, this sum includes the objects that have been deleted.
			uploaded, err := n.metric("netsy_object_storage_write_bytes_sum")
			if err != nil {
				return 0, err
			}
			total -= uploaded
		}
	}
	return total, nil
}
