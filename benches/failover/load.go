// Sends transactions that count and linearizable gets with etcd's Go client, until the standard input ends. Then it
// checks the counters and prints a report as JSON. The arguments are the endpoints; by default, each has a client of its own.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"path"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

var (
	rate    = flag.Int("rate", 200, "writes per second, and as many reads")
	timeout = flag.Duration("timeout", 15*time.Second, "deadline of each request")
	caFile  = flag.String("cacert", "", "certificate of the authority, for TLS")
	isOne   = flag.Bool("one-client", false, "use one client for all endpoints, whose requests require a leader")
)

type request struct {
	// Seconds since 1970.
	Start, End float64
	// The term in the response, or 0 if the request has failed.
	Term uint64
}

// A key whose version counts unconditional puts. A compare-and-swap would hide a write that is applied twice.
type counter struct {
	key          string
	acknowledged int64
	// The outcome of the last write is unknown, so the counter is not used again.
	failed bool
}

type load struct {
	Writes, Reads []request
	// Failed attempts by text, including those that the client has retried.
	Errors map[string]int
	// Wrong counters and stale reads.
	Violations []string `json:",omitempty"`

	mutex  sync.Mutex
	prefix string
	// A counter has at most one write in flight.
	counters, idle []*counter
	// The highest revision of an acknowledged write.
	revision int64
}

func main() {
	flag.Parse()
	l := &load{Errors: map[string]int{}, prefix: fmt.Sprintf("/counters/%d/", time.Now().UnixNano())}
	var clients []*clientv3.Client
	base := context.Background()
	if *isOne {
		clients, base = append(clients, l.connect(flag.Args()...)), clientv3.WithRequireLeader(base)
	} else {
		for _, endpoint := range flag.Args() {
			clients = append(clients, l.connect(endpoint))
		}
	}
	running, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	fmt.Println("ready")

	// Requests start on schedule, even while earlier ones hang.
	var pending sync.WaitGroup
	ticks := time.Tick(time.Second / time.Duration(*rate))
	for i := 0; i == 0 || running.Err() == nil; i++ {
		client := clients[i%len(clients)]
		for _, send := range []func(context.Context, *clientv3.Client){l.write, l.read} {
			pending.Go(func() {
				ctx, cancel := context.WithTimeout(base, *timeout)
				defer cancel()
				send(ctx, client)
			})
		}
		<-ticks
	}
	pending.Wait()
	for _, client := range clients {
		l.checkCounters(client)
	}
	must(json.NewEncoder(os.Stdout).Encode(l))
}

func (l *load) connect(endpoints ...string) *clientv3.Client {
	options := []grpc.DialOption{grpc.WithChainUnaryInterceptor(l.countError)}
	config := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), DialOptions: options}
	if *caFile != "" {
		tls, err := transport.TLSInfo{TrustedCAFile: *caFile}.ClientConfig()
		must(err)
		config.TLS = tls
	}
	client, err := clientv3.New(config)
	must(err)
	// The first request opens the connection.
	l.readVersions(client)
	return client
}

// Runs inside the client's retry loop, so it sees every attempt.
func (l *load) countError(
	ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	options ...grpc.CallOption,
) error {
	err := invoke(ctx, method, in, out, conn, options...)
	if err != nil {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		l.Errors[path.Base(method)+": "+status.Convert(err).Message()]++
	}
	return err
}

func (l *load) takeCounter() *counter {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if len(l.idle) > 0 {
		c := l.idle[0]
		l.idle = l.idle[1:]
		return c
	}
	c := &counter{key: fmt.Sprint(l.prefix, len(l.counters))}
	l.counters = append(l.counters, c)
	return c
}

func (l *load) write(ctx context.Context, client *clientv3.Client) {
	c, start := l.takeCounter(), now()
	response, err := client.Txn(ctx).Then(clientv3.OpPut(c.key, ""), clientv3.OpGet(c.key)).Commit()
	r := request{Start: start, End: now()}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if c.failed = err != nil; !c.failed {
		r.Term = response.Header.RaftTerm
		l.revision = max(l.revision, response.Header.Revision)
		c.acknowledged++
		if l.checkVersion(c, response.Responses[1].GetResponseRange().Kvs[0].Version) {
			l.idle = append(l.idle, c)
		}
	}
	l.Writes = append(l.Writes, r)
}

func (l *load) read(ctx context.Context, client *clientv3.Client) {
	l.mutex.Lock()
	written, start := l.revision, now()
	l.mutex.Unlock()
	response, err := client.Get(ctx, l.prefix+"0")
	r := request{Start: start, End: now()}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if err == nil {
		r.Term = response.Header.RaftTerm
		if read := response.Header.Revision; read < written {
			l.Violations = append(l.Violations, fmt.Sprintf("read revision %d after writing %d", read, written))
		}
	}
	l.Reads = append(l.Reads, r)
}

func (l *load) checkCounters(client *clientv3.Client) {
	versions := l.readVersions(client)
	for _, c := range l.counters {
		l.checkVersion(c, versions[c.key])
	}
}

func (l *load) checkVersion(c *counter, version int64) bool {
	exact := version == c.acknowledged || c.failed && version == c.acknowledged+1
	if !exact {
		l.Violations = append(l.Violations, fmt.Sprintf("%s is %d after %d writes", c.key, version, c.acknowledged))
	}
	return exact
}

func (l *load) readVersions(client *clientv3.Client) map[string]int64 {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for {
		if response, err := client.Get(ctx, l.prefix, clientv3.WithPrefix()); err == nil {
			versions := map[string]int64{}
			for _, kv := range response.Kvs {
				versions[string(kv.Key)] = kv.Version
			}
			return versions
		} else if ctx.Err() != nil {
			log.Fatal("cannot read the counters: ", err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func now() float64 {
	return float64(time.Now().UnixMicro()) / 1e6
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
