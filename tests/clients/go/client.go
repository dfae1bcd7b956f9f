// Uses a cluster through stubs that are generated from the proto files.
//
// Usage: client HOST:PORT[,HOST:PORT...]
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	coracle "github.com/coracle-rs/coracle/proto/coracle/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const deadline = 20 * time.Second

// Errors after which a request had no effect, and may succeed later (see kv.proto).
var safeToRetry = map[string]bool{
	"LEVEL_NOT_LEADER":  true,
	"LEVEL_UNAVAILABLE": true,
	"LEVEL_BUSY":        true,
	"LEVEL_NO_SPACE":    true,
	// A new cluster supports transactions once all its nodes have started.
	"LEVEL_UNSUPPORTED": true,
}

// errorIn returns the error in the details of a failed call, or nil if there is none.
func errorIn(failure error) *coracle.Error {
	for _, detail := range status.Convert(failure).Details() {
		if found, ok := detail.(*coracle.Error); ok {
			return found
		}
	}
	return nil
}

// call makes a call, and repeats it after errors without effect.
func call(request func() error) error {
	for {
		failure := request()
		if failure == nil || !safeToRetry[errorIn(failure).GetCode()] {
			return failure
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// increment adds 1 to a counter. With an idempotency key, it takes effect once.
func increment(ctx context.Context, node coracle.KeyValueStoreClient, key string, once *coracle.IdempotencyKey) (int64, error) {
	step := &coracle.Step{Step: &coracle.Step_Increment{Increment: &coracle.Increment{Key: []byte(key), By: 1}}}
	request := &coracle.TransactRequest{Transaction: &coracle.Transaction{Then: []*coracle.Step{step}}, IdempotencyKey: once}
	var response *coracle.TransactResponse
	failure := call(func() (failure error) {
		response, failure = node.Transact(ctx, request)
		return failure
	})
	if failure != nil {
		return 0, failure
	}
	return response.Results[0].GetInteger(), nil
}

// check ends the program unless a condition holds.
func check(holds bool, found ...interface{}) {
	if !holds {
		log.Panic(found...)
	}
}

func useKeyValueStore(ctx context.Context, nodes []coracle.KeyValueStoreClient) {
	failure := call(func() error {
		_, failure := nodes[0].Put(ctx, &coracle.PutRequest{Key: []byte("a"), Value: []byte("text")})
		return failure
	})
	check(failure == nil, failure)
	var session *coracle.OpenSessionResponse
	failure = call(func() (failure error) {
		session, failure = nodes[0].OpenSession(ctx, &coracle.OpenSessionRequest{})
		return failure
	})
	check(failure == nil, failure)
	for _, node := range nodes {
		var found *coracle.GetManyResponse
		failure := call(func() (failure error) {
			keys := [][]byte{[]byte("a"), []byte("missing")}
			found, failure = node.GetMany(ctx, &coracle.GetManyRequest{Keys: keys})
			return failure
		})
		check(failure == nil, failure)
		check(string(found.Values[0].Value.Value) == "text" && found.Values[1].Value == nil, found)
		// A retried write returns its original result.
		once := &coracle.IdempotencyKey{Session: session.Session, Sequence: 1}
		sum, failure := increment(ctx, node, "n", once)
		check(failure == nil && sum == 1, sum, failure)
	}
}

func readErrors(ctx context.Context, node coracle.KeyValueStoreClient) {
	_, failure := increment(ctx, node, "a", nil)
	check(status.Code(failure) == codes.FailedPrecondition, failure)
	found := errorIn(failure)
	check(found.GetCode() == "LEVEL_NOT_AN_INTEGER" && found.GetKey() == "a", failure, found)
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	var nodes []coracle.KeyValueStoreClient
	for _, address := range strings.Split(os.Args[1], ",") {
		connection, failure := grpc.Dial(address, grpc.WithInsecure())
		check(failure == nil, failure)
		nodes = append(nodes, coracle.NewKeyValueStoreClient(connection))
	}
	useKeyValueStore(ctx, nodes)
	readErrors(ctx, nodes[len(nodes)-1])
	fmt.Println("ok")
}
