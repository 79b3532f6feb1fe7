package main

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"

	"google.golang.org/grpc"
)

// reportWriterCost compares netsy with itself at feature level 3, which records no writers.
func reportWriterCost(netsy product) error {
	products := []product{{"baseline", netsy.server, netsy.program}, netsy}
	held := topology{nodes: 3, baselineEnvironment: []string{"NETSY_FEATURE_LEVEL_MAX=3"}}
	var results []result
	for _, r := range []row{
		{name: "one writer", prepare: puts(100)},
		{name: "a writer per connection", prepare: putsFromManyAddresses},
	} {
		r.title, r.topology, r.targets = "put 256 B, 100 clients, "+r.name, held, []target{{cpu, 0}}
		samples, err := runRow(r, products)
		if err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
		results = append(results, summarize(r, samples, nil)...)
	}
	fmt.Print(table(products, results))
	return nil
}

// putsFromManyAddresses gives each connection its own loopback address, which is its writer in plain text.
func putsFromManyAddresses(c *cluster) (workload, error) {
	var connections atomic.Uint32
	c.dialOptions = append(c.dialOptions, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(connections.Add(1)))}}
		return dialer.DialContext(ctx, "tcp", address)
	}))
	return puts(100)(c)
}
