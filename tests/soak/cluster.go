// The machines: a network namespace, a disk and a process for each member, and MinIO beside them.
package main

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	password  = "soak-test"
	backupURL = "s3://bucket/soak"
	minio     = "10.77.0.1:9000"
)

// replaceAfter is longer than the partitions and the short outages. In the upgrade test, no voter is replaced.
func replaceAfter() time.Duration {
	if *older != "" {
		return time.Hour
	}
	return 20 * time.Second
}

type member struct {
	name, ip string
	// The directory with actd and actdctl.
	programs  string
	process   *exec.Cmd
	ended     chan struct{}
	shouldRun atomic.Bool
}

type cluster struct {
	// The first member is never killed, restarted or replaced, except in the upgrade test.
	members      []*member
	authority    *x509.Certificate
	authorityKey *ecdsa.PrivateKey
	root         *etcd.Client
}

func run(program string, args ...string) string {
	output, err := exec.Command(program, args...).CombinedOutput()
	if err != nil {
		fail("%s %v: %v: %s", program, args, err, output)
	}
	return strings.TrimSpace(string(output))
}

func shell(format string, values ...any) string {
	return run("sh", "-ec", fmt.Sprintf(format, values...))
}

func startLogged(logFile string, command *exec.Cmd) *exec.Cmd {
	file, err := os.OpenFile(logFile, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	must(err)
	defer file.Close()
	command.Stdout, command.Stderr = file, file
	must(command.Start())
	return command
}

func startCluster() *cluster {
	shell(`mkdir -p /run/netns; mount -t tmpfs none /run/netns; ip link set lo up
		ip link add bridge0 type bridge; ip address add 10.77.0.1/24 dev bridge0; ip link set bridge0 up`)
	startMinio()
	must(os.WriteFile("password", []byte(password), 0o600))
	c := &cluster{}
	c.authority, c.authorityKey = writeCertificate("ca", nil, nil, nil)
	for n := 1; n <= 4; n++ {
		m := &member{name: fmt.Sprint("m", n), ip: fmt.Sprint("10.77.0.1", n), programs: cmp.Or(*older, *programs)}
		shell(`m=%s; ip netns add $m; ip link add to-$m type veth peer name eth0 netns $m; ip link set to-$m master bridge0 up
			ip -n $m address add %s/24 dev eth0; ip -n $m link set eth0 up; ip -n $m link set lo up
			truncate -s 3G $m.disk; mkfs.ext4 -q $m.disk; mkdir $m; mount -o loop $m.disk $m`, m.name, m.ip)
		c.members = append(c.members, m)
	}
	c.renewCertificates()
	for _, m := range c.members[:3] {
		m.startWith("--initial-cluster=" + initialCluster(c.members[:3]))
	}
	c.start(c.members[3])
	c.root = c.connect("root", c.members...)
	for _, command := range []string{"role add app", "role grant-permission app readwrite --prefix /", "user add app:" + password, "user grant-role app app"} {
		c.actdctl(strings.Fields(command)...)
	}
	c.waitUntilWhole()
	return c
}

func startMinio() {
	for name, value := range map[string]string{
		"MINIO_ROOT_USER": password, "MINIO_ROOT_PASSWORD": password, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off",
		"AWS_ACCESS_KEY_ID": password, "AWS_SECRET_ACCESS_KEY": password, "AWS_REGION": "us-east-1",
		"AWS_ENDPOINT_URL": "http://" + minio, "NO_PROXY": "*", "no_proxy": "*",
	} {
		must(os.Setenv(name, value))
	}
	startLogged("minio.log", exec.Command("minio", "server", "minio", "--certs-dir=minio-certs", "--address="+minio))
	eventually("a bucket", func(ctx context.Context) error {
		return exec.CommandContext(ctx, "curl", "-sf", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", password+":"+password,
			"-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "http://"+minio+"/bucket").Run()
	})
}

// writeCertificate writes NAME.crt and NAME.key. Without an issuer, it creates an authority.
func writeCertificate(name string, ip net.IP, issuer *x509.Certificate, issuerKey *ecdsa.PrivateKey) (*x509.Certificate, *ecdsa.PrivateKey) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(err)
	now := time.Now()
	template := &x509.Certificate{
		SerialNumber: big.NewInt(now.UnixNano()), Subject: pkix.Name{CommonName: name},
		NotBefore: now.Add(-time.Hour), NotAfter: now.AddDate(1, 0, 0), BasicConstraintsValid: true, IsCA: issuer == nil,
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	if issuer == nil {
		template.KeyUsage = x509.KeyUsageCertSign
		issuer, issuerKey = template, key
	} else {
		template.IPAddresses = []net.IP{ip}
	}
	signed, err := x509.CreateCertificate(rand.Reader, template, issuer, key.Public(), issuerKey)
	must(err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	must(err)
	for file, block := range map[string]*pem.Block{name + ".crt": {Type: "CERTIFICATE", Bytes: signed}, name + ".key": {Type: "PRIVATE KEY", Bytes: private}} {
		must(os.WriteFile(file+".new", pem.EncodeToMemory(block), 0o600))
		must(os.Rename(file+".new", file))
	}
	certificate, err := x509.ParseCertificate(signed)
	must(err)
	return certificate, key
}

func (c *cluster) renewCertificates() {
	for _, m := range c.members {
		writeCertificate(m.name, net.ParseIP(m.ip), c.authority, c.authorityKey)
	}
}

func (m *member) endpoint() string { return "https://" + m.ip + ":2379" }
func (m *member) peerURL() string  { return "https://" + m.ip + ":2380" }

func initialCluster(members []*member) string {
	var parts []string
	for _, m := range members {
		parts = append(parts, m.name+"="+m.peerURL())
	}
	return strings.Join(parts, ",")
}

func endpoints(members []*member) (urls []string) {
	for _, m := range members {
		urls = append(urls, m.endpoint())
	}
	return urls
}

// start starts a member of the running cluster. If it has no data, it joins as a standby.
func (c *cluster) start(m *member) {
	m.startWith("--initial-cluster="+initialCluster(c.members), "--standby")
}

func (m *member) startWith(flags ...string) {
	args := []string{
		"nsenter", "--net=/run/netns/" + m.name, m.programs + "/actd", "--name=" + m.name, "--data-dir=" + m.name + "/data", "--initial-cluster-state=auto",
		"--listen-client-urls=" + m.endpoint(), "--advertise-client-urls=" + m.endpoint(), "--listen-metrics-urls=http://" + m.ip + ":2381",
		"--listen-peer-urls=" + m.peerURL(), "--initial-advertise-peer-urls=" + m.peerURL(),
		"--cert-file=" + m.name + ".crt", "--key-file=" + m.name + ".key", "--auth-root-password-file=password",
		"--peer-cert-file=" + m.name + ".crt", "--peer-key-file=" + m.name + ".key", "--peer-trusted-ca-file=ca.crt", "--peer-client-cert-auth",
		"--backup-url=" + backupURL, "--backup-keep=every 1s for 5m, every 2m for 10m", "--replace-after=" + replaceAfter().String(),
		// These make rare things frequent.
		"--auto-compaction-retention=30s", "--snapshot-count=2000", "--snapshot-catchup-entries=500", "--max-wals=2",
	}
	command := m.inCgroups(append(args, flags...)...)
	process, ended := startLogged(m.name+".log", exec.Command(command[0], command[1:]...)), make(chan struct{})
	m.process, m.ended = process, ended
	m.shouldRun.Store(true)
	go func() {
		if err := process.Wait(); m.shouldRun.Load() {
			fail("%s has ended by itself: %v\n%s", m.name, err, shell("tail -n 5 %s.log", m.name))
		}
		close(ended)
	}()
}

func (m *member) stop(signal syscall.Signal) {
	m.shouldRun.Store(false)
	_ = m.process.Process.Signal(signal)
	select {
	case <-m.ended:
	case <-time.After(time.Minute):
		fail("%s has not ended after %v", m.name, signal)
	}
}

// cutPower shuts the file systems down without another write, which loses what a power loss can lose.
func cutPower(members ...*member) {
	const shutdown, withoutFlush = 0x8004587d, 2
	for _, m := range members {
		m.shouldRun.Store(false)
		must(m.process.Process.Signal(syscall.SIGSTOP))
	}
	for _, m := range members {
		disk, err := os.Open(m.name)
		must(err)
		flags := uint32(withoutFlush)
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, disk.Fd(), shutdown, uintptr(unsafe.Pointer(&flags))); errno != 0 {
			fail("cannot shut down the disk of %s: %v", m.name, errno)
		}
		disk.Close()
	}
	for _, m := range members {
		m.stop(syscall.SIGKILL)
		shell("m=%s; umount $m; mount -o loop $m.disk $m", m.name)
	}
}

func (c *cluster) clientConfig(user string, members ...*member) etcd.Config {
	trusted := x509.NewCertPool()
	trusted.AddCert(c.authority)
	return etcd.Config{
		Endpoints: endpoints(members), TLS: &tls.Config{RootCAs: trusted}, Username: user, Password: password, Logger: zap.NewNop(),
		DialTimeout: 2 * time.Second, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 3 * time.Second,
	}
}

// tryConnect logs in at these members.
func (c *cluster) tryConnect(user string, members ...*member) (*etcd.Client, error) {
	return etcd.New(c.clientConfig(user, members...))
}

func (c *cluster) connect(user string, members ...*member) (client *etcd.Client) {
	eventually("a login", func(context.Context) (err error) {
		client, err = c.tryConnect(user, members...)
		return err
	})
	return client
}

// actdctl runs a command as root, with the first member and the tool of its release.
func (c *cluster) actdctl(args ...string) string {
	return run(c.members[0].programs+"/actdctl", append([]string{"--endpoints=" + c.members[0].endpoint(), "--cacert=ca.crt", "--user=root:" + password}, args...)...)
}

// roles returns the ids of the voters by their names, and the leader.
func (c *cluster) roles(ctx context.Context) (voters map[string]uint64, leader *member, err error) {
	list, err := c.root.MemberList(ctx)
	if err != nil {
		return nil, nil, err
	}
	status, err := c.root.Status(ctx, c.members[0].endpoint())
	if err != nil {
		return nil, nil, err
	}
	voters = map[string]uint64{}
	for _, listed := range list.Members {
		if !listed.IsLearner {
			voters[listed.Name] = listed.ID
		}
	}
	for _, m := range c.members {
		if status.Leader != 0 && voters[m.name] == status.Leader {
			return voters, m, nil
		}
	}
	return nil, nil, fmt.Errorf("no leader among %v", list.Members)
}

// waitUntilWhole waits for three voters and a standby, which have all caught up.
func (c *cluster) waitUntilWhole() (voters map[string]uint64, leader *member) {
	eventually("three voters and a standby", func(ctx context.Context) (err error) {
		if voters, leader, err = c.roles(ctx); err != nil || len(voters) != 3 {
			return fmt.Errorf("voters %v: %v", voters, err)
		}
		ahead, err := c.root.Status(ctx, leader.endpoint())
		for _, m := range c.members {
			if err != nil {
				return err
			}
			var status *etcd.StatusResponse
			if status, err = c.root.Status(ctx, m.endpoint()); err == nil {
				isListed := status.IsLearner || voters[m.name] == status.Header.MemberId
				if !isListed || status.Leader != ahead.Leader || status.RaftAppliedIndex+100 < ahead.RaftIndex {
					err = fmt.Errorf("%s is behind: %v", m.name, status)
				}
			}
		}
		return err
	})
	return voters, leader
}

func (c *cluster) compareHashes() {
	eventuallyWithTimeout("hashes of the same revisions", longReadTimeout, func(ctx context.Context) error {
		first, err := c.root.HashKV(ctx, c.members[0].endpoint(), 0)
		if err != nil {
			return err
		}
		for _, m := range c.members[1:] {
			other, err := c.root.HashKV(ctx, m.endpoint(), first.HashRevision)
			if err != nil && strings.Contains(err.Error(), "not supported for learner") {
				// The standby is compared when it votes.
				continue
			} else if err != nil || other.CompactRevision != first.CompactRevision {
				return fmt.Errorf("%s: %v, %v", m.name, other, err)
			} else if other.Hash != first.Hash {
				fail("m1 has the hash %v, but %s has %v", first, m.name, other)
			}
		}
		return nil
	})
	count("comparisons of the hashes of all voters", 1)
}

// countEvents counts what the members have done by themselves.
func (c *cluster) countEvents() {
	for what, command := range map[string]string{
		"compactions of m1":                    "grep -c 'finished scheduled compaction' m1.log",
		"elections":                            "cat m?.log | grep -c 'this member is the new leader'",
		"snapshots that members received":      "cat m?.log | grep -c 'received a database snapshot'",
		"times that a member stepped aside":    "cat m?.log | grep -c 'stepping aside'",
		"bases of the backup":                  "cat m?.log | grep -c 'wrote a base'",
		"times that a member reloaded its TLS": "cat m?.log | grep -c 'reloaded TLS files'",
		"log segments of m1":                   "echo $((1 + 0x$(ls m1/data/member/wal | grep 'wal$' | tail -n 1 | cut -d - -f 1)))",
	} {
		var n int
		_, err := fmt.Sscan(shell("%s || :", command), &n)
		must(err)
		count(what, n)
	}
}
