// Writes, watches and holds a lease until it is killed. GET /report checks all acknowledged writes, and says what has happened
// since the last report. It is built with the module in tests/clients/go.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net/http"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const leaseSeconds = 20

type report struct {
	Writes, Failed, LongestMs int64
	Lost, Unwatched           int
	WatchEnded, LeaseEnded    int
}

var (
	lock         sync.Mutex
	current      report
	acknowledged []string
	watched      = map[string]bool{}
	prefix       = fmt.Sprintf("/nodes/%d/", time.Now().Unix())
)

func locked(change func()) {
	lock.Lock()
	defer lock.Unlock()
	change()
}

func write(client *clientv3.Client) {
	for n := 0; ; n++ {
		time.Sleep(100 * time.Millisecond)
		key, began := fmt.Sprint(prefix, n), time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		_, err := client.Put(ctx, key, "")
		cancel()
		locked(func() {
			current.LongestMs = max(current.LongestMs, time.Since(began).Milliseconds())
			if err != nil {
				log.Println("a write has failed:", err)
				current.Failed++
			} else {
				current.Writes++
				acknowledged = append(acknowledged, key)
			}
		})
	}
}

func watch(client *clientv3.Client, next int64) {
	for {
		for response := range client.Watch(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithRev(next)) {
			if response.Err() != nil {
				log.Println("the watch has failed:", response.Err())
			}
			for _, event := range response.Events {
				if event.Kv.ModRevision < next {
					log.Fatalln("the watch has gone back to revision", event.Kv.ModRevision)
				}
				next = event.Kv.ModRevision + 1
				locked(func() { watched[string(event.Kv.Key)] = true })
			}
		}
		locked(func() { current.WatchEnded++ })
		time.Sleep(time.Second)
	}
}

func holdLease(client *clientv3.Client) {
	for {
		if lease, err := client.Grant(context.Background(), leaseSeconds); err == nil {
			renewals, _ := client.KeepAlive(context.Background(), lease.ID)
			for range renewals {
			}
			log.Println("the lease has ended")
			locked(func() { current.LeaseEnded++ })
		}
		time.Sleep(time.Second)
	}
}

// Returns how many of the keys are not stored, and how many have not reached the watch.
func countMissing(client *clientv3.Client, keys []string) (lost, unwatched int, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	list, err := client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return 0, 0, err
	}
	stored := map[string]bool{}
	for _, kv := range list.Kvs {
		stored[string(kv.Key)] = true
	}
	locked(func() {
		for _, key := range keys {
			if !stored[key] {
				lost++
			} else if !watched[key] {
				unwatched++
			}
		}
	})
	return lost, unwatched, nil
}

func main() {
	var files transport.TLSInfo
	endpoints, password, port := flag.String("endpoints", "", ""), flag.String("password", "", "of root"), flag.String("port", "", "for reports")
	flag.StringVar(&files.TrustedCAFile, "cacert", "", "")
	flag.StringVar(&files.CertFile, "cert", "", "")
	flag.StringVar(&files.KeyFile, "key", "", "")
	flag.Parse()
	// These are the values of the Kubernetes API server, except that it pings less often.
	config := clientv3.Config{Endpoints: strings.Split(*endpoints, ","), DialTimeout: 20 * time.Second,
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 3 * time.Second, Logger: zap.NewNop()}
	if *password != "" {
		config.Username, config.Password = "root", *password
	}
	var err error
	if files.TrustedCAFile != "" {
		if config.TLS, err = files.ClientConfig(); err != nil {
			log.Fatalln(err)
		}
	}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatalln(err)
	}
	first, err := client.Get(context.Background(), prefix)
	if err != nil {
		log.Fatalln(err)
	}
	go write(client)
	go watch(client, first.Header.Revision+1)
	go holdLease(client)
	http.HandleFunc("/report", func(out http.ResponseWriter, _ *http.Request) {
		var keys []string
		locked(func() { keys = acknowledged })
		lost, unwatched, err := countMissing(client, keys)
		for end := time.Now().Add(time.Minute); (err != nil || unwatched > 0) && time.Now().Before(end); {
			time.Sleep(200 * time.Millisecond)
			lost, unwatched, err = countMissing(client, keys)
		}
		if err != nil {
			http.Error(out, err.Error(), http.StatusServiceUnavailable)
			return
		}
		locked(func() {
			current.Lost, current.Unwatched = lost, unwatched
			json.NewEncoder(out).Encode(current)
			current = report{}
		})
	})
	log.Fatalln(http.ListenAndServe("127.0.0.1:"+*port, nil))
}
