package main

import (
	"math/bits"
	"strconv"
	"sync/atomic"
)

// A histogram counts durations in nanoseconds. It has 64 buckets per power of two, for a precision of 1.6%, and is safe
// for concurrent use. The counts are exact, and a percentile is the upper bound of its bucket.
type histogram struct {
	buckets [64 * 64]uint64
	max     uint64
}

const subBits = 6

func bucketOf(ns uint64) int {
	if ns < 1<<subBits {
		return int(ns)
	}
	exponent := bits.Len64(ns) - subBits
	return exponent<<subBits + int(ns>>(exponent-1))&(1<<subBits-1)
}

func upperEnd(bucket int) uint64 {
	exponent, rest := bucket>>subBits, uint64(bucket&(1<<subBits-1))
	if exponent == 0 {
		return rest
	}
	return (1<<subBits + rest + 1) << (exponent - 1)
}

func (h *histogram) add(ns int64) {
	if ns < 0 {
		ns = 0
	}
	atomic.AddUint64(&h.buckets[bucketOf(uint64(ns))], 1)
	for {
		max := atomic.LoadUint64(&h.max)
		if uint64(ns) <= max || atomic.CompareAndSwapUint64(&h.max, max, uint64(ns)) {
			return
		}
	}
}

func (h *histogram) reset() {
	for i := range h.buckets {
		atomic.StoreUint64(&h.buckets[i], 0)
	}
	atomic.StoreUint64(&h.max, 0)
}

// sparse returns the non-empty buckets for JSON, as counts by upper bound in nanoseconds, so that the results of
// several processes can be added up.
func (h *histogram) sparse() map[string]uint64 {
	found := map[string]uint64{}
	for i := range h.buckets {
		if count := atomic.LoadUint64(&h.buckets[i]); count > 0 {
			found[strconv.FormatUint(upperEnd(i), 10)] += count
		}
	}
	return found
}

// percentile returns the duration in nanoseconds at the quantile q, from 0 to 1.
func (h *histogram) percentile(q float64) uint64 {
	var total, seen uint64
	for i := range h.buckets {
		total += atomic.LoadUint64(&h.buckets[i])
	}
	if total == 0 {
		return 0
	}
	rank := uint64(q*float64(total-1)) + 1
	for i := range h.buckets {
		seen += atomic.LoadUint64(&h.buckets[i])
		if seen >= rank {
			return min(upperEnd(i), atomic.LoadUint64(&h.max))
		}
	}
	return atomic.LoadUint64(&h.max)
}
