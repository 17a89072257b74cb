// What goes wrong, and what operators do. There is one fault at a time, and only a stall of all disks leaves no quorum for writes.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

type faults struct {
	*cluster
	random *rand.Rand
}

// until runs all faults in a random order, again and again.
func (f *faults) until(end time.Time) {
	type fault struct {
		name string
		run  func()
	}
	all := []fault{
		{"partitions", f.partition}, {"kills", f.kill}, {"power losses of one member", f.powerLoss},
		{"rolling restarts", f.restartAll}, {"members that lost their disk", f.loseDisk}, {"voters that a standby replaced", f.stayAway},
		{"renewals of all certificates", f.renewCertificates}, {"restores beside the cluster", f.restore},
		{"moves of the leadership", f.moveLeader}, {"defragmentations and downloads", f.maintain},
		{"frozen disks", f.freezeDisk}, {"slow disks", f.slowDisk}, {"broken links", f.breakLink},
		{"full disks", f.fillDisk}, {"stalls of all disks", f.freezeAllDisks},
		{"overloads of the disks", f.overloadDisks}, {"overloads of a core", f.overloadCore}, {"periods of varying fsync", f.varyFsync},
	}
	for {
		f.random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		for _, fault := range all {
			if time.Sleep(3 * time.Second); time.Now().After(end) {
				return
			}
			log.Print(fault.name)
			fault.run()
			f.waitUntilWhole()
			f.compareHashes()
			count(fault.name, 1)
		}
	}
}

// victim returns the leader half of the time, if it is among the candidates.
func (f *faults) victim(candidates []*member) *member {
	if _, leader := f.waitUntilWhole(); slices.Contains(candidates, leader) && f.random.Intn(2) == 0 {
		return leader
	}
	return candidates[f.random.Intn(len(candidates))]
}

func (f *faults) last() {
	time.Sleep(time.Duration(f.random.Intn(8000)) * time.Millisecond)
}

// partition drops the packets between a member and all or some of the others. Clients still reach it.
func (f *faults) partition() {
	victim, isPartial := f.victim(f.members), f.random.Intn(3) == 0
	for _, other := range f.members {
		if other == victim || isPartial && f.random.Intn(2) == 0 {
			continue
		}
		defer cutLink(victim, other)()
	}
	f.last()
}

// cutLink drops the packets between two members, until the result is called.
func cutLink(a, b *member) (repair func()) {
	// Nobody has this hardware address.
	const drop = "ip -n %s neighbour replace %s lladdr 02:00:00:00:00:00 nud permanent dev eth0"
	shell(drop, a.name, b.ip)
	shell(drop, b.name, a.ip)
	return func() {
		shell("ip -n %s neighbour delete %s dev eth0", a.name, b.ip)
		shell("ip -n %s neighbour delete %s dev eth0", b.name, a.ip)
	}
}

// breakLink cuts the link between the leader and a voter, for so long that the leader may hand over.
func (f *faults) breakLink() {
	voters, _ := f.otherVoters()
	_, leader := f.waitUntilWhole()
	followers := slices.DeleteFunc(voters, func(m *member) bool { return m == leader })
	defer cutLink(leader, followers[f.random.Intn(len(followers))])()
	// This leaves time to connect again before the follower would be replaced.
	time.Sleep(13 * time.Second)
}

func (f *faults) kill() {
	victim := f.victim(f.members[1:])
	victim.stop(syscall.SIGKILL)
	f.last()
	f.start(victim)
}

func (f *faults) powerLoss() {
	victim := f.victim(f.members[1:])
	cutPower(victim)
	f.last()
	f.start(victim)
}

// freezeDisk lets all writes of a member hang. Half of the time it is killed before they end.
func (f *faults) freezeDisk() {
	victim := f.victim(f.members[1:])
	shell("fsfreeze --freeze %s", victim.name)
	f.last()
	if f.random.Intn(2) == 0 {
		shell("fsfreeze --unfreeze %s", victim.name)
		return
	}
	// The process cannot end while its writes hang.
	victim.shouldRun.Store(false)
	must(victim.process.Process.Kill())
	shell("fsfreeze --unfreeze %s", victim.name)
	victim.stop(syscall.SIGKILL)
	f.start(victim)
}

// slowDisk lets the disk of a member work only for a moment every 400 ms.
func (f *faults) slowDisk() {
	victim := f.victim(f.members)
	shell("m=%s; for i in $(seq %d); do fsfreeze --freeze $m; sleep 0.4; fsfreeze --unfreeze $m; done", victim.name, 1+f.random.Intn(20))
}

func freezeDiskFor(m *member, length time.Duration) {
	shell("m=%s; fsfreeze --freeze $m; sleep %.3f; fsfreeze --unfreeze $m", m.name, length.Seconds())
}

// freezeAllDisks is a stall of shared storage. The disks return one after another.
func (f *faults) freezeAllDisks() {
	for _, m := range f.members {
		shell("fsfreeze --freeze %s", m.name)
	}
	f.last()
	for _, n := range f.random.Perm(len(f.members)) {
		shell("fsfreeze --unfreeze %s; sleep 0.3", f.members[n].name)
	}
}

// fillDisk mostly lasts until the member has stepped aside.
func (f *faults) fillDisk() {
	defer takeFreeSpace(f.victim(f.members[1:]))()
	time.Sleep(5 * time.Second)
	f.last()
}

// takeFreeSpace fills the disk of a member, until the result is called.
func takeFreeSpace(m *member) (repair func()) {
	// The file keeps the space that it has got before the error.
	shell("m=%s; fallocate --length=3G $m/filler || [ -s $m/filler ]", m.name)
	return func() { must(os.Remove(m.name + "/filler")) }
}

func (f *faults) cutAllPower() {
	log.Print("all members lose power")
	cutPower(f.members...)
	for _, m := range f.members {
		f.start(m)
	}
	f.waitUntilWhole()
	count("power losses of all members", 1)
}

func (f *faults) restartAll() {
	for _, m := range f.members[1:] {
		m.stop(syscall.SIGTERM)
		f.start(m)
		f.waitUntilWhole()
	}
}

func (f *faults) loseDisk() {
	victim := f.victim(f.members[1:])
	victim.stop(syscall.SIGKILL)
	must(os.RemoveAll(victim.name + "/data"))
	f.start(victim)
}

func (f *faults) otherVoters() (voters []*member, ids map[string]uint64) {
	ids, _ = f.waitUntilWhole()
	return slices.DeleteFunc(slices.Clone(f.members[1:]), func(m *member) bool { return ids[m.name] == 0 }), ids
}

// stayAway keeps a voter down until the standby has its place. It then returns as the new standby.
func (f *faults) stayAway() {
	voters, _ := f.otherVoters()
	victim := f.victim(voters)
	victim.stop(syscall.SIGKILL)
	eventually("the promotion of the standby", func(ctx context.Context) error {
		if voters, _, err := f.roles(ctx); err != nil || len(voters) != 3 || voters[victim.name] != 0 {
			return fmt.Errorf("voters %v: %v", voters, err)
		}
		return nil
	})
	f.start(victim)
	f.waitUntilWhole()
	shell("rm -r %s/data/removed-*", victim.name)
}

// moveLeader lets the member that never fails lead, or takes the leadership from it.
func (f *faults) moveLeader() {
	voters, _ := f.otherVoters()
	if _, leader := f.waitUntilWhole(); leader == f.members[0] {
		f.makeLeader(voters[0])
	} else {
		f.makeLeader(f.members[0])
	}
}

func (f *faults) makeLeader(next *member) {
	ids, leader := f.waitUntilWhole()
	if leader == next {
		return
	}
	client := f.connect("root", leader)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err := client.MoveLeader(ctx, ids[next.name])
	must(err)
}

func (f *faults) maintain() {
	f.actdctl("defrag", "--command-timeout=60s")
	f.actdctl("snapshot", "save", "download.db")
	run(*programs+"/actdctl", "snapshot", "status", "download.db")
	must(os.Remove("download.db"))
}

// restore starts a server on the newest second of the backup, and compares all its keys with those of the cluster.
func (f *faults) restore() {
	const peer, endpoint = "http://127.0.0.1:2380", "http://127.0.0.1:2379"
	programs := f.members[0].programs
	printed := run(programs+"/actdctl", "restore", "--from="+backupURL, "--initial-cluster=restored="+peer)
	revision, err := strconv.ParseInt(regexp.MustCompile(`revision (\d+)`).FindStringSubmatch(printed)[1], 10, 64)
	must(err)
	list := func(client *etcd.Client) (response *etcd.GetResponse) {
		eventuallyWithTimeout("a list for a restore", longReadTimeout, func(ctx context.Context) (err error) {
			response, err = client.Get(ctx, "/", etcd.WithPrefix(), etcd.WithRev(revision))
			return err
		})
		return response
	}
	expected := list(f.root)
	server := startLogged("restored.log", exec.Command(programs+"/actd", "--name=restored", "--initial-advertise-peer-urls="+peer, "--listen-peer-urls="+peer))
	var client *etcd.Client
	eventually("the restored server", func(context.Context) error {
		client, err = etcd.New(etcd.Config{Endpoints: []string{endpoint}, Username: "app", Password: password, DialTimeout: 2 * time.Second, Logger: zap.NewNop()})
		return err
	})
	found := list(client)
	client.Close()
	must(server.Process.Kill())
	_ = server.Wait()
	isEqual := len(found.Kvs) == len(expected.Kvs)
	for i := 0; isEqual && i < len(found.Kvs); i++ {
		a, b := found.Kvs[i], expected.Kvs[i]
		isEqual = string(a.Key) == string(b.Key) && string(a.Value) == string(b.Value) && a.ModRevision == b.ModRevision && a.Lease == b.Lease
	}
	if !isEqual {
		fail("restored.etcd differs from the cluster at revision %d", revision)
	}
	must(os.RemoveAll("restored.etcd"))
}
