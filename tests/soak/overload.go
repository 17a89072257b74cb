// Overloads, and clients that read long lists slowly.
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	floodRejected    = "puts of floods that were rejected, and had no effect"
	slowListsChecked = "slow lists that were whole, and of one revision"
)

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
	f.setLimits([]string{"gate proposals slots=20 --for=10s", "actor wal syncs_per_second=10 --for=10s"})
	return f.flood(victim, 600, time.Second)
}

// overloadCore gives a member a tenth of a core, so that the calls wait in its sockets. Those with a short timeout are
// rejected, and those with a long one are slowed down.
func (f *faults) overloadCore() {
	victim := f.anyVoter()
	defer limitCPU(victim)()
	f.flood(victim, 3000, []time.Duration{time.Second, 20 * time.Second}[f.random.Intn(2)])
}

// limitCPU gives a member a tenth of a core, until the result is called.
func limitCPU(m *member) (repair func()) {
	root, file, quota := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", "10000"
	if _, err := os.Stat(root); err != nil {
		root, file, quota = "/sys/fs/cgroup", "cpu.max", "10000 100000"
	}
	group, err := os.MkdirTemp(root, "actd-soak-")
	must(err)
	shell("cd %s; echo %s >%s; echo %d >cgroup.procs", group, quota, file, m.process.Process.Pid)
	return func() {
		shell("echo %d >%s/cgroup.procs", m.process.Process.Pid, root)
		must(os.Remove(group))
	}
}

// flood puts new keys at a fixed rate for eight seconds. Each acknowledged one must exist afterwards, and no rejected one.
// Returns the number of rejections.
func (f *faults) flood(victim *member, rate int, timeout time.Duration) (rejected int) {
	client := f.connect("app", victim)
	defer client.Close()
	prefix, results := fmt.Sprintf("/flood/%08x/", f.random.Uint32()), make([]error, 8*rate)
	var running sync.WaitGroup
	began := time.Now()
	for n := range results {
		time.Sleep(time.Until(began.Add(time.Duration(n) * time.Second / time.Duration(rate))))
		running.Add(1)
		go func() {
			defer running.Done()
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			_, results[n] = client.Put(ctx, fmt.Sprint(prefix, n), "")
		}()
	}
	running.Wait()

	exists := map[string]bool{}
	eventuallyWithTimeout("the keys of a flood", longReadTimeout, func(ctx context.Context) error {
		found, err := f.root.Get(ctx, prefix, etcd.WithPrefix())
		if err != nil {
			return err
		}
		for _, kv := range found.Kvs {
			exists[string(kv.Key)] = true
		}
		return nil
	})
	for n, err := range results {
		key := fmt.Sprint(prefix, n)
		if err == nil && !exists[key] {
			fail("%s has acknowledged the put of %s, but the key is missing", victim.name, key)
		} else if isRejection(err) && exists[key] {
			fail("%s has rejected the put of %s, but the key exists", victim.name, key)
		} else if isRejection(err) {
			rejected++
		} else if err == nil {
			count("puts of floods that were acknowledged, and kept", 1)
		} else {
			count("puts of floods with an unknown outcome", 1)
		}
	}
	count(floodRejected, rejected)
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
	sum := 0
	for _, kv := range list.Kvs {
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
	count(slowListsChecked, 1)
	return nil
}
