package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// fillServer puts -keys random values into a server that the caller has started, one per request.
func fillServer(product) error {
	return withServer(*fillURL, func(kv clientv3.KV) error {
		return parallel(context.Background(), writers, func(ctx context.Context, writer int) (err error) {
			for i := writer; i < *keyTotal && err == nil; i += writers {
				ctx, cancel := context.WithTimeout(ctx, drainTimeout)
				_, err = kv.Put(ctx, key(i), string(randomBytes(objectBytes)))
				cancel()
			}
			return err
		})
	})
}

// overwriteServer overwrites 1 % of the keys that fillServer stored.
func overwriteServer(product) error {
	return withServer(*overwriteURL, func(kv clientv3.KV) error {
		return overwriteOnePercent(kv, *keyTotal, func() []byte { return randomBytes(objectBytes) })
	})
}

func withServer(url string, load func(clientv3.KV) error) error {
	c := &cluster{urls: []string{url}}
	defer c.close()
	client, err := c.connect()
	if err != nil {
		return err
	}
	return load(client)
}
