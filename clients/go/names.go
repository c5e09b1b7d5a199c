package relay

import (
	"slices"
	"strings"
)

func isPattern(name string) bool {
	return slices.Contains(strings.Split(name, "."), "*") || name == "**" || strings.HasSuffix(name, ".**")
}

// matches reports whether a name or pattern matches name. A wildcard does not match the start of a reserved name.
func matches(pattern, name string) bool {
	if strings.HasPrefix(name, "$") && !strings.HasPrefix(pattern, "$") {
		return false
	}
	for pattern != "**" {
		want, patternRest, morePattern := strings.Cut(pattern, ".")
		got, nameRest, moreName := strings.Cut(name, ".")
		if (want != "*" && want != got) || morePattern != moreName {
			return false
		}
		if !morePattern {
			break
		}
		pattern, name = patternRest, nameRest
	}
	return true
}

// specificity ranks the patterns that match a name: by their literal segments, and then "*" above "**".
func specificity(pattern string) int {
	rank := 0
	for segment := range strings.SplitSeq(pattern, ".") {
		if segment != "*" && segment != "**" {
			rank += 2
		}
	}
	if !strings.HasSuffix(pattern, "**") {
		rank++
	}
	return rank
}

// routes maps names and patterns to their receivers. The zero value is empty.
type routes[T any] struct {
	byName   map[string]T
	patterns []string // the most specific first
}

// add adds a receiver, or returns false if the name already has one.
func (r *routes[T]) add(name string, receiver T) bool {
	if _, exists := r.byName[name]; exists {
		return false
	}
	if r.byName == nil {
		r.byName = map[string]T{}
	}
	r.byName[name] = receiver
	if isPattern(name) {
		r.patterns = append(r.patterns, name)
		slices.SortStableFunc(r.patterns, func(a, b string) int { return specificity(b) - specificity(a) })
	}
	return true
}

func (r *routes[T]) remove(name string) {
	delete(r.byName, name)
	r.patterns = slices.DeleteFunc(r.patterns, func(pattern string) bool { return pattern == name })
}

// match returns the receivers for a name, the most specific first.
func (r *routes[T]) match(name string) (found []T) {
	if receiver, ok := r.byName[name]; ok {
		found = append(found, receiver)
	}
	for _, pattern := range r.patterns {
		if pattern != name && matches(pattern, name) {
			found = append(found, r.byName[pattern])
		}
	}
	return found
}
