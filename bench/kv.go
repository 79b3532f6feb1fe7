package main

import (
	"context"
	cryptorand "crypto/rand"
	"fmt"
	"hash/crc32"
	"math/rand/v2"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keyPrefix            = "/registry/objects/"
	keyCount             = 10_000
	objectBytes          = 4096
	smallValueBytes      = 256
	listKeys             = 5000
	cachedListMiB        = 40
	clientsPerConnection = 10
	loaders              = 4
	keysPerLoad          = 100
)

// A dataset is the checksum of each key's initial value, and each key's latest revision.
type dataset struct {
	checksums []uint32
	revisions []int64
}

func key(index int) string { return fmt.Sprintf("%s%014d", keyPrefix, index) }

func randomBytes(size int) []byte {
	value := make([]byte, size)
	cryptorand.Read(value)
	return value
}

// populate stores values in about the order of their keys.
func populate(c *cluster, keys int, newValue func() []byte) (dataset, error) {
	connection, err := c.connect()
	if err != nil {
		return dataset{}, err
	}
	return putValues(connection, keys, keysPerLoad, newValue)
}

// putValues is populate with a given client and number of keys per transaction.
func putValues(kv clientv3.KV, keys, perTxn int, newValue func() []byte, options ...clientv3.OpOption) (data dataset, err error) {
	data.checksums = make([]uint32, keys)
	data.revisions, err = commitAll(kv, keys, perTxn, func(i int) clientv3.Op {
		value := newValue()
		data.checksums[i] = crc32.ChecksumIEEE(value)
		return clientv3.OpPut(key(i), string(value), options...)
	})
	return data, err
}

// commitAll commits count writes in transactions, and returns the revision of each write.
func commitAll(kv clientv3.KV, count, perTxn int, write func(index int) clientv3.Op) ([]int64, error) {
	revisions := make([]int64, count)
	return revisions, parallel(context.Background(), loaders, func(ctx context.Context, loader int) error {
		for first := loader * perTxn; first < count; first += loaders * perTxn {
			var writes []clientv3.Op
			for i := first; i < min(first+perTxn, count); i++ {
				writes = append(writes, write(i))
			}
			ctx, cancel := context.WithTimeout(ctx, drainTimeout)
			response, err := kv.Txn(ctx).Then(writes...).Commit()
			if cancel(); err != nil {
				return err
			}
			for i := range writes {
				revisions[first+i] = response.Header.Revision
			}
		}
		return nil
	})
}

// verify checks that kvs are the count unchanged keys from first on.
func (d dataset) verify(kvs []*mvccpb.KeyValue, first, count int) error {
	if len(kvs) != count {
		return fmt.Errorf("a read from %s returned %d keys instead of %d", key(first), len(kvs), count)
	}
	for i, kv := range kvs {
		if i += first; string(kv.Key) != key(i) || kv.ModRevision != d.revisions[i] || crc32.ChecksumIEEE(kv.Value) != d.checksums[i] {
			return fmt.Errorf("a read of %s returned the wrong key, revision or value", key(i))
		}
	}
	return nil
}

// advance records the revision of a write.
func (d dataset) advance(index int, revision int64) error {
	if revision <= d.revisions[index] {
		return fmt.Errorf("a write of %s returned revision %d after %d", key(index), revision, d.revisions[index])
	}
	d.revisions[index] = revision
	return nil
}

// An operation is a request of the client with this index.
type operation func(ctx context.Context, kv clientv3.KV, data dataset, client int) error

func kvWorkload(c *cluster, keys, valueBytes, clients, rate int, send operation) (workload, error) {
	data, err := populate(c, keys, func() []byte { return randomBytes(valueBytes) })
	w := workload{rate: rate}
	for err == nil && len(w.clients) < clients {
		var connection *clientv3.Client
		connection, err = c.connect()
		for range min(clientsPerConnection, clients-len(w.clients)) {
			client := len(w.clients)
			w.clients = append(w.clients, func(ctx context.Context) error { return send(ctx, connection, data, client) })
		}
	}
	return w, err
}

// putOwnKey puts a small value. Each of the clients has its own keys.
func putOwnKey(clients int) operation {
	return func(ctx context.Context, kv clientv3.KV, data dataset, client int) error {
		i := rand.N(keyCount/clients)*clients + client
		response, err := kv.Put(ctx, key(i), string(randomBytes(smallValueBytes)))
		if err != nil {
			return err
		}
		return data.advance(i, response.Header.Revision)
	}
}

func puts(clients int) func(*cluster) (workload, error) {
	send := putOwnKey(clients)
	return func(c *cluster) (workload, error) { return kvWorkload(c, keyCount, smallValueBytes, clients, 0, send) }
}

func putsAtLeader(c *cluster) (workload, error) {
	if err := c.useOnlyLeader(); err != nil {
		return workload{}, err
	}
	return puts(1)(c)
}

// idle has one client that sends nothing.
func idle(*cluster) (workload, error) {
	return workload{rate: 10, clients: []request{func(context.Context) error { return nil }}}, nil
}

// compareAndPuts sends the transaction with which Kubernetes updates an object.
func compareAndPuts(rate int) func(*cluster) (workload, error) {
	const clients = 100
	send := func(ctx context.Context, kv clientv3.KV, data dataset, client int) error {
		// Each client has its own keys, so every comparison must succeed.
		i := rand.N(keyCount/clients)*clients + client
		name := key(i)
		response, err := kv.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", data.revisions[i])).
			Then(clientv3.OpPut(name, string(randomBytes(objectBytes)))).Else(clientv3.OpGet(name)).Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			return fmt.Errorf("%s is not at revision %d", name, data.revisions[i])
		}
		return data.advance(i, response.Header.Revision)
	}
	return func(c *cluster) (workload, error) { return kvWorkload(c, keyCount, objectBytes, clients, rate, send) }
}

func gets(c *cluster) (workload, error) {
	return kvWorkload(c, keyCount, objectBytes, 100, 0, getAnyKey)
}

func getAnyKey(ctx context.Context, kv clientv3.KV, data dataset, _ int) error {
	i := rand.N(keyCount)
	response, err := kv.Get(ctx, key(i))
	if err != nil {
		return err
	}
	return data.verify(response.Kvs, i, 1)
}

// lists reads random ranges of count keys. The size is a pointer, because the flags are parsed later.
func lists(count int, storedMiB *int) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		keys := *storedMiB << 20 / objectBytes
		return kvWorkload(c, keys, objectBytes, 1, 0, func(ctx context.Context, kv clientv3.KV, data dataset, _ int) error {
			first := rand.N(keys - count + 1)
			response, err := kv.Get(ctx, key(first), clientv3.WithRange(key(first+count)))
			if err != nil {
				return err
			}
			return data.verify(response.Kvs, first, count)
		})
	}
}
