package main

import (
	"context"
	"fmt"
	"time"
)

const (
	// How long a killed node stays away, and how long the cluster is left alone after each fault.
	away  = 5 * time.Second
	quiet = 8 * time.Second
	// Long enough for the pods to be scaled.
	undisturbed = 2 * scalePause
)

// Kills a node, then the Primary, then restarts all gracefully, one after the other; and again, until the time is over.
func (c *cluster) faults(ctx context.Context, j *journal, length time.Duration) error {
	// What to compare with: the same load, and nothing done.
	j.begin("nothing", false)
	if err := pause(ctx, undisturbed); err != nil {
		return err
	}
	for round := 0; time.Since(j.begun) < length; round++ {
		primary, err := c.primary(ctx)
		if err != nil {
			return err
		}
		// The Primary's turn comes in any case.
		victim := c.Nodes[round%len(c.Nodes)]
		if victim == primary {
			victim = c.Nodes[(round+1)%len(c.Nodes)]
		}
		if err := c.restart(ctx, j, victim, "kill"); err != nil {
			return err
		}
		if primary, err = c.primary(ctx); err != nil {
			return err
		}
		if err := c.restart(ctx, j, primary, "kill"); err != nil {
			return err
		}
		for _, n := range c.Nodes {
			if err := c.restart(ctx, j, n, "stop"); err != nil {
				return err
			}
		}
	}
	return nil
}

// Ends a node, starts it again, and waits until it has its vote: the next fault must not take the quorum.
func (c *cluster) restart(ctx context.Context, j *journal, n *node, command string) error {
	primary, err := c.primary(ctx)
	if err != nil {
		return err
	}
	role := "a replica"
	if n == primary {
		role = "the Primary"
	}
	what := fmt.Sprintf("%s stops, %s", n.Name, role)
	if command == "kill" {
		what = fmt.Sprintf("%s is killed, %s", n.Name, role)
	}
	f := j.begin(what, command == "kill")
	if _, err := c.run(command + " " + n.Name); err != nil {
		return err
	}
	if command == "kill" {
		if err := pause(ctx, away); err != nil {
			return err
		}
	}
	if _, err := c.run("start " + n.Name); err != nil {
		return err
	}
	if err := n.votes(ctx); err != nil {
		return err
	}
	f.back = time.Since(f.begun)
	return pause(ctx, quiet)
}

func pause(ctx context.Context, length time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(length):
		return nil
	}
}
