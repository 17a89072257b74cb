// Uses Mutex and Election on a connection that is overloaded. No rejection may leave a key behind.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

// So many attempts must be rejected, and so many must succeed.
const enough = 20

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func within(timeout time.Duration, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return call(ctx)
}

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{os.Args[1]}, Logger: zap.NewNop()})
	check(err)
	time.AfterFunc(time.Minute, func() { log.Fatal("too few attempts are rejected, or too few succeed") })
	var rejected, succeeded atomic.Int64
	var workers sync.WaitGroup
	compete := func(session *concurrency.Session, prefix string, acquire, release func(context.Context) error) {
		defer workers.Done()
		for rejected.Load() < enough || succeeded.Load() < enough {
			// A longer timeout than that of the flood would never be shed.
			err := within(time.Second, acquire)
			if err == nil && rejected.Load() > 0 {
				succeeded.Add(1)
			}
			if err == nil {
				check(within(1800*time.Millisecond, release))
			} else if errors.Is(err, rpctypes.ErrTooManyRequests) {
				rejected.Add(1)
			} else {
				// After a timeout nobody knows whether the key exists, with etcd as well.
				_, err := client.Delete(context.Background(), prefix, clientv3.WithPrefix())
				check(err)
			}
			left, err := client.Get(context.Background(), fmt.Sprintf("%s/%x", prefix, session.Lease()))
			check(err)
			if left.Count > 0 {
				log.Fatalf("the key of %s is left behind", prefix)
			}
		}
	}
	session, err := concurrency.NewSession(client)
	check(err)
	for i := range 10 {
		workers.Add(2)
		lock, vote := fmt.Sprintf("/flood/lock-%d", i), fmt.Sprintf("/flood/election-%d", i)
		mutex, election := concurrency.NewMutex(session, lock), concurrency.NewElection(session, vote)
		go compete(session, lock, mutex.Lock, mutex.Unlock)
		go compete(session, vote, func(ctx context.Context) error { return election.Campaign(ctx, "go") }, election.Resign)
	}
	go func() {
		for range time.Tick(2 * time.Millisecond) {
			go within(time.Second, func(ctx context.Context) error {
				_, err := client.Put(ctx, "/flood/key", "")
				return err
			})
		}
	}()
	workers.Wait()
	fmt.Println(rejected.Load(), "attempts were rejected, and", succeeded.Load(), "have succeeded")
}
