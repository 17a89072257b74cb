// The soak test of actd. README.md says what it does.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"maps"
	"math/rand"
	"os"
	"slices"
	"sync"
	"time"
)

var (
	duration     = flag.Duration("duration", time.Minute, "time in which faults begin")
	programs     = flag.String("programs", "", "directory with actd and actdctl")
	older        = flag.String("older", "", "directory with the programs of an older release; selects the upgrade test")
	dir          = flag.String("dir", "", "empty directory for disks, logs and results")
	cgroupPrefix = flag.String("cgroup-prefix", "", "the beginning of the names of the members' cgroups")
	seed         = flag.Int64("seed", 1, "decides the order of the faults")
)

var report = struct {
	sync.Mutex
	counts map[string]int
}{counts: map[string]int{}}

func count(what string, n int) {
	report.Lock()
	defer report.Unlock()
	report.counts[what] += n
}

func counted(what string) int {
	report.Lock()
	defer report.Unlock()
	return report.counts[what]
}

// fail ends the test. The lock stays held, so that only the first failure is reported.
func fail(format string, values ...any) {
	report.Lock()
	printCounts()
	log.Fatalf("FAILED with seed %d; the logs are in %s: %s", *seed, *dir, fmt.Sprintf(format, values...))
}

func must(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func printCounts() {
	for _, what := range slices.Sorted(maps.Keys(report.counts)) {
		fmt.Printf("%10d  %s\n", report.counts[what], what)
	}
}

// eventually repeats an attempt until it succeeds, for at most two minutes.
func eventually(what string, attempt func(ctx context.Context) error) {
	eventuallyWithTimeout(what, 3*time.Second, attempt)
}

// The timeout of an attempt that reads the whole store.
const longReadTimeout = 20 * time.Second

func eventuallyWithTimeout(what string, timeout time.Duration, attempt func(ctx context.Context) error) {
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(200 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return
		} else if time.Now().After(deadline) {
			fail("waited in vain for %s: %v", what, err)
		}
	}
}

// repeat calls work for ever, with a pause between the calls. Faults cause errors, so they only prolong the pause.
func repeat(pause, timeout time.Duration, work func(ctx context.Context) error) {
	go func() {
		for ; ; time.Sleep(pause) {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			if work(ctx) != nil {
				time.Sleep(300 * time.Millisecond)
			}
			cancel()
		}
	}()
}

func main() {
	flag.Parse()
	must(os.Chdir(*dir))
	log.Printf("seed %d, %s", *seed, run(*programs+"/actd", "--version"))
	cluster := startCluster()
	startClients(cluster)
	history := startHistory(cluster)
	faults := &faults{cluster, rand.New(rand.NewSource(*seed))}
	var samples []sample
	if *older != "" {
		faults.upgradeAndGoBack()
	} else {
		measures := startMeasures(cluster)
		faults.until(time.Now().Add(*duration))
		samples = measures.stop()
	}
	history.finishAfter(faults.cutAllPower)
	cluster.compareHashes()
	cluster.countEvents()

	report.Lock()
	printCounts()
	report.Unlock()
	for _, what := range []string{windowsRight, controlWrong, revisionsWatched, leasesExpired, turnsWithLock, turnsWithService, listsChecked, slowListsChecked} {
		if counted(what) == 0 {
			fail("no %s", what)
		}
	}
	if *older == "" {
		judgeMeasures(samples)
	}
	fmt.Println("passed")
}
