// A worker that increments a counter under a Holdfast lock, with fenced writes.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"
)

var (
	endpoints = flag.String("endpoints", "http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603", "the URLs of all nodes")
	file      = flag.String("file", "counter.txt", "the file of the counter")
	rounds    = flag.Int("rounds", 1, "how often to take the lock")
	ttl       = flag.Duration("ttl", 10*time.Second, "how long the lock outlives a dead worker")
	wait      = flag.Duration("wait", 30*time.Second, "how long to wait for the lock")
	workTime  = flag.Duration("work", 0, "how long to work between the read and the write")
)

func increment(ctx context.Context, lock *Lock) error {
	// The read stores the fence too. Otherwise an earlier holder could still write between this read and this write.
	value, err := updateCounter(*file, lock.Fence, func(value int64) int64 { return value })
	if err != nil {
		return err
	}
	fmt.Println("read", value, "with fence", lock.Fence)
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(*workTime):
	}
	if _, err := updateCounter(*file, lock.Fence, func(int64) int64 { return value + 1 }); err != nil {
		return err
	}
	fmt.Println("wrote", value+1, "with fence", lock.Fence)
	return nil
}

func main() {
	flag.Parse()
	client := &Client{Endpoints: strings.Split(*endpoints, ","), TTL: *ttl}
	status := 0
	for range *rounds {
		if err := client.WithLock(context.Background(), "counter", *wait, increment); err != nil {
			fmt.Fprintf(os.Stderr, "failed: %q\n", err)
			status = 1
		}
	}
	os.Exit(status)
}
