//go:build go1.24

package main

import "github.com/xtaci/kcp-go/v5"

// gcm returns an AES-GCM cipher. Only the versions of kcp-go that need Go 1.24 have it.
func gcm(key []byte) (kcp.BlockCrypt, error) {
	return kcp.NewAESGCMCrypt(key)
}
