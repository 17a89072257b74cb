// Clients with promises other than linearizability: watches, leases, locks and lists. Also large values and short connections.
package main

import (
	"context"
	cryptorand "crypto/rand"
	"fmt"
	"hash/crc32"
	"math/rand"
	"strconv"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	accounts         = 2000
	objects          = 50
	revisionsWatched = "revisions that watchers got in order"
	leasesExpired    = "leases that expired in time"
	turnsWithLock    = "turns with a lock"
	turnsWithService = "turns with the Lock service"
	listsChecked     = "lists with the right sum"
)

func startClients(c *cluster) {
	connect := func() *etcd.Client { return c.connect("app", c.members...) }
	client := connect()
	for first := 0; first < accounts; first += 100 {
		var puts []etcd.Op
		for n := first; n < first+100; n++ {
			puts = append(puts, etcd.OpPut(account(n), "100"))
		}
		eventually("the accounts", func(ctx context.Context) error {
			_, err := client.Txn(ctx).Then(puts...).Commit()
			return err
		})
	}
	for range 2 {
		go watch(connect())
		locker, holder := connect(), connect()
		repeat(0, 30*time.Second, func(ctx context.Context) error { return useLock(ctx, locker) })
		repeat(0, 3*time.Minute, func(ctx context.Context) error { return holdLease(ctx, holder) })
	}
	for range 4 {
		locker := connect()
		repeat(0, 30*time.Second, func(ctx context.Context) error { return useLockService(ctx, locker) })
	}
	startSlowLists(c)
	repeat(20*time.Millisecond, 2*time.Second, func(ctx context.Context) error { return transfer(ctx, client) })
	repeat(500*time.Millisecond, 5*time.Second, func(ctx context.Context) error { return list(ctx, client) })
	object := 0
	repeat(2*time.Second, 5*time.Second, func(ctx context.Context) error {
		object = (object + 1) % objects
		return replaceObject(ctx, client, fmt.Sprint("/objects/", object))
	})
	// With the objects, this fills a segment of the log in about a minute.
	repeat(100*time.Millisecond, 2*time.Second, func(ctx context.Context) error {
		value := make([]byte, 64<<10)
		_, _ = cryptorand.Read(value[:16<<10])
		_, err := client.Put(ctx, fmt.Sprint("/large/", rand.Intn(100)), string(value))
		return err
	})
	repeat(200*time.Millisecond, 2*time.Second, func(ctx context.Context) error {
		visitor, err := c.tryConnect("app", c.members[0])
		if err != nil {
			return err
		}
		defer visitor.Close()
		<-visitor.Watch(ctx, "/accounts/", etcd.WithPrefix())
		count("short connections", 1)
		return nil
	})
}

// replaceObject reads a value of about a megabyte, and writes a new one. The objects do not fit into the value cache.
func replaceObject(ctx context.Context, client *etcd.Client, key string) error {
	old, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	for _, kv := range old.Kvs {
		changes.compare(kv.ModRevision, key, kv.Value)
	}
	value := make([]byte, 300_000+rand.Intn(1_000_000))
	_, _ = cryptorand.Read(value)
	written, err := client.Put(ctx, key, string(value))
	if err == nil {
		changes.compare(written.Header.Revision, key, value)
		count("large objects", 1)
	}
	return err
}

// The first change of each recent revision, as the first client has seen it.
type changeLog struct {
	lock   sync.Mutex
	recent [1 << 18]change
}

type change struct {
	revision int64
	key      string
	checksum uint32
}

var changes changeLog

func (l *changeLog) compare(revision int64, key string, value []byte) {
	l.lock.Lock()
	defer l.lock.Unlock()
	known, seen := &l.recent[revision%int64(len(l.recent))], change{revision, key, crc32.ChecksumIEEE(value)}
	if known.revision == revision && *known != seen {
		fail("one client has seen the change %v, and another one %v", *known, seen)
	}
	*known = seen
}

// watch watches all keys. Each revision changes one of them, so none may be missing.
func watch(client *etcd.Client) {
	for next := int64(0); ; time.Sleep(200 * time.Millisecond) {
		// It moves to another member after some time.
		ctx, cancel := context.WithTimeout(context.Background(), time.Duration(1+rand.Intn(15))*time.Second)
		for response := range client.Watch(ctx, "/", etcd.WithPrefix(), etcd.WithRev(next)) {
			if response.CompactRevision != 0 {
				count("watches that a compaction overtook", 1)
				next = 0
			}
			for i, event := range response.Events {
				revision := event.Kv.ModRevision
				if i > 0 && revision == response.Events[i-1].Kv.ModRevision {
					continue
				} else if next != 0 && revision != next {
					fail("a watcher of member %x waits for revision %d, but got %d", response.Header.MemberId, next, revision)
				}
				changes.compare(revision, string(event.Kv.Key), event.Kv.Value)
				count(revisionsWatched, 1)
				next = revision + 1
			}
			// Like etcd's proxy, it takes the header for its position.
			if len(response.Events) > 0 {
				next = response.Header.Revision + 1
			}
			if rand.Intn(500) == 0 {
				break
			}
		}
		cancel()
	}
}

// holdLease renews a lease a few times. Its key must then stay for the lease's time, and go soon afterwards.
func holdLease(ctx context.Context, client *etcd.Client) error {
	const ttl = 3
	attempt := func(request func(ctx context.Context) error) error {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		return request(ctx)
	}
	var lease *etcd.LeaseGrantResponse
	renewed, key := time.Now(), fmt.Sprint("/leases/", rand.Int())
	err := attempt(func(ctx context.Context) (err error) {
		if lease, err = client.Grant(ctx, ttl); err == nil {
			_, err = client.Put(ctx, key, "", etcd.WithLease(lease.ID))
		}
		return err
	})
	for renewals := rand.Intn(8); err == nil; renewals-- {
		time.Sleep(300 * time.Millisecond)
		isGone := false
		_ = attempt(func(ctx context.Context) error {
			if sent := time.Now(); renewals > 0 {
				if _, err := client.KeepAliveOnce(ctx, lease.ID); err == nil {
					renewed = sent
				}
			}
			found, err := client.Get(ctx, key)
			isGone = err == nil && found.Count == 0
			return err
		})
		if age := time.Since(renewed); isGone && age < ttl*time.Second {
			fail("the lease %x has ended %v after its last renewal", lease.ID, age)
		} else if isGone {
			count(leasesExpired, 1)
			break
		} else if age > time.Minute {
			fail("the lease %x has not ended %v after its last renewal", lease.ID, age)
		}
	}
	return err
}

// useLock increases a counter while it has a lock. Nobody else may change the counter meanwhile.
func useLock(ctx context.Context, client *etcd.Client) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(3), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer session.Close()
	for range 20 {
		lock := concurrency.NewMutex(session, "/lock")
		if err := lock.Lock(ctx); err != nil {
			return err
		}
		read, err := client.Get(ctx, "/counter")
		if err != nil {
			return err
		}
		number, _ := strconv.Atoi(valueOf(read.Kvs...))
		time.Sleep(50 * time.Millisecond)
		written, err := client.Txn(ctx).If(lock.IsOwner()).Then(etcd.OpPut("/counter", strconv.Itoa(number+1), etcd.WithPrevKV())).Commit()
		if err != nil || !written.Succeeded {
			return err
		} else if before := valueOf(written.Responses[0].GetResponsePut().PrevKv); before != valueOf(read.Kvs...) {
			fail("the counter has changed from %d to %s while another client had the lock", number, before)
		}
		count(turnsWithLock, 1)
		if err := lock.Unlock(ctx); err != nil {
			return err
		}
	}
	return nil
}

// lockRequest is the request of Lock and, without a lease, of Unlock. Their own types are in the module of etcd's server.
type lockRequest struct {
	Name  []byte `protobuf:"bytes,1,opt,name=name,proto3"`
	Lease int64  `protobuf:"varint,2,opt,name=lease,proto3"`
}

func (r *lockRequest) Reset()         { *r = lockRequest{} }
func (r *lockRequest) String() string { return string(r.Name) }
func (r *lockRequest) ProtoMessage()  {}

// useLockService gives up its calls at any moment, and repeats them with the same lease on the next member. As a holder, it
// must have the oldest key until it unlocks or its lease ends.
func useLockService(ctx context.Context, client *etcd.Client) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(3), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer session.Close()
	call := func(method string, timeout time.Duration, request *lockRequest) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return client.ActiveConnection().Invoke(ctx, "/v3lockpb.Lock/"+method, request, &emptypb.Empty{})
	}
	key := fmt.Sprintf("/service-lock/%x", session.Lease())
	for range 40 {
		patience := time.Duration(rand.Intn(200_000)) * time.Microsecond
		if call("Lock", patience, &lockRequest{Name: []byte("/service-lock"), Lease: int64(session.Lease())}) != nil {
			count("lock calls that failed and were repeated", 1)
			continue
		}
		time.Sleep(50 * time.Millisecond)
		oldest, err := client.Get(ctx, "/service-lock/", etcd.WithFirstCreate()...)
		if err != nil {
			return err
		} else if len(oldest.Kvs) == 0 || string(oldest.Kvs[0].Key) != key {
			if _, err = client.Put(ctx, "/proof-of-life", "", etcd.WithLease(session.Lease())); err == nil {
				fail("the holder of a lock has lost its key %s although its lease lives", key)
			}
			return err
		}
		count(turnsWithService, 1)
		if err := call("Unlock", 2*time.Second, &lockRequest{Name: []byte(key)}); err != nil {
			return err
		}
	}
	return nil
}

func account(n int) string { return fmt.Sprintf("/accounts/%04d", n%accounts) }

// transfer moves 1 from one account to another.
func transfer(ctx context.Context, client *etcd.Client) error {
	from := rand.Intn(accounts)
	var unchanged []etcd.Cmp
	var puts []etcd.Op
	for key, amount := range map[string]int{account(from): -1, account(from + 1 + rand.Intn(accounts-1)): 1} {
		read, err := client.Get(ctx, key)
		if err != nil {
			return err
		}
		balance, _ := strconv.Atoi(valueOf(read.Kvs...))
		unchanged = append(unchanged, etcd.Compare(etcd.ModRevision(key), "=", read.Kvs[0].ModRevision))
		puts = append(puts, etcd.OpPut(key, strconv.Itoa(balance+amount)))
	}
	_, err := client.Txn(ctx).If(unchanged...).Then(puts...).Commit()
	return err
}

// list reads all accounts in pages, as Kubernetes does.
func list(ctx context.Context, client *etcd.Client) error {
	sum, revision := 0, int64(0)
	for first := 0; first < accounts; first += 500 {
		page, err := client.Get(ctx, account(first), etcd.WithRange("/accounts0"), etcd.WithLimit(500), etcd.WithRev(revision))
		if err != nil {
			return err
		} else if first == 0 {
			revision = page.Header.Revision
		}
		for _, kv := range page.Kvs {
			balance, _ := strconv.Atoi(string(kv.Value))
			sum += balance
		}
	}
	if sum != 100*accounts {
		fail("the accounts have the sum %d at revision %d", sum, revision)
	}
	count(listsChecked, 1)
	return nil
}
