// go-redis's Sentinel client repeats no write while leadership is transferred and nodes are restarted.
//
// With its default settings, the client resends a command or a whole pipeline whose reply it has not read.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/redis/go-redis/v9"
)

const changes = 12

var ctx = context.Background()

// A way to increment a counter several times.
type writer struct {
	name       string
	increments int64
	write      func(client *redis.Client, key string) error
}

func batch(pipeline redis.Pipeliner, key string, increments int) error {
	for i := 0; i < increments; i++ {
		pipeline.Incr(ctx, key)
	}
	_, err := pipeline.Exec(ctx)
	return err
}

var writers = []writer{
	{"command", 1, func(client *redis.Client, key string) error { return client.Incr(ctx, key).Err() }},
	{"pipeline", 300, func(client *redis.Client, key string) error { return batch(client.Pipeline(), key, 300) }},
	{"transaction", 3, func(client *redis.Client, key string) error { return batch(client.TxPipeline(), key, 3) }},
}

func connect() *redis.Client {
	options := redis.FailoverOptions{MasterName: os.Getenv("MASTER_NAME")}
	for _, port := range strings.Split(os.Getenv("SENTINEL_PORTS"), ",") {
		options.SentinelAddrs = append(options.SentinelAddrs, "127.0.0.1:"+port)
	}
	return redis.NewFailoverClient(&options)
}

func main() {
	var acknowledged, failed, miscounted atomic.Int64
	var isOver atomic.Bool
	var running sync.WaitGroup
	count := func(client *redis.Client, writer writer, key string) {
		defer running.Done()
		var expected int64
		for !isOver.Load() {
			if err := writer.write(client, key); err != nil {
				log.Print(key, ": ", err)
				failed.Add(1)
			} else {
				expected += writer.increments
			}
		}
		acknowledged.Add(expected)
		if stored, err := client.Get(ctx, key).Int64(); stored != expected {
			log.Printf("%s is %d instead of %d, error: %v", key, stored, expected, err)
			miscounted.Add(1)
		}
	}
	// Each client picks a Sentinel at random.
	for number := 0; number < 3; number++ {
		client := connect()
		for _, writer := range writers {
			running.Add(1)
			go count(client, writer, fmt.Sprint(writer.name, number))
		}
	}
	fmt.Println("underway: planned changes")
	input := bufio.NewScanner(os.Stdin)
	for seen := 0; seen < changes && input.Scan(); seen++ {
	}
	isOver.Store(true)
	running.Wait()
	fmt.Printf("result: %d increments, %d errors, %d wrong counters\n", acknowledged.Load(), failed.Load(), miscounted.Load())
	if miscounted.Load() > 0 || acknowledged.Load() == 0 {
		os.Exit(1)
	}
}
