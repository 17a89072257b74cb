// Sends puts or gets with etcd's Go client, and prints as JSON what has happened in each second.
// The arguments are the phases, each as SECONDS:AMOUNT. The amount is a rate, or with -closed-loop a number of clients.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	connections = 16
	deadline    = time.Second
	quietRate   = 20
)

var (
	endpoint     = flag.String("endpoint", "", "URL of the server")
	operation    = flag.String("operation", "put", "put or get")
	keys         = flag.Int("keys", 1000, "number of keys")
	retries      = flag.Int("retries", 0, "how often a failed call is repeated, after 50 to 150 ms")
	isClosedLoop = flag.Bool("closed-loop", false, "each client sends its next call after the last response")

	value = strings.Repeat("v", 256)
)

// The calls that have ended in one second.
type second struct {
	Answered, Rejected, QuietAnswered, QuietFailed int
}

type load struct {
	clients []*clientv3.Client
	start   time.Time
	mutex   sync.Mutex
	seconds []second
}

func main() {
	flag.Parse()
	l := &load{}
	for range connections {
		l.clients = append(l.clients, connect("127.0.0.1"))
	}
	quiet := connect("127.0.0.2")
	l.start = time.Now()
	end := l.start
	for _, phase := range flag.Args() {
		var seconds, amount int
		if _, err := fmt.Sscanf(phase, "%d:%d", &seconds, &amount); err != nil {
			log.Fatalf("invalid phase %s: %v", phase, err)
		}
		start := end
		end = start.Add(time.Duration(seconds) * time.Second)
		go atRate(quietRate, start, end, func(n int) { l.sendQuietly(quiet, n) })
		if *isClosedLoop {
			l.closedLoop(amount, end)
		} else {
			atRate(amount, start, end, l.send)
		}
	}
	l.mutex.Lock()
	// The last seconds may have had no calls that ended.
	count := int(end.Sub(l.start).Seconds())
	if err := json.NewEncoder(os.Stdout).Encode(append(l.seconds, make([]second, count)...)[:count]); err != nil {
		log.Fatal(err)
	}
}

// connect opens a connection from a local address. The server tells clients apart by their addresses.
func connect(address string) *clientv3.Client {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	dial := func(ctx context.Context, target string) (net.Conn, error) {
		return dialer.DialContext(ctx, "tcp", target)
	}
	options := []grpc.DialOption{grpc.WithContextDialer(dial)}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}, DialOptions: options, Logger: zap.NewNop()})
	if err == nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		_, err = client.Get(ctx, "ready")
	}
	if err != nil {
		log.Fatalf("cannot connect to %s: %v", *endpoint, err)
	}
	return client
}

// atRate starts calls on a schedule, whether or not earlier ones were answered.
func atRate(rate int, start, end time.Time, call func(n int)) {
	for sent := 0; time.Now().Before(end); time.Sleep(time.Millisecond) {
		due := int(time.Since(start).Seconds() * float64(rate))
		if due-sent > rate {
			log.Fatalf("this machine cannot send %d calls a second; choose fewer --cores", rate)
		}
		for ; sent < due; sent++ {
			go call(sent)
		}
	}
}

func (l *load) closedLoop(clients int, end time.Time) {
	for n := range clients {
		go func() {
			for time.Now().Before(end) {
				l.send(n)
			}
		}()
	}
	time.Sleep(time.Until(end))
}

func (l *load) send(n int) {
	for range 1 + *retries {
		err := call(l.clients[n%connections], *operation, fmt.Sprintf("/bench/%08d", rand.IntN(*keys)))
		if err == nil {
			l.record(func(s *second) { s.Answered++ })
			return
		} else if errors.Is(err, rpctypes.ErrTooManyRequests) {
			l.record(func(s *second) { s.Rejected++ })
		}
		time.Sleep(50*time.Millisecond + rand.N(100*time.Millisecond))
	}
}

// sendQuietly puts and gets in turn, and does not retry.
func (l *load) sendQuietly(client *clientv3.Client, n int) {
	if call(client, []string{"put", "get"}[n%2], "/quiet") == nil {
		l.record(func(s *second) { s.QuietAnswered++ })
	} else {
		l.record(func(s *second) { s.QuietFailed++ })
	}
}

func call(client *clientv3.Client, operation, key string) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	if operation == "put" {
		_, err = client.Put(ctx, key, value)
	} else {
		_, err = client.Get(ctx, key)
	}
	return err
}

func (l *load) record(count func(*second)) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	now := int(time.Since(l.start).Seconds())
	for len(l.seconds) <= now {
		l.seconds = append(l.seconds, second{})
	}
	count(&l.seconds[now])
}
