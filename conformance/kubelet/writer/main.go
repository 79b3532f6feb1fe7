// Writer puts a new key every 20 ms with etcd's client until its standard input closes. It then fails if an acknowledged
// key is missing, or if the time between two acknowledgements exceeded the limit.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	interval   = 20 * time.Millisecond
	putTimeout = 5 * time.Second
	// How long the cluster may take to serve again after standard input has closed.
	recoveryTimeout = 3 * time.Minute
	// The caller waits for this many, so that even an immediate fault has writes to lose.
	warmUpWrites = 100
	// Shorter pauses are not logged.
	pauseLogged = 300 * time.Millisecond
)

type history struct {
	acknowledged []string
	failed       int
	longestPause time.Duration
}

func main() {
	if err := run(); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func run() error {
	var files transport.TLSInfo
	flag.StringVar(&files.TrustedCAFile, "cacert", "", "the CAs of the servers")
	flag.StringVar(&files.CertFile, "cert", "", "the client's certificate")
	flag.StringVar(&files.KeyFile, "key", "", "the client's key")
	pauseMax := flag.Duration("pause-max", 0, "the longest time between two acknowledgements; 0 for no limit")
	flag.Parse()
	config, err := files.ClientConfig()
	if err != nil {
		return err
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: flag.Args(), TLS: config, Logger: zap.NewNop(),
		// As in kube-apiserver.
		DialKeepAliveTime: 30 * time.Second, DialKeepAliveTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer client.Close()

	closed := make(chan struct{})
	go func() {
		io.Copy(io.Discard, os.Stdin)
		close(closed)
	}()
	prefix := fmt.Sprintf("/writer/%d/", time.Now().UnixNano())
	written, err := write(client, prefix, closed)
	if err != nil {
		return err
	}
	lost, err := countLost(client, prefix, written.acknowledged)
	if err != nil {
		return fmt.Errorf("reading the keys back: %w", err)
	}
	fmt.Printf("%d writes acknowledged, %d lost, %d failed; longest pause %.2f s\n",
		len(written.acknowledged), lost, written.failed, written.longestPause.Seconds())
	if lost > 0 {
		return errors.New("acknowledged writes are lost")
	}
	if *pauseMax > 0 && written.longestPause > *pauseMax {
		return fmt.Errorf("the longest pause exceeds %v", *pauseMax)
	}
	return nil
}

// write returns after the first acknowledgement that follows the close, so that a pause at the end counts too.
func write(client *clientv3.Client, prefix string, closed <-chan struct{}) (history, error) {
	var written history
	var last, closedAt time.Time
	for number := 0; ; number++ {
		select {
		case <-closed:
			closedAt, closed = time.Now(), nil
		case <-time.After(interval):
		}
		key := fmt.Sprint(prefix, number)
		ctx, cancel := context.WithTimeout(context.Background(), putTimeout)
		_, err := client.Put(ctx, key, "value")
		cancel()
		now := time.Now()
		if err != nil {
			written.failed++
			fmt.Println(now.UTC().Format(time.StampMilli), err)
			if closed == nil && now.Sub(closedAt) > recoveryTimeout {
				return written, fmt.Errorf("writes still fail after %v: %w", recoveryTimeout, err)
			}
			continue
		}
		if last.IsZero() {
			last = now
		}
		if len(written.acknowledged) == warmUpWrites {
			fmt.Println("started")
		}
		if now.Sub(last) > pauseLogged {
			fmt.Println(now.UTC().Format(time.StampMilli), "end of a pause of", now.Sub(last).Round(time.Millisecond))
		}
		written.acknowledged = append(written.acknowledged, key)
		written.longestPause = max(written.longestPause, now.Sub(last))
		last = now
		if closed == nil {
			return written, nil
		}
	}
}

func countLost(client *clientv3.Client, prefix string, acknowledged []string) (int, error) {
	ctx, cancel := context.WithTimeout(context.Background(), recoveryTimeout)
	defer cancel()
	response, err := client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return 0, err
	}
	stored := map[string]bool{}
	for _, kv := range response.Kvs {
		stored[string(kv.Key)] = true
	}
	lost := 0
	for _, key := range acknowledged {
		if !stored[key] {
			lost++
		}
	}
	return lost, nil
}
