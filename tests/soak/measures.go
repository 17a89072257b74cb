// Measures the member that never restarts, judges whether anything grows, and draws it.
package main

import (
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

// Caches and histories fill in the first minutes, so shorter runs are only drawn.
const judgedDurationMin = 15 * time.Minute

var measured = []string{"memory, MiB", "disk, MiB", "files", "descriptors", "threads", "metric series", "p99 of a read and a write, ms"}

type sample struct {
	// In the order of `measured`, without the p99.
	values    []float64
	latencies []float64
}

type latencyList struct {
	lock   sync.Mutex
	millis []float64
}

var latencies latencyList

func (l *latencyList) add(latency time.Duration) {
	l.lock.Lock()
	defer l.lock.Unlock()
	l.millis = append(l.millis, latency.Seconds()*1000)
}

func (l *latencyList) take() (millis []float64) {
	l.lock.Lock()
	defer l.lock.Unlock()
	millis, l.millis = l.millis, nil
	return millis
}

type measures struct {
	ended   chan struct{}
	samples chan []sample
}

func startMeasures(c *cluster) measures {
	m := measures{make(chan struct{}), make(chan []sample)}
	go func() {
		var samples []sample
		for ticks := time.Tick(5 * time.Second); ; {
			select {
			case <-ticks:
				samples = append(samples, measure(c.members[0]))
			case <-m.ended:
				m.samples <- samples
				return
			}
		}
	}()
	return m
}

func (m measures) stop() []sample {
	close(m.ended)
	return <-m.samples
}

func measure(m *member) sample {
	process := fmt.Sprint("/proc/", m.process.Process.Pid)
	entries := func(name string) float64 {
		found, err := os.ReadDir(process + name)
		must(err)
		return float64(len(found))
	}
	var size, pages, files, blocks float64
	statm, err := os.ReadFile(process + "/statm")
	must(err)
	_, err = fmt.Sscan(string(statm), &size, &pages)
	must(err)
	// Files come and go during the walk.
	_ = filepath.Walk(m.name+"/data", func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			files, blocks = files+1, blocks+float64(info.Sys().(*syscall.Stat_t).Blocks)
		}
		return nil
	})
	response, err := http.Get("http://" + m.ip + ":2381/metrics")
	must(err)
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	must(err)
	must(os.WriteFile("metrics.txt", page, 0o644))
	series := strings.Count(string(page), "\n") - strings.Count("\n"+string(page), "\n#")
	memory := pages * float64(os.Getpagesize()) / (1 << 20)
	return sample{[]float64{memory, blocks / 2048, files, entries("/fd"), entries("/task"), float64(series)}, latencies.take()}
}

// summarize returns the average of a measure, or the p99 of all requests.
func summarize(samples []sample, measure int) float64 {
	var sum float64
	var all []float64
	for _, s := range samples {
		if measure < len(s.values) {
			sum += s.values[measure]
		} else {
			all = append(all, s.latencies...)
		}
	}
	if len(all) == 0 {
		return sum / float64(len(samples))
	}
	slices.Sort(all)
	return all[len(all)*99/100]
}

func judgeMeasures(samples []sample) {
	draw(samples)
	third, grown := len(samples)/3, ""
	fmt.Printf("%-32s%14s%14s\n", "m1", "second third", "last third")
	for measure, name := range measured {
		second, last, limit := summarize(samples[third:2*third], measure), summarize(samples[2*third:], measure), 1.1
		fmt.Printf("%-32s%14.1f%14.1f\n", name, second, last)
		if measure == len(measured)-1 {
			limit = 1.5
		}
		if last > limit*second {
			grown += "; " + name
		}
	}
	if grown != "" && *duration >= judgedDurationMin {
		fail("these have grown%s", grown)
	}
}

func draw(samples []sample) {
	const left, width, height, row = 50, 720, 60, 95
	svg := fmt.Sprintf(`<svg xmlns="http://www.w3.org/2000/svg" width="790" height="%d" font-family="sans-serif" font-size="12">`, row*len(measured)+20)
	svg += `<rect width="100%" height="100%" fill="white"/>` + "\n"
	groups := slices.Collect(slices.Chunk(samples, 1+len(samples)/200))
	for measure, name := range measured {
		var values []float64
		for _, group := range groups {
			values = append(values, summarize(group, measure))
		}
		bottom, highest, points := row*(measure+1)-10, max(slices.Max(values), 1), ""
		for i, value := range values {
			points += fmt.Sprintf("%d,%.1f ", left+width*i/max(len(values)-1, 1), float64(bottom)-height*value/highest)
		}
		svg += fmt.Sprintf(`<text x="%d" y="%d" font-weight="bold">%s</text>`, left, bottom-height-8, name)
		svg += fmt.Sprintf(`<g text-anchor="end" fill="#666"><text x="%d" y="%d">%.0f</text><text x="%[1]d" y="%[4]d">0</text></g>`, left-6, bottom-height+8, highest, bottom)
		for n := range 3 {
			svg += fmt.Sprintf(`<rect x="%d" y="%d" width="%d" height="%d" fill="none" stroke="#ddd"/>`, left+n*width/3, bottom-height, width/3, height)
		}
		svg += fmt.Sprintf(`<polyline points="%s" fill="none" stroke="#2d6fd5"/>`+"\n", points)
	}
	svg += fmt.Sprintf(`<text x="%d" y="%d" text-anchor="end" fill="#666">%v</text></svg>`+"\n", left+width, row*len(measured)+8, *duration)
	must(os.WriteFile("soak.svg", []byte(svg), 0o644))
}
