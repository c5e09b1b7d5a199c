package relay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"runtime"
	"strings"
	"sync"
)

// Code is an error code of the protocol. docs/reference/errors.md explains each one.
//
// A Code is also an error that matches every [*Error] with that code: errors.Is(err, relay.ErrDenied).
type Code uint32

// The error codes of the protocol.
const (
	ErrInternal         Code = 1
	ErrProtocol         Code = 10
	ErrTooLarge         Code = 11
	ErrUnsupported      Code = 12
	ErrBadName          Code = 13
	ErrBadBody          Code = 14
	ErrFilter           Code = 15
	ErrUnauthenticated  Code = 20
	ErrDenied           Code = 21
	ErrExpired          Code = 22
	ErrAuthUnavailable  Code = 23
	ErrRefused          Code = 24
	ErrNoReceiver       Code = 30
	ErrNoProvider       Code = 31
	ErrProviderLost     Code = 32
	ErrDeadline         Code = 33
	ErrCancelled        Code = 34
	ErrNotFound         Code = 35
	ErrConflict         Code = 36
	ErrGone             Code = 37
	ErrRate             Code = 40
	ErrLimit            Code = 41
	ErrFull             Code = 42
	ErrUnavailable      Code = 43
	ErrConnectionClosed Code = 44

	// ErrApplication is the first of the codes that belong to applications.
	ErrApplication Code = 1000
)

var codeNames = map[Code]string{
	ErrInternal: "internal", ErrProtocol: "protocol", ErrTooLarge: "too_large", ErrUnsupported: "unsupported",
	ErrBadName: "bad_name", ErrBadBody: "bad_body", ErrFilter: "filter", ErrUnauthenticated: "unauthenticated",
	ErrDenied: "denied", ErrExpired: "expired", ErrAuthUnavailable: "auth_unavailable", ErrRefused: "refused",
	ErrNoReceiver: "no_receiver", ErrNoProvider: "no_provider", ErrProviderLost: "provider_lost",
	ErrDeadline: "deadline", ErrCancelled: "cancelled", ErrNotFound: "not_found", ErrConflict: "conflict",
	ErrGone: "gone", ErrRate: "rate", ErrLimit: "limit", ErrFull: "full", ErrUnavailable: "unavailable",
	ErrConnectionClosed: "connection_closed", ErrApplication: "application",
}

func (c Code) Error() string {
	if name, ok := codeNames[c]; ok {
		return "relay: " + name
	}
	return fmt.Sprintf("relay: error %d", uint32(c))
}

// Errors that arise in the client. Test for them with [errors.Is].
var (
	// ErrClosed means that the application closed the client, or stopped the subscription, registration or consumer.
	ErrClosed = errors.New("relay: closed by the application")
	// ErrSlowConsumer means that a buffer overflowed because the application did not keep up. See [BufferLimits].
	ErrSlowConsumer = errors.New("relay: slow consumer")

	errSessionLost = errors.New("the session ended and could not be resumed")
)

// Error describes a failed request. A [CallHandler] can return one to control what its caller receives.
type Error struct {
	Code    Code
	Message string
	// Temporary reports whether the same request may succeed later.
	Temporary bool
	// NotDone reports that the request certainly had no effect. Otherwise its outcome is unknown.
	NotDone bool
	// Data holds details that a provider attached to the error.
	Data json.RawMessage

	cause error
}

// clientErrors holds the addresses of the live errors that this package created. Their NotDone describes one request,
// and says nothing about the handler that made the request. A field in Error would be simpler, but a received error
// would then no longer be deeply equal to the one that the provider returned.
var clientErrors sync.Map

func addressOf(e *Error) uintptr { return reflect.ValueOf(e).Pointer() }

// newClientError allocates an error, and lists it in clientErrors until it is garbage collected.
func newClientError(e Error) *Error {
	clientErrors.Store(addressOf(&e), nil)
	runtime.SetFinalizer(&e, func(collected *Error) { clientErrors.Delete(addressOf(collected)) })
	return &e
}

func isClientError(e *Error) bool {
	_, ok := clientErrors.Load(addressOf(e))
	return ok
}

func (e *Error) Error() string {
	if e.Message == "" {
		return e.Code.Error()
	}
	return e.Code.Error() + ": " + e.Message
}

// Is matches the error's [Code]. A missed deadline also matches [context.DeadlineExceeded], whichever side noticed.
func (e *Error) Is(target error) bool {
	return target == e.Code || (e.Code == ErrDeadline && target == context.DeadlineExceeded)
}

// Unwrap returns the local cause of the error, if there is one.
func (e *Error) Unwrap() error { return e.cause }

// CloseError is the reason that the server gave for closing the connection. Find it with [errors.As].
type CloseError struct {
	// Reason is the name of a close reason of the protocol, such as "kicked" or "drain".
	Reason string
	Text   string
}

func (e *CloseError) Error() string {
	return strings.TrimSuffix(fmt.Sprintf("the server closed the connection (%s): %s", e.Reason, e.Text), ": ")
}

// rejection returns an error for a request that had no effect.
func rejection(code Code, format string, args ...any) *Error {
	return newClientError(Error{Code: code, Message: fmt.Sprintf(format, args...), NotDone: true})
}

// wrap returns an error with a local cause.
func wrap(code Code, cause error) *Error {
	return newClientError(Error{Code: code, Message: strings.TrimPrefix(cause.Error(), "relay: "), cause: cause})
}

// interrupted returns the error for a request that ended without a response, because its context was done, its
// session was lost or the client was closed.
func interrupted(cause error, sent bool) *Error {
	err := wrap(ErrConnectionClosed, cause)
	switch cause {
	case context.DeadlineExceeded:
		err.Code, err.Temporary = ErrDeadline, true
	case context.Canceled:
		err.Code = ErrCancelled
	case errSessionLost:
		err.Temporary = true
	}
	err.NotDone = !sent
	return err
}

// userChanged returns the error for a message that was queued before the client reconnected as another user.
func userChanged() *Error {
	return rejection(ErrUnauthenticated,
		"the client has reconnected as another user, so the previous user's messages were discarded")
}

func isTemporary(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Temporary
}

type errorBody struct {
	Message string          `json:"message"`
	Data    json.RawMessage `json:"data"`
}

// errorFromFrame converts an error frame, or a frame with which the server ends a subscription.
func errorFromFrame(f *wireFrame) *Error {
	err := newClientError(Error{
		Code:      Code(min(max(f.Uint(fieldError), uint64(ErrInternal)), math.MaxUint32)),
		Message:   string(f.Body),
		Temporary: f.Has(fieldTemporary),
		NotDone:   f.Has(fieldOutcome) && f.Uint(fieldOutcome) == 0,
	})
	var body errorBody
	if Codec(f.Codec) == CodecJSON && json.Unmarshal(f.Body, &body) == nil {
		err.Message, err.Data = body.Message, body.Data
	}
	return err
}

// errorFrame builds the response that fails the server's request seq.
func errorFrame(seq uint32, e *Error) *wireFrame {
	f := &wireFrame{Kind: kindError, Seq: seq, Codec: uint8(CodecText)}
	f.Body = []byte(strings.ToValidUTF8(e.Message, "?"))
	if e.Data != nil {
		if body, err := json.Marshal(errorBody{e.Message, e.Data}); err == nil {
			f.Codec, f.Body = uint8(CodecJSON), body
		} else {
			f.Body = fmt.Appendf(f.Body, " (the error's Data is not valid JSON: %v)", err)
		}
	}
	f.SetUint(fieldError, uint64(e.Code))
	if e.Code == 0 {
		f.SetUint(fieldError, uint64(ErrApplication))
	}
	if e.NotDone {
		f.SetUint(fieldOutcome, 0)
	}
	if e.Temporary {
		f.Set(wireField{ID: fieldTemporary})
	}
	return f
}
