package relay_test

// This file starts the real nodes that the tests run against, and a proxy that breaks connections to them.

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"maps"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

const (
	// timeout bounds every wait. It only matters when a test fails.
	timeout = 60 * time.Second
	// startTimeout is longer, because a node starts slowly on a busy machine.
	startTimeout = 3 * timeout
	jwtSecret    = "a-secret-for-the-tests-of-the-go-client"
)

type object = map[string]any

var (
	shared    *node // the node for the tests that do not stop it
	sharedTLS *tls.Config
)

func TestMain(m *testing.M) { os.Exit(runTests(m)) }

func runTests(m *testing.M) int {
	dir := must(os.MkdirTemp("", "relay-go"))
	defer os.RemoveAll(dir)
	shared = newNode(dir, nil)
	sharedTLS = shared.addTLS()
	defer shared.stop(syscall.SIGKILL)
	shared.start()
	if err := shared.waitReady(); err != nil {
		fmt.Println(err)
		return 1
	}
	os.Setenv("RELAY_URL", "tcp://"+shared.stream) // for the examples
	status := m.Run()
	if stacks := leakedGoroutines(); stacks != "" && status == 0 {
		fmt.Printf("FAIL: goroutines outlived their clients:\n%s\n", stacks)
		return 1
	}
	return status
}

// leakedGoroutines returns all stacks if any goroutine of the client or its transports fails to exit.
func leakedGoroutines() string {
	buffer := make([]byte, 1<<20)
	for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		stacks := string(buffer[:runtime.Stack(buffer, true)])
		if !strings.Contains(stacks, "relay.invalid/relay.") && !strings.Contains(stacks, "coder/websocket") &&
			!strings.Contains(stacks, "net/http.") {
			return ""
		}
		if time.Now().After(deadline) {
			return stacks
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

var usedAddresses sync.Map

// freeAddress returns a loopback address that nothing listens on, and that it has not returned before.
func freeAddress() string {
	for {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		listener.Close()
		if _, used := usedAddresses.LoadOrStore(listener.Addr().String(), true); !used {
			return listener.Addr().String()
		}
	}
}

func endpoint(address string) string {
	host, port, _ := net.SplitHostPort(address)
	return "tcp:" + port + ":interface=" + host
}

// node is a relay process. RELAY_PYTHON names the interpreter, which is by default that of the checkout's .venv.
type node struct {
	dir, stream, web, secureStream, secureWeb, socket string

	config  object
	process *exec.Cmd
	exited  chan struct{}
}

func newNode(dir string, settings object) *node {
	n := &node{dir: dir, stream: freeAddress(), web: freeAddress()}
	everything := object{}
	for action := range strings.FieldsSeq("publish subscribe presence call register push enqueue consume manage") {
		everything[action] = []string{"**"}
	}
	issuer := object{"algorithms": []string{"HS256"}, "secret": jwtSecret, "leeway_s": 0, "permissions": everything}
	n.config = object{
		"data": filepath.Join(dir, "data"),
		"listeners": []object{
			{"name": "stream", "address": endpoint(n.stream), "protocols": []string{"relay"}},
			{"name": "web", "address": endpoint(n.web), "protocols": []string{"http", "websocket"}},
		},
		"auth": object{
			"allow_anonymous": true,
			"anonymous":       object{"names": true, "permissions": everything},
			"jwt":             []object{issuer},
		},
		"timing": object{"drain_s": 0, "unready_s": 0, "heartbeat_s_min": 0.1},
		"channels": []object{
			{"pattern": "chat.**", "history": object{"messages_max": 10000}},
			{"pattern": "durable.**", "history": object{"kind": "durable"}},
			{"pattern": "mute.**", "history": object{}, "echo": false},
			{"pattern": "short.**", "history": object{"messages_max": 3}},
		},
		"history": object{"page_messages_max": 50},
		"queues":  []object{{"pattern": "once.**", "deliveries_max": 1}, {"pattern": "**", "backoff_s_min": 0.01}},
	}
	maps.Copy(n.config, settings)
	return n
}

// addTLS adds listeners for TLS and a Unix socket, and returns a configuration that trusts the certificate.
func (n *node) addTLS() *tls.Config {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	certificate := must(x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key))
	files := object{
		"certificate": n.write("node.crt", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})),
		"key": n.write("node.key",
			pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))})),
	}
	n.secureStream, n.secureWeb, n.socket = freeAddress(), freeAddress(), filepath.Join(n.dir, "relay.sock")
	n.config["listeners"] = append(n.config["listeners"].([]object),
		object{"address": endpoint(n.secureStream), "protocols": []string{"relay"}, "tls": files},
		object{"address": endpoint(n.secureWeb), "protocols": []string{"http", "websocket"}, "tls": files},
		object{"address": "unix:" + n.socket, "protocols": []string{"relay"}},
	)
	roots := x509.NewCertPool()
	roots.AddCert(must(x509.ParseCertificate(certificate)))
	return &tls.Config{RootCAs: roots}
}

func (n *node) write(name string, data []byte) string {
	path := filepath.Join(n.dir, name)
	if err := os.WriteFile(path, data, 0o600); err != nil {
		panic(err)
	}
	return path
}

func (n *node) start() {
	log := must(os.Create(filepath.Join(n.dir, "log")))
	defer log.Close()
	python := cmp.Or(os.Getenv("RELAY_PYTHON"), must(filepath.Abs("../../.venv/bin/python")))
	process := exec.Command(python, "-m", "relay", "run", "-c", n.write("relay.json", must(json.Marshal(n.config))))
	process.Dir, process.Stdout, process.Stderr = n.dir, log, log
	if err := process.Start(); err != nil {
		panic(fmt.Sprintf("cannot start a node; run bin/test once, or set RELAY_PYTHON: %v", err))
	}
	exited := make(chan struct{})
	n.process, n.exited = process, exited
	go func() { process.Wait(); close(exited) }()
}

func (n *node) waitReady() error {
	client := http.Client{Timeout: timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	status := []byte("no response")
	for deadline := time.After(startTimeout); ; {
		if response, err := client.Get("http://" + n.web + "/readyz"); err == nil {
			status, _ = io.ReadAll(response.Body)
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
		select {
		case <-time.After(20 * time.Millisecond):
			continue
		case <-n.exited:
		case <-deadline:
		}
		return fmt.Errorf("the node is not ready (%s):\n%s", status, must(os.ReadFile(filepath.Join(n.dir, "log"))))
	}
}

func (n *node) stop(signal os.Signal) {
	if n.process != nil {
		n.process.Process.Signal(signal)
		<-n.exited
	}
}

func startNodes(t *testing.T, nodes ...*node) {
	t.Helper()
	for _, n := range nodes {
		n.start()
		t.Cleanup(func() { n.stop(syscall.SIGKILL) })
	}
	for _, n := range nodes {
		check(t, n.waitReady())
	}
}

// sign returns a token with these claims that expires after lifetime.
func sign(lifetime time.Duration, claims object) string {
	claims["exp"] = float64(time.Now().Add(lifetime).UnixMilli()) / 1000
	encode := base64.RawURLEncoding.EncodeToString
	text := encode([]byte(`{"alg":"HS256","typ":"JWT"}`)) + "." + encode(must(json.Marshal(claims)))
	mac := hmac.New(sha256.New, []byte(jwtSecret))
	mac.Write([]byte(text))
	return text + "." + encode(mac.Sum(nil))
}

// proxy forwards TCP connections, and breaks them on request.
type proxy struct {
	address   string
	swallow   atomic.Bool  // whether to discard data instead of forwarding it
	swallowed atomic.Int64 // the number of bytes discarded
	cutEvery  atomic.Int64 // if positive, each connection breaks after this many bytes in one direction

	mu    sync.Mutex
	down  bool
	conns []net.Conn
}

func newProxy(t *testing.T, target string) *proxy {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	p := &proxy{address: listener.Addr().String()}
	t.Cleanup(func() { listener.Close(); p.setDown(true) })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			p.mu.Lock()
			if p.down {
				client.Close()
			} else if server, err := net.Dial("tcp", target); err != nil {
				client.Close()
			} else {
				p.conns = append(p.conns, client, server)
				go p.forward(server, client)
				go p.forward(client, server)
			}
			p.mu.Unlock()
		}
	}()
	return p
}

func (p *proxy) forward(to, from net.Conn) {
	defer func() {
		if from.Close(); !p.swallow.Load() {
			to.Close()
		}
	}()
	buffer := make([]byte, 4096)
	for total := int64(0); ; {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		if total += int64(n); p.cutEvery.Load() > 0 && total > p.cutEvery.Load() {
			to.Write(buffer[:n/2])
			return
		}
		if p.swallow.Load() {
			p.swallowed.Add(int64(n))
		} else if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

// setDown breaks all connections, and sets whether new ones are refused.
func (p *proxy) setDown(down bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range p.conns {
		conn.Close()
	}
	p.down, p.conns = down, nil
}

// begin marks a test as parallel, and returns a context that bounds it.
func begin(t *testing.T) context.Context {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 2*startTimeout)
	t.Cleanup(cancel)
	return ctx
}
