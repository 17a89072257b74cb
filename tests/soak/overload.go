// Overloads, and clients that read long lists slowly.
package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"net"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const slowListsChecked = "slow lists of over 1 MB that were whole, and of one revision"

func isRejection(err error) bool { return errors.Is(err, rpctypes.ErrTooManyRequests) }

func (f *faults) anyVoter() *member {
	voters, _ := f.otherVoters()
	return f.victim(append(voters, f.members[0]))
}

func (f *faults) overloadDisks() {
	if victim := f.anyVoter(); f.overloadDisksThrough(victim) == 0 {
		fail("%s has rejected no put of a flood", victim.name)
	}
}

// overloadDisksThrough lets a member serve at most 200 writes a second, as with slow disks, and sends it three times as many.
// Returns the number of rejections.
func (f *faults) overloadDisksThrough(victim *member) int {
	client := f.connect("app", victim)
	defer client.Close()
	f.setLimits([]string{"gate proposals slots=20 --for=10s", "actor wal syncs_per_second=10 --for=10s"})
	return f.checkFlood(f.flood(client, 600, time.Second))
}

// varyFsync lets each disk stall again and again for a random time, as network volumes do, beside a load that fits.
func (f *faults) varyFsync() {
	client := f.connect("app", f.anyVoter())
	defer client.Close()
	end := time.Now().Add(floodSeconds * time.Second)
	var stalls sync.WaitGroup
	for _, m := range f.members {
		random := rand.New(rand.NewSource(f.random.Int63()))
		stalls.Go(func() {
			for time.Now().Before(end) {
				// Most stalls are short, and one in thirty takes over 100 ms.
				freezeDiskFor(m, time.Duration(random.ExpFloat64()*float64(30*time.Millisecond)))
				time.Sleep(time.Duration(random.Intn(50)) * time.Millisecond)
			}
		})
	}
	results := f.flood(client, 200, 20*time.Second)
	stalls.Wait()
	if rejected := f.checkFlood(results); rejected > 0 {
		fail("%d puts were rejected, only because the fsyncs varied", rejected)
	}
}

// overloadCore gives a member a tenth of a core, so that calls wait in its socket. Short timeouts exercise load shedding, and
// long ones the limit of streams.
func (f *faults) overloadCore() {
	victim := f.anyVoter()
	client := f.connect("app", victim)
	defer client.Close()
	repair := limitCPU(victim)
	results := f.flood(client, 3000, []time.Duration{time.Second, 20 * time.Second}[f.random.Intn(2)])
	repair()
	f.checkFlood(results)
}

const floodSeconds = 8

// flood puts new keys at a fixed rate. Returns the result for each key.
func (f *faults) flood(client *etcd.Client, rate int, timeout time.Duration) map[string]error {
	prefix, results := fmt.Sprintf("/flood/%08x/", f.random.Uint32()), map[string]error{}
	var running sync.WaitGroup
	var lock sync.Mutex
	began := time.Now()
	for n := range floodSeconds * rate {
		time.Sleep(time.Until(began.Add(time.Duration(n) * time.Second / time.Duration(rate))))
		running.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			key := fmt.Sprint(prefix, n)
			_, err := client.Put(ctx, key, "")
			lock.Lock()
			defer lock.Unlock()
			results[key] = err
		})
	}
	running.Wait()
	return results
}

// checkFlood checks that each acknowledged key exists, and no rejected one. Returns the number of rejections.
// How many puts succeed depends on the machine, so the report only counts them.
func (f *faults) checkFlood(results map[string]error) (rejected int) {
	exists := map[string]bool{}
	eventuallyWithTimeout("the keys of a flood", longReadTimeout, func(ctx context.Context) error {
		found, err := f.root.Get(ctx, "/flood/", etcd.WithPrefix())
		if err != nil {
			return err
		}
		for _, kv := range found.Kvs {
			exists[string(kv.Key)] = true
		}
		return nil
	})
	for key, err := range results {
		if err == nil && !exists[key] {
			fail("the put of %s was acknowledged, but the key is missing", key)
		} else if isRejection(err) && exists[key] {
			fail("the put of %s was rejected, but the key exists", key)
		} else if isRejection(err) {
			rejected++
		} else if err == nil {
			count("puts of floods that were acknowledged, and kept", 1)
		} else {
			count("puts of floods with an unknown outcome", 1)
		}
	}
	count("puts of floods that were rejected, and had no effect", rejected)
	eventually("the deletion of a flood", func(ctx context.Context) error {
		_, err := f.root.Delete(ctx, "/flood/", etcd.WithPrefix())
		return err
	})
	return rejected
}

// A slowConnection reads at most 500 KB a second.
type slowConnection struct{ net.Conn }

func (c slowConnection) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	time.Sleep(time.Duration(n) * 2 * time.Microsecond)
	return n, err
}

func startSlowLists(c *cluster) {
	dial := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		return slowConnection{connection}, err
	})
	config := c.clientConfig("app", c.members...)
	config.DialOptions = append(config.DialOptions, dial)
	var client *etcd.Client
	eventually("a login", func(context.Context) (err error) {
		client, err = etcd.New(config)
		return err
	})
	repeat(time.Second, time.Minute, func(ctx context.Context) error { return listSlowly(ctx, client) })
}

// listSlowly reads the accounts and the large values in one response, while both change.
func listSlowly(ctx context.Context, client *etcd.Client) error {
	list, err := client.Get(ctx, "/accounts/", etcd.WithRange("/large0"))
	if err != nil {
		return err
	}
	sum, bytes := 0, 0
	for _, kv := range list.Kvs {
		bytes += len(kv.Value)
		if kv.ModRevision > list.Header.Revision {
			fail("a list of revision %d has %s of revision %d", list.Header.Revision, kv.Key, kv.ModRevision)
		} else if strings.HasPrefix(string(kv.Key), "/large/") {
			changes.compare(kv.ModRevision, string(kv.Key), kv.Value)
		} else if strings.HasPrefix(string(kv.Key), "/accounts/") {
			balance, _ := strconv.Atoi(string(kv.Value))
			sum += balance
		}
	}
	if sum != 100*accounts || int64(len(list.Kvs)) != list.Count {
		fail("a list of revision %d has %d of %d keys, and the sum %d", list.Header.Revision, len(list.Kvs), list.Count, sum)
	}
	if bytes > 1_000_000 {
		count(slowListsChecked, 1)
	}
	return nil
}
