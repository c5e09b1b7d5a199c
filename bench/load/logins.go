package main

import (
	"fmt"
	"os"
	"strings"
	"sync/atomic"
)

type login struct{ user, token string }

// logins gives each connection its user name and token.
type logins struct {
	token string  // for all connections, if there is no list
	list  []login // used in turn
	taken atomic.Int64
}

// load reads a file that has a user name and a token on each line. An empty path does nothing.
func (l *logins) load(path string) error {
	if path == "" {
		return nil
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	for number, line := range strings.Split(strings.TrimSpace(string(text)), "\n") {
		user, token, found := strings.Cut(line, " ")
		if !found {
			return fmt.Errorf("%s, line %d: expected a user name, a space and a token", path, number+1)
		}
		l.list = append(l.list, login{user, token})
	}
	return nil
}

// next returns the next login in the list or, if there is no list, one for user.
func (l *logins) next(user string) login {
	if len(l.list) == 0 {
		return login{user, l.token}
	}
	return l.list[int(l.taken.Add(1)-1)%len(l.list)]
}
