// Writes chains of certificates into the current directory, for chains.rs: ca.crt, leaf.key, and 0.crt, 1.crt and so on.
// Prints a line for each chain: whether Go accepts it from a client, whether from a server, and its description.
package main

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"maps"
	"math/big"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"
)

type cert = x509.Certificate

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Adds the extension 2.5.29.number.
func extension(number int, critical bool, value string) func(*cert) {
	return func(c *cert) {
		id := asn1.ObjectIdentifier{2, 5, 29, number}
		c.ExtraExtensions = append(c.ExtraExtensions, pkix.Extension{Id: id, Critical: critical, Value: []byte(value)})
	}
}

func usage(usages ...x509.ExtKeyUsage) func(*cert) { return func(c *cert) { c.ExtKeyUsage = usages } }
func uri(text string) func(*cert) {
	return func(c *cert) { c.URIs = []*url.URL{must(url.Parse(text))} }
}

var loopback = []*net.IPNet{{IP: net.IP{127, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}

// The ways in which a certificate can differ from a usual one.
var traits = map[string]func(*cert){
	"usual":              func(c *cert) {},
	"ca":                 func(c *cert) { c.IsCA = true },
	"no-ca":              func(c *cert) { c.IsCA = false },
	"no-constraints":     func(c *cert) { c.BasicConstraintsValid = false },
	"version-1":          func(c *cert) { c.Version = 1 },
	"negative-serial":    func(c *cert) {}, // set after signing
	"may-not-sign":       func(c *cert) { c.KeyUsage = x509.KeyUsageDigitalSignature },
	"no-key-usage":       func(c *cert) { c.KeyUsage = 0 },
	"empty-key-usage":    extension(15, true, "\x03\x02\x00\x00"),
	"path-0":             func(c *cert) { c.IsCA, c.MaxPathLenZero = true, true },
	"path-1":             func(c *cert) { c.IsCA, c.MaxPathLen = true, 1 },
	"expired":            func(c *cert) { c.NotAfter = time.Now().Add(-time.Hour) },
	"future":             func(c *cert) { c.NotBefore = time.Now().Add(time.Hour) },
	"for-clients":        usage(x509.ExtKeyUsageClientAuth),
	"for-servers":        usage(x509.ExtKeyUsageServerAuth),
	"for-any":            usage(x509.ExtKeyUsageAny),
	"permits-host":       func(c *cert) { c.PermittedDNSDomains, c.PermittedDNSDomainsCritical = []string{"localhost"}, true },
	"permits-other":      func(c *cert) { c.PermittedDNSDomains = []string{"example.org"} },
	"excludes-host":      func(c *cert) { c.ExcludedDNSDomains = []string{"localhost"} },
	"permits-ip":         func(c *cert) { c.PermittedIPRanges = loopback },
	"excludes-ip":        func(c *cert) { c.ExcludedIPRanges = loopback },
	"permits-oid":        extension(30, true, "\x30\x07\xa0\x05\x30\x03\x88\x01\x2a"),
	"only-oid-name":      extension(17, true, "\x30\x03\x88\x01\x2a"),
	"unknown":            extension(99, false, "\x05\x00"),
	"critical-unknown":   extension(99, true, "\x05\x00"),
	"critical-policy":    extension(32, true, "\x30\x05\x30\x03\x06\x01\x2a"),
	"needs-policy":       extension(36, false, "\x30\x03\x80\x01\x00"),
	"needs-policy-later": extension(36, false, "\x30\x03\x80\x01\x02"),
}

// These matter only together with a trait of an issuer.
var details = map[string]func(*cert){
	"policy":       extension(32, false, "\x30\x05\x30\x03\x06\x01\x2a"),
	"other-policy": extension(32, false, "\x30\x05\x30\x03\x06\x01\x2b"),
	"any-policy":   extension(32, false, "\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00"),
	"inhibits-any": extension(54, false, "\x02\x01\x00"),
	"uri":          uri("spiffe://example.org/a"),
	"urn":          uri("urn:a:b"),
	"ip-uri":       uri("https://10.0.0.1:1/"),
	"mail":         func(c *cert) { c.EmailAddresses = []string{"a@example.org"} },
	"bad-mail":     func(c *cert) { c.EmailAddresses = []string{"a"} },
	"other-host":   func(c *cert) { c.DNSNames = append(c.DNSNames, "example.org") },
}

type issued struct {
	name pkix.Name
	key  ed25519.PrivateKey
	der  []byte
}

func newKey() ed25519.PrivateKey {
	_, key, _ := ed25519.GenerateKey(nil)
	return key
}

var leafKey = newKey()

// Creates a certificate with the traits in description, which are joined by "+". Without an issuer, it is self-signed.
func issue(name, description string, issuer *issued) *issued {
	own := &issued{name: pkix.Name{CommonName: name}, key: newKey()}
	c := &cert{Subject: own.name, SerialNumber: big.NewInt(1), BasicConstraintsValid: true, IsCA: true, KeyUsage: x509.KeyUsageCertSign,
		NotBefore: time.Now().Add(-24 * time.Hour), NotAfter: time.Now().Add(24 * time.Hour)}
	if name == "leaf" {
		own.key = leafKey
		c.IsCA, c.KeyUsage = false, x509.KeyUsageDigitalSignature
		c.DNSNames, c.IPAddresses = []string{"localhost"}, []net.IP{{127, 0, 0, 1}}
	}
	for trait := range strings.SplitSeq(description, "+") {
		traits[trait](c)
	}
	if issuer == nil {
		issuer = own
	}
	// Go creates neither version 1 nor negative serial numbers, so change its result and sign it again.
	var parts struct {
		Fields    []asn1.RawValue
		Algorithm asn1.RawValue
		Signature asn1.BitString
	}
	must(asn1.Unmarshal(must(x509.CreateCertificate(rand.Reader, c, &cert{Subject: issuer.name}, own.key.Public(), issuer.key)), &parts))
	if description == "negative-serial" {
		parts.Fields[1].FullBytes = must(asn1.Marshal(-1))
	}
	if c.Version == 1 {
		parts.Fields = parts.Fields[1:7]
	}
	parts.Signature.Bytes = ed25519.Sign(issuer.key, must(asn1.Marshal(parts.Fields)))
	own.der = must(asn1.Marshal(parts))
	return own
}

func write(file, label string, blocks ...[]byte) {
	out := must(os.Create(file))
	defer out.Close()
	for _, block := range blocks {
		must(out.Write(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: block})))
	}
}

func accepts(root []byte, sent [][]byte, purpose x509.ExtKeyUsage, host string) bool {
	parsed, err := x509.ParseCertificates(slices.Concat(root, slices.Concat(sent...)))
	if err != nil {
		return false
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{purpose}, DNSName: host}
	options.Roots.AddCert(parsed[0])
	for _, intermediate := range parsed[2:] {
		options.Intermediates.AddCert(intermediate)
	}
	_, err = parsed[1].Verify(options)
	return err == nil
}

func main() {
	// A description goes from the trusted CA to the leaf. An unused certificate may follow after "and".
	chains := []string{"usual usual", "path-1 usual usual usual", "usual for-clients for-servers", "usual unknown+unknown",
		"usual needs-policy+policy+inhibits-any any-policy", "usual needs-policy+any-policy policy", "usual ca+may-not-sign", "usual ca+expired"}
	combine := func(names map[string]func(*cert), patterns ...string) {
		for _, name := range slices.Sorted(maps.Keys(names)) {
			for _, pattern := range patterns {
				chains = append(chains, strings.ReplaceAll(pattern, "*", name))
			}
		}
	}
	combine(traits, "usual *", "* usual", "* ca", "* usual usual", "usual * usual", "usual * usual usual", "usual usual and *")
	combine(details, "permits-host *", "usual permits-host *", "usual needs-policy+policy *")
	maps.Copy(traits, details)

	roots := map[string]*issued{}
	var trusted [][]byte
	for number, description := range chains {
		path, unused, hasUnused := strings.Cut(description, " and ")
		levels := strings.Fields(path)
		if roots[levels[0]] == nil {
			roots[levels[0]] = issue(levels[0], levels[0], nil)
			trusted = append(trusted, roots[levels[0]].der)
		}
		root := roots[levels[0]]
		issuer := root
		var sent [][]byte
		for depth, level := range levels[1 : len(levels)-1] {
			issuer = issue(fmt.Sprint("intermediate ", depth), level, issuer)
			sent = append(sent, issuer.der)
		}
		sent = append(sent, issue("leaf", levels[len(levels)-1], issuer).der)
		slices.Reverse(sent)
		if hasUnused {
			sent = append(sent, issue("unused", unused, root).der)
		}
		write(fmt.Sprint(number, ".crt"), "CERTIFICATE", sent...)
		fmt.Println(accepts(root.der, sent, x509.ExtKeyUsageClientAuth, ""), accepts(root.der, sent, x509.ExtKeyUsageServerAuth, "127.0.0.1"), description)
	}
	write("ca.crt", "CERTIFICATE", trusted...)
	write("leaf.key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(leafKey)))
}
