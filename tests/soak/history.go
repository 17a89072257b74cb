// Requests for a few keys, whose history Porcupine judges.
package main

import (
	"context"
	"fmt"
	"math"
	"math/rand"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/api/v3/mvccpb"
	etcd "go.etcd.io/etcd/client/v3"
)

const (
	windowTime   = 10 * time.Second
	keysInWindow = 4
	windowsRight = "linearizable windows"
	controlWrong = "windows of the control that Porcupine rejected"
)

// A request. An empty value stands for a key that does not exist.
type request struct {
	kind            string
	key             int
	value, expected string
}

// Each answer has the value that the key had before the request.
type answer struct {
	before    string
	isUnknown bool
}

var register = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := make([][]porcupine.Operation, keysInWindow)
		for _, operation := range history {
			key := operation.Input.(request).key
			byKey[key] = append(byKey[key], operation)
		}
		return byKey
	},
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		request, answer := input.(request), output.(answer)
		isRight := answer.isUnknown || answer.before == state
		if request.kind == "put" || request.kind == "delete" || request.kind == "swap" && request.expected == state {
			return isRight, request.value
		}
		return isRight, state
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprint(input, output) },
}

type window struct {
	prefix     string
	began      time.Time
	inProgress sync.WaitGroup
	lock       sync.Mutex
	operations []porcupine.Operation
}

func valueOf(kvs ...*mvccpb.KeyValue) string {
	if len(kvs) == 0 || kvs[0] == nil {
		return ""
	}
	return string(kvs[0].Value)
}

// send sends a request and records it. Returns the value that the key had before.
func (w *window) send(ctx context.Context, client *etcd.Client, id int, r request) (string, error) {
	key, get := fmt.Sprint(w.prefix, r.key), etcd.OpGet(fmt.Sprint(w.prefix, r.key))
	operation := map[string]etcd.Op{
		"get":          get,
		"serializable": etcd.OpGet(key, etcd.WithSerializable()),
		"put":          etcd.OpPut(key, r.value, etcd.WithPrevKV()),
		"delete":       etcd.OpDelete(key, etcd.WithPrevKV()),
		"swap":         etcd.OpTxn([]etcd.Cmp{etcd.Compare(etcd.Value(key), "=", r.expected)}, []etcd.Op{get, etcd.OpPut(key, r.value)}, []etcd.Op{get}),
	}[r.kind]
	recorded := porcupine.Operation{ClientId: id, Input: r, Call: int64(time.Since(w.began))}
	response, err := client.Do(ctx, operation)
	recorded.Return = int64(time.Since(w.began))
	var before string
	switch {
	case err != nil && operation.IsGet():
		return "", err
	case isRejection(err):
		// It must not have had an effect, so no later read may return its value.
		count("writes of the history that were rejected", 1)
		return "", err
	case err != nil:
		// It may take effect at any later time, or never.
		recorded.Return = math.MaxInt64
		count("writes with an unknown outcome", 1)
	case operation.IsGet():
		before = valueOf(response.Get().Kvs...)
	case operation.IsPut():
		before = valueOf(response.Put().PrevKv)
		changes.compare(response.Put().Header.Revision, key, []byte(r.value))
	case operation.IsDelete():
		before = valueOf(response.Del().PrevKvs...)
	default:
		before = valueOf(response.Txn().Responses[0].GetResponseRange().Kvs...)
	}
	recorded.Output = answer{before, err != nil}
	w.lock.Lock()
	defer w.lock.Unlock()
	w.operations = append(w.operations, recorded)
	return before, err
}

func (w *window) judge() (porcupine.CheckResult, porcupine.LinearizationInfo) {
	return porcupine.CheckOperationsVerbose(register, w.operations, time.Minute)
}

type history struct {
	*cluster
	// Held while a window is judged, or must not end.
	rotation sync.Mutex
	lock     sync.Mutex
	current  *window
	number   int
}

func startHistory(c *cluster) *history {
	h := &history{cluster: c}
	h.nextWindow()
	for id := range 2 * len(c.members) {
		h.startClient(id, c.members[id%len(c.members)])
	}
	go func() {
		for range time.Tick(windowTime) {
			h.rotation.Lock()
			h.endWindow()
			h.rotation.Unlock()
		}
	}()
	go h.control()
	return h
}

// startClient starts a client that uses only one member, so that it also reads there while this member is cut off.
func (h *history) startClient(id int, m *member) {
	client, number := h.connect("app", h.members[0]), 0
	client.SetEndpoints(m.endpoint())
	repeat(15*time.Millisecond, time.Second, func(ctx context.Context) error {
		h.lock.Lock()
		w := h.current
		w.inProgress.Add(1)
		h.lock.Unlock()
		defer w.inProgress.Done()
		// A standby refuses writes, and a member that is down gets none. The client cannot tell this from a lost answer,
		// and each open write doubles the checker's work. So a read goes first.
		key, began := rand.Intn(keysInWindow), time.Now()
		value, err := w.send(ctx, client, id, request{kind: "get", key: key})
		if err != nil {
			return err
		}
		number++
		r := request{kind: "put", key: key, value: fmt.Sprint(id, "-", number)}
		if choice := rand.Intn(10); choice == 0 {
			r.kind, r.value = "delete", ""
		} else if choice < 5 && value != "" {
			r.kind, r.expected = "swap", value
		}
		_, err = w.send(ctx, client, id, r)
		if m == h.members[0] {
			latencies.add(time.Since(began))
		}
		return err
	})
}

// nextWindow returns the window that has ended.
func (h *history) nextWindow() *window {
	h.lock.Lock()
	defer h.lock.Unlock()
	ended := h.current
	h.number++
	h.current = &window{prefix: fmt.Sprintf("/history/%08d/", h.number), began: time.Now()}
	return ended
}

func (h *history) endWindow() {
	w := h.nextWindow()
	w.inProgress.Wait()
	// These reads show whether the last writes were kept.
	for key := range keysInWindow {
		eventually("the last read of a window", func(ctx context.Context) error {
			_, err := w.send(ctx, h.root, 2*len(h.members), request{kind: "get", key: key})
			return err
		})
	}
	if result, details := w.judge(); result != porcupine.Ok {
		must(porcupine.VisualizePath(register, details, "window.html"))
		fail("Porcupine's result for %s from %v is %s; see window.html", w.prefix, w.began, result)
	}
	count(windowsRight, 1)
	count("requests that Porcupine judged", len(w.operations))
	eventually("the deletion of old windows", func(ctx context.Context) error {
		_, err := h.root.Delete(ctx, "/history/", etcd.WithRange(w.prefix+"~"))
		return err
	})
}

// finishAfter runs a fault within the last window.
func (h *history) finishAfter(fault func()) {
	h.rotation.Lock()
	time.Sleep(time.Second)
	fault()
	h.endWindow()
}

// control shows that the checker can fail: it reads from all members without asking their leader, until a read is too old.
func (h *history) control() {
	var clients []*etcd.Client
	for _, m := range h.members {
		client := h.connect("app", h.members[0])
		defer client.Close()
		client.SetEndpoints(m.endpoint())
		clients = append(clients, client)
	}
	for number := 0; counted(controlWrong) == 0; number++ {
		w := &window{prefix: fmt.Sprint("/control/", number, "/"), began: time.Now()}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		for n := 1; ctx.Err() == nil; n++ {
			_, _ = w.send(ctx, clients[0], 0, request{kind: "put", value: fmt.Sprint(n)})
			_, _ = w.send(ctx, clients[n%len(clients)], 0, request{kind: "serializable"})
		}
		cancel()
		if result, _ := w.judge(); result == porcupine.Illegal {
			count(controlWrong, 1)
		}
	}
}
