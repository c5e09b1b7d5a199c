package main

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"time"
)

// The workload for tunnels. This process is at both ends: it runs the web server behind the tunnel, and its visitors.

const (
	tunnelHost    = "bench.localhost" // selects the HTTP tunnel, and is never resolved
	tunnelTimeout = 30 * time.Second
	mebibyte      = 1 << 20
)

// tunnel serves a file of payload bytes at the address service. Each connection downloads it through the tunnel, again
// and again, and checks every byte. A small file counts once, and a large one once for each MiB.
func (r *run) tunnel(service string) error {
	file := make([]byte, r.payload)
	rand.New(rand.NewSource(1)).Read(file)
	listener, err := net.Listen("tcp", service)
	if err != nil {
		return err
	}
	go http.Serve(listener, http.HandlerFunc(func(response http.ResponseWriter, _ *http.Request) {
		response.Header().Set("Content-Length", strconv.Itoa(len(file)))
		response.Header().Set("Content-Type", "application/octet-stream")
		response.Write(file)
	}))

	// The last downloads of a round must end before the other side's round begins.
	var downloading sync.RWMutex
	r.afterRound = func() {
		downloading.Lock()
		downloading.Unlock()
	}
	for range r.connections {
		buffer := make([]byte, min(len(file), mebibyte))
		visitor, err := r.dialTunnel(file, buffer)
		if err != nil {
			return err
		}
		go func() {
			for err == nil {
				r.gate.wait()
				downloading.RLock()
				err = r.download(visitor, file, buffer)
				downloading.RUnlock()
			}
			r.fail(err)
		}()
	}
	return nil
}

// dialTunnel returns a connection on which a download has succeeded. It retries while the agent opens the tunnel.
func (r *run) dialTunnel(file, buffer []byte) (*httpConn, error) {
	address, err := url.Parse(r.address)
	if err != nil {
		return nil, err
	}
	deadline := time.Now().Add(tunnelTimeout)
	for {
		raw, err := net.DialTimeout("tcp", address.Host, tunnelTimeout)
		if err != nil {
			return nil, err
		}
		visitor := &httpConn{raw, tunnelHost, bufio.NewReader(raw)}
		err = r.download(visitor, file, buffer)
		if err == nil || time.Now().After(deadline) {
			return visitor, err
		}
		raw.Close()
		time.Sleep(100 * time.Millisecond)
	}
}

// download requests the file once, and compares it piece by piece.
func (r *run) download(visitor *httpConn, file, buffer []byte) error {
	const request = "GET /file HTTP/1.1\r\nHost: %s\r\nUser-Agent: load\r\nAccept: */*\r\n\r\n"
	visitor.SetDeadline(time.Now().Add(tunnelTimeout))
	if _, err := fmt.Fprintf(visitor, request, visitor.host); err != nil {
		return err
	}
	response, err := http.ReadResponse(visitor.input, nil)
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK || response.ContentLength != int64(len(file)) {
		return fmt.Errorf("the tunnel answered %s, with %d bytes", response.Status, response.ContentLength)
	}
	for offset := 0; offset < len(file); offset += len(buffer) {
		piece := buffer[:min(len(buffer), len(file)-offset)]
		if _, err := io.ReadFull(response.Body, piece); err != nil {
			return err
		}
		if !bytes.HasPrefix(file[offset:], piece) {
			return fmt.Errorf("the tunnel changed the file after byte %d", offset)
		}
		r.count.Add(1)
	}
	return nil
}
