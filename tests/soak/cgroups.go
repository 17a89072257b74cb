// The limits of memory and CPU. Each member runs in a cgroup of its own, which the script `run` removes.
package main

import (
	"os"
	"path/filepath"
)

// memoryLimit is below 1 GiB, so the members use their smaller buffers and caches.
const memoryLimit = "256M"

var isCgroupV1 = exists("/sys/fs/cgroup/cpu")

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// cgroup returns the directory of the member's cgroup for a controller, and creates it.
func (m *member) cgroup(controller string) string {
	if !isCgroupV1 {
		controller = ""
	}
	group := filepath.Join("/sys/fs/cgroup", controller, *cgroupPrefix+m.name)
	must(os.MkdirAll(group, 0o755))
	return group
}

// inCgroups returns a command line that runs the command with the member's memory limit. A member reads that limit at its
// start, so it must be in the cgroup before.
func (m *member) inCgroups(command ...string) []string {
	memory, file := m.cgroup("memory"), "memory.max"
	if isCgroupV1 {
		file = "memory.limit_in_bytes"
	}
	shell("echo %s >%s/%s", memoryLimit, memory, file)
	const enter = `echo 0 >$1/cgroup.procs; echo 0 >$2/cgroup.procs; shift 2; exec "$@"`
	return append([]string{"sh", "-ec", enter, "sh", memory, m.cgroup("cpu")}, command...)
}

// limitCPU gives a member a tenth of a core, until the result is called.
func limitCPU(m *member) (repair func()) {
	file, quota, unlimited := "cpu.max", "10000 100000", "max"
	if isCgroupV1 {
		file, quota, unlimited = "cpu.cfs_quota_us", "10000", "-1"
	}
	set := func(value string) { shell("echo %s >%s/%s", value, m.cgroup("cpu"), file) }
	set(quota)
	return func() { set(unlimited) }
}
