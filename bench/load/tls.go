package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
)

// loadRoots reads the certificates to trust. Without a path it returns nil, which selects the system's.
func loadRoots(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	pem, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s contains no certificate", path)
	}
	return roots, nil
}

// startTLS performs a full TLS 1.3 handshake. It offers one key exchange, so that all servers do the same work.
func startTLS(raw net.Conn, address string, roots *x509.CertPool) (net.Conn, error) {
	host, _, _ := net.SplitHostPort(address)
	below := &holdableConn{Conn: raw}
	secure := tls.Client(below, &tls.Config{
		ServerName: host, RootCAs: roots, MinVersion: tls.VersionTLS13, CurvePreferences: []tls.CurveID{tls.X25519},
		DynamicRecordSizingDisabled: true,
	})
	return &tlsConn{secure, below}, secure.Handshake()
}

// A tlsConn returns all the records that have arrived from one Read. crypto/tls returns one at a time, so the size of
// our batches, and with it the server's cost, would depend on how the server divides its output into records.
type tlsConn struct {
	net.Conn
	below *holdableConn
}

func (c *tlsConn) Read(into []byte) (int, error) {
	have, err := c.Conn.Read(into)
	c.below.held = true
	for err == nil && have < len(into) {
		var n int
		n, err = c.Conn.Read(into[have:])
		have += n
	}
	c.below.held = false
	if errors.Is(err, os.ErrDeadlineExceeded) && have > 0 {
		err = nil
	}
	return have, err
}

// A holdableConn reports a timeout instead of reading while it is held. crypto/tls can continue after a timeout.
type holdableConn struct {
	net.Conn
	held bool
}

func (c *holdableConn) Read(into []byte) (int, error) {
	if c.held {
		return 0, os.ErrDeadlineExceeded
	}
	return c.Conn.Read(into)
}
