package relay

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"slices"
	"strings"
)

const maxServers = 32

var defaultPorts = map[string]string{"tcp": "8000", "tls": "8443", "ws": "80", "wss": "443"}

// server is a parsed URL.
type server struct {
	scheme  string
	address string // the host and port, or the path of a Unix socket
	path    string // the path and query of a WebSocket
}

// parseServer parses a URL. Its errors do not quote the URL, which may contain a secret.
func parseServer(raw string) (server, error) {
	u, err := url.Parse(strings.TrimSpace(raw))
	if err != nil {
		return server{}, fmt.Errorf("expected SCHEME://HOST:PORT: %w", errors.Unwrap(err))
	}
	s := server{scheme: u.Scheme}
	port, known := defaultPorts[u.Scheme]
	switch {
	case !known && u.Scheme != "unix":
		return s, errors.New("it must begin with tcp://, tls://, ws://, wss:// or unix:")
	case u.User != nil:
		return s, errors.New("it must not contain credentials; use the options User, Password or Token")
	case !s.websocket() && u.RawQuery != "":
		// Ignoring ?key= would send in the clear what the user expects to be encrypted.
		return s, errors.New("this client supports no URL parameters; for encryption, use tls://")
	case u.Scheme == "unix":
		if s.address = u.Opaque + u.Host + u.Path; s.address == "" {
			return s, errors.New("the path of the socket is missing")
		}
		return s, nil
	case u.Hostname() == "":
		return s, errors.New("the host is missing")
	case s.websocket():
		if u.Path == "" {
			u.Path = "/ws"
		}
		s.path = u.RequestURI()
	case u.Path != "" && u.Path != "/":
		return s, fmt.Errorf("a %s URL has no path", u.Scheme)
	}
	if u.Port() != "" {
		port = u.Port()
	}
	s.address = net.JoinHostPort(u.Hostname(), port)
	return s, nil
}

func (s server) websocket() bool { return s.scheme == "ws" || s.scheme == "wss" }

func (s server) secure() bool { return s.scheme != "tcp" && s.scheme != "ws" }

// String returns the URL without its query, which may contain a secret.
func (s server) String() string {
	path, _, _ := strings.Cut(s.path, "?")
	return s.scheme + "://" + s.address + path
}

// serverPool chooses the server for each connection attempt. Only the connection goroutine uses it.
type serverPool struct {
	servers    []server
	index      int
	ownCount   int  // how many servers, at the start, are the application's own
	secureOnly bool // whether all of the application's URLs are secure
}

func newServerPool(urls string, inOrder bool) (*serverPool, error) {
	p := &serverPool{secureOnly: true}
	for i, raw := range strings.Split(urls, ",") {
		s, err := parseServer(raw)
		if err != nil {
			return nil, fmt.Errorf("relay: URL %d is invalid: %w", i+1, err)
		}
		p.servers = append(p.servers, s)
		p.secureOnly = p.secureOnly && s.secure()
	}
	p.ownCount = len(p.servers)
	if !inOrder {
		p.index = rand.IntN(len(p.servers))
	}
	return p, nil
}

func (p *serverPool) current() server { return p.servers[p.index] }

func (p *serverPool) advance() { p.index = (p.index + 1) % len(p.servers) }

// learnAll adds the URLs that a server advertised. If that fills the pool, the URLs of earlier servers make room.
func (p *serverPool) learnAll(urls []string) {
	for _, raw := range urls {
		p.learn(raw)
	}
	if len(p.servers) < maxServers || len(urls) == 0 {
		return
	}

	current := p.current()
	p.servers = p.servers[:p.ownCount]
	if p.index >= p.ownCount {
		p.index = p.ownCount
		p.servers = append(p.servers, current)
	}
	for _, raw := range urls {
		p.learn(raw)
	}
}

// learn adds a URL that a server advertised, and returns its index. It returns -1 for a URL that this client cannot
// use, that is less secure than the application's own, or that names a socket on the server's host.
func (p *serverPool) learn(raw string) int {
	s, err := parseServer(raw)
	if err != nil || s.scheme == "unix" || (p.secureOnly && !s.secure()) {
		return -1
	}
	if !slices.Contains(p.servers, s) && len(p.servers) < maxServers {
		p.servers = append(p.servers, s)
	}
	return slices.Index(p.servers, s)
}
