package main

import (
	"bytes"
	"io"
	"net"
	"os"
	"runtime"
	"sync"
	"syscall"
	"unsafe"
)

// A crowd reads many low-traffic connections with one goroutine and one buffer. A goroutine per connection would cost
// two reads per message, and its stack and buffer would leave the CPU cache between messages.
//
// Its system calls never block. They are raw because any other kind makes the runtime's monitor wake up every 20 µs.
type crowd struct {
	run     *run
	handle  func(*conn, *event)
	epoll   int
	lock    sync.Mutex
	conns   []*conn // by descriptor
	buffer  []byte
	event   event
	fetched int // so that fetch is not optimised away
}

// crowd returns a function that, like serve, starts reading from a connection and returns at once.
func (r *run) crowd(handle func(*conn, *event)) (func(*conn) error, error) {
	epoll, err := syscall.EpollCreate1(syscall.EPOLL_CLOEXEC)
	if err == nil {
		err = syscall.SetNonblock(epoll, true)
	}
	if err != nil {
		return nil, err
	}
	readable, err := os.NewFile(uintptr(epoll), "epoll").SyscallConn()
	if err != nil {
		return nil, err
	}
	runtime.GOMAXPROCS(1) // a second thread would only look for work
	all := &crowd{run: r, handle: handle, epoll: epoll, buffer: make([]byte, bufferBytesMax)}
	go func() { r.check(readable.Read(func(uintptr) bool { all.drain(); return false })) }()
	return all.add, nil
}

// add removes the socket from the runtime's poller, which would otherwise also wake up for each message.
func (all *crowd) add(c *conn) error {
	raw, err := c.net.(syscall.Conn).SyscallConn()
	if err != nil {
		return err
	}
	fd := -1
	if failed := raw.Control(func(old uintptr) { fd, err = syscall.Dup(int(old)) }); failed != nil {
		return failed
	}
	if err != nil {
		return err
	}
	c.net.Close()
	c.net = socket{fd: fd}
	all.lock.Lock()
	all.conns = append(all.conns, make([]*conn, max(0, fd+1-len(all.conns)))...)
	all.conns[fd] = c
	all.lock.Unlock()
	return syscall.EpollCtl(all.epoll, syscall.EPOLL_CTL_ADD, fd, &syscall.EpollEvent{Events: syscall.EPOLLIN, Fd: int32(fd)})
}

// drain reads until no connection has data waiting.
func (all *crowd) drain() {
	var ready [256]syscall.EpollEvent
	for {
		n, _, errno := syscall.RawSyscall6(
			syscall.SYS_EPOLL_PWAIT, uintptr(all.epoll), uintptr(unsafe.Pointer(&ready)), uintptr(len(ready)), 0, 0, 0)
		if errno != 0 {
			fatal(errno)
		}
		if n == 0 {
			return
		}
		all.lock.Lock()
		for _, each := range ready[:n] {
			all.fetch(all.conns[each.Fd])
		}
		for _, each := range ready[:n] {
			if err := all.read(int(each.Fd), all.conns[each.Fd]); err != nil {
				all.run.fail(err)
				syscall.Close(int(each.Fd))
			}
		}
		all.lock.Unlock()
		runtime.Gosched() // let the publisher keep to its schedule
	}
}

// fetch prefetches a connection into the CPU cache. With no system calls in between, several cache misses overlap.
func (all *crowd) fetch(c *conn) {
	all.fetched += c.have + len(c.out)
	if stream, is := c.speak.(*relayStream); is && stream.books == nil {
		all.fetched++
	}
}

// read reads from a connection once. Afterwards, the connection buffers only an incomplete frame.
func (all *crowd) read(fd int, c *conn) error {
	if c.have-c.at >= len(all.buffer) {
		all.buffer = make([]byte, 2*(c.have-c.at))
	}
	kept := copy(all.buffer, c.buffer[c.at:c.have])
	room := all.buffer[kept:]
	n, _, errno := syscall.RawSyscall6(
		syscall.SYS_RECVFROM, uintptr(fd), uintptr(unsafe.Pointer(&room[0])), uintptr(len(room)), 0, 0, 0)
	switch {
	case errno == syscall.EAGAIN:
		return nil
	case errno != 0:
		return errno
	case n == 0:
		return io.EOF
	}
	c.buffer, c.at, c.have = all.buffer, 0, kept+int(n)
	err := c.digest(&all.event, all.handle, all.run.counted)
	c.buffer, c.at, c.have = bytes.Clone(c.buffer[c.at:c.have]), 0, c.have-c.at
	return err
}

// A socket is a crowd's connection. Only pongs are written to it, and they always fit into the kernel's buffer.
type socket struct {
	net.Conn
	fd int
}

func (s socket) Write(data []byte) (int, error) {
	n, _, errno := syscall.RawSyscall(syscall.SYS_WRITE, uintptr(s.fd), uintptr(unsafe.Pointer(&data[0])), uintptr(len(data)))
	switch {
	case errno != 0:
		return 0, errno
	case int(n) < len(data):
		return int(n), io.ErrShortWrite
	}
	return len(data), nil
}
