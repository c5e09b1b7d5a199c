//go:build !linux

package main

// crowd returns a function that starts reading from a connection and returns at once.
func (r *run) crowd(handle func(*conn, *event)) (func(*conn) error, error) {
	return func(c *conn) error { go r.serve(c, handle, r.counted); return nil }, nil
}
