// The upgrade test: moves a cluster from an older release to this one and back, while the clients of the soak test run.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	// Each round deletes so many keys at once.
	bulkKeys = 20_000
	// More entries than a leader keeps for a follower, with the flags in `startWith`.
	entriesForSnapshot = 5_000
)

// upgradeAndGoBack begins with a cluster of the older release, and ends with one of this release.
func (f *faults) upgradeAndGoBack() {
	f.actdctl("user", "add", "tenant:"+password)
	f.actdctl("user", "grant-role", "tenant", "app")
	f.setLimits(olderLimits)
	m1, m2, m3 := f.members[0], f.members[1], f.members[2]

	f.step("upgrade one voter", func() { f.restartWith(*programs, syscall.SIGTERM, m2) })
	f.workBesideOtherRelease(m2, m3)
	f.workBesideOtherRelease(m1, m2)
	f.step("upgrade the others", func() { f.restartWith(*programs, syscall.SIGTERM, m3, f.members[3], m1) })
	f.step("the older release's limits are in force", f.expectOlderLimitsInForce)
	f.step("the default budget has taken effect", func() { f.expectDefaultBudget(true) })
	f.step("restore with this release", f.restore)
	f.step("store limits and an incident with this release", f.storeNewState)

	f.step("go back, each member after a crash", func() { f.restartWith(*older, syscall.SIGKILL, f.members...) })
	f.step("the older release has the new limits and the incident", f.expectNewState)
	f.step("the older release does not use the default budget", func() { f.expectDefaultBudget(false) })
	f.step("change a limit with the older release", func() { f.actdctl("limit", "gate", "lists", "slots=3") })
	f.step("restore with the older release", f.restore)

	f.step("upgrade again, each member after a crash", func() { f.restartWith(*programs, syscall.SIGKILL, f.members...) })
	f.step("find the new limits and the incident again", f.expectNewState)
	f.step("finish the upgrade", func() { f.actdctl("cluster", "finish") })
	f.step("go back although it is finished", func() { f.restartWith(*older, syscall.SIGTERM, f.members...) })
	f.step("upgrade for the third time", func() { f.restartWith(*programs, syscall.SIGTERM, f.members...) })
	f.step("restore what both releases have written", f.restore)
}

// The older release stores these. It does not use the default budget, which is that of the owner *.
var olderLimits = []string{
	"gate proposals slots=555", "actor raft queue_delay=50ms", "actor raft gate_timeout=unlimited",
	"owner * requests_per_second=20", "owner app requests_per_second=99999",
}

// This release stores these: one in the cluster, and one on a member.
var newLimits = []string{"actor raft gate_timeout=auto --for=1h", "actor raft gate_timeout=auto --member=m1"}

func (f *faults) setLimits(limits []string) {
	for _, limit := range limits {
		f.actdctl(strings.Fields("limit " + limit)...)
	}
}

// expectStored looks for a row of `actdctl limit` for each of the limits.
func (f *faults) expectStored(limits []string) {
	shown := strings.NewReplacer(" MiB", "MiB", "no limit", "unlimited").Replace(f.actdctl("limit"))
	rest := shown
	for _, limit := range limits {
		key, value, _ := strings.Cut(strings.Fields(limit)[2], "=")
		row := regexp.MustCompile(key + ` .*\b` + value + ` `).FindString(rest)
		if row == "" {
			fail("the limit %q is lost: %s", limit, shown)
		}
		rest = strings.Replace(rest, row, "", 1)
	}
}

func (f *faults) expectOlderLimitsInForce() {
	const queueDelay = `actd_limit{limit="queue_delay",name="raft"} 0.05`
	m1 := f.members[0]
	if metrics := run("curl", "-sf", "http://"+m1.ip+":2381/metrics"); !strings.Contains(metrics, queueDelay) {
		fail("m1 does not have the metric %s", queueDelay)
	}
	if f.overloadDisksThrough(m1) > 0 {
		fail("m1 has rejected puts in spite of gate_timeout=unlimited")
	}
}

// expectDefaultBudget sends five times the default budget, as an owner that has no budget of its own.
func (f *faults) expectDefaultBudget(isInForce bool) {
	client := f.connect("tenant", f.members[0])
	defer client.Close()
	if rejected := f.checkFlood(f.flood(client, 100, 20*time.Second)); (rejected > 0) != isInForce {
		fail("m1 has rejected %d puts of an owner with the default budget", rejected)
	}
}

func (f *faults) storeNewState() {
	f.setLimits(newLimits)
	if f.overloadDisksThrough(f.members[0]) == 0 {
		fail("m1 has rejected no put in spite of gate_timeout=auto")
	}
	eventually("an incident", func(context.Context) error { return findNewIncident() })
}

func findNewIncident() error {
	return exec.Command("grep", "-q", `"overloaded"`, "m1/data/member/incidents").Run()
}

func (f *faults) expectNewState() {
	f.expectStored(newLimits)
	f.expectStored(olderLimits)
	if findNewIncident() != nil {
		fail("the incident of m1 is lost")
	}
}

// step checks after its work that the cluster is whole, and has kept its data and its limits.
func (f *faults) step(name string, work func()) {
	log.Print(name)
	work()
	f.waitUntilWhole()
	f.compareHashes()
	if limits := f.actdctl("limit"); !strings.Contains(limits, " 555 ") {
		fail("the limit of the gate is lost: %s", limits)
	}
	// Members compare their revisions all the time, also the standby.
	if lines := shell("grep -h different_revisions m?.log || :"); lines != "" {
		fail("%s", lines)
	}
}

func (f *faults) restartWith(programs string, signal syscall.Signal, members ...*member) {
	for _, m := range members {
		m.stop(signal)
		m.programs = programs
		f.start(m)
		f.waitUntilWhole()
		count("changes of a member's release", 1)
		// Each mix of releases serves the clients, and writes the backup, for a moment.
		time.Sleep(2 * time.Second)
	}
}

// workBesideOtherRelease lets `leader` lead a cluster in which `follower` runs the other release.
func (f *faults) workBesideOtherRelease(leader, follower *member) {
	release := "this release"
	if leader.programs == *older {
		release = "the older release"
	}
	step := func(name string, work func()) {
		f.makeLeader(leader)
		f.step(release+" leads: "+name, work)
	}
	step("a snapshot", func() { f.needSnapshot(follower) })
	step("the follower's disk hangs", func() { freezeDiskFor(follower, 5*time.Second) })
	step("the leader's disk hangs", func() { freezeDiskFor(leader, 5*time.Second) })
	for _, through := range []*member{leader, follower} {
		step("writes that the releases admit differently, through "+through.name, func() { f.sendDifficultWrites(through) })
	}
}

func (f *faults) needSnapshot(follower *member) {
	received := func() string { return shell("grep -c 'received a database snapshot' %s.log || :", follower.name) }
	before := received()
	follower.stop(syscall.SIGTERM)
	inParallel(entriesForSnapshot, func(n int) {
		eventually("a write", func(ctx context.Context) error {
			_, err := f.root.Put(ctx, fmt.Sprint("/missed/", n%100), "")
			return err
		})
	})
	f.start(follower)
	f.waitUntilWhole()
	if received() == before {
		fail("%s has caught up without a snapshot", follower.name)
	}
	count("snapshots from one release to the other", 1)
}

// sendDifficultWrites sends requests that one release may refuse or shorten. All members must still apply the same changes.
func (f *faults) sendDifficultWrites(through *member) {
	client := f.connect("app", through)
	defer client.Close()
	f.copyValuesBeyondBudget(client)
	createBulkKeys(client)
	abandonTransactions(client)
	eventually("a large deletion", func(ctx context.Context) error {
		deleted, err := client.Delete(ctx, "/bulk/", etcd.WithPrefix())
		if err == nil {
			count("keys in large deletions", int(deleted.Deleted))
		}
		return err
	})
}

func (f *faults) copyValuesBeyondBudget(client *etcd.Client) {
	prefix := fmt.Sprintf("/budget/%d/", f.random.Int())
	f.actdctl("limit", "prefix", prefix, "bytes=1MiB")
	eventually("a value to copy", func(ctx context.Context) error {
		_, err := client.Put(ctx, prefix+"key", strings.Repeat("v", 100_000))
		return err
	})
	inParallel(100, func(int) {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if _, err := client.Put(ctx, prefix+"key", "", etcd.WithIgnoreValue()); err == nil {
			count("puts with ignore_value that succeeded", 1)
		} else {
			count("puts with ignore_value that failed", 1)
		}
	})
}

func createBulkKeys(client *etcd.Client) {
	const keysInRequest = 100
	inParallel(bulkKeys/keysInRequest, func(request int) {
		var puts []etcd.Op
		for n := range keysInRequest {
			puts = append(puts, etcd.OpPut(fmt.Sprint("/bulk/", request, "/", n), "value"))
		}
		eventually("keys to delete", func(ctx context.Context) error {
			_, err := client.Txn(ctx).Then(puts...).Commit()
			return err
		})
	})
}

// abandonTransactions sends transactions with a long list and a put, whose clients give up at random moments.
func abandonTransactions(client *etcd.Client) {
	inParallel(100, func(n int) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Duration(1+rand.Intn(300))*time.Millisecond)
		defer cancel()
		list, put := etcd.OpGet("/bulk/", etcd.WithPrefix()), etcd.OpPut(fmt.Sprint("/bulk/abandoned/", n), "")
		if _, err := client.Txn(ctx).Then(list, put).Commit(); err != nil {
			count("transactions whose client gave up", 1)
		}
	})
	eventually("the result of these transactions", func(ctx context.Context) error {
		written, err := client.Get(ctx, "/bulk/abandoned/", etcd.WithPrefix(), etcd.WithCountOnly())
		if err == nil {
			count("of the transactions with long lists, those that were applied", int(written.Count))
		}
		return err
	})
}

// inParallel calls work with the numbers below `calls`, 20 at a time.
func inParallel(calls int, work func(n int)) {
	const workers = 20
	var running sync.WaitGroup
	for worker := range workers {
		running.Go(func() {
			for n := worker; n < calls; n += workers {
				work(n)
			}
		})
	}
	running.Wait()
}
