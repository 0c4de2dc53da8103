package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync/atomic"
	"time"
)

// ErrUnknown means that a request got no final response, so it may or may not have taken effect.
var ErrUnknown = errors.New("the outcome is unknown")

// Client calls a Holdfast cluster. Goroutines can share one.
type Client struct {
	Endpoints []string      // the URLs of all nodes
	TTL       time.Duration // how long a lock outlives its last renewal
	HTTP      http.Client   // its Transport can add TLS settings or a bearer token
	node      atomic.Uint64 // selects the node that gets the next request
}

// Problem is an error response of a node. Branch on Code.
type Problem struct {
	Status       int
	Code, Detail string
	RetryAfterMs *int64 `json:"retry_after_ms"`
}

func (p *Problem) Error() string { return p.Code + ": " + p.Detail }

type fields map[string]any

// response has the fields that this client uses. The decoder ignores all others.
type response struct {
	Token, Fence int64
	RemainingMs  int64 `json:"remaining_ms"`
	Forced       []int64
	sentAt       time.Time
}

// call repeats an idempotent request on node after node, until the response is final or `until` passes.
// An acquire may wait in the queue for `wait`, counted over all tries.
func (c *Client) call(ctx context.Context, path string, body fields, wait time.Duration, until time.Time) (response, error) {
	ctx, cancel := context.WithDeadline(ctx, until)
	defer cancel()
	start := time.Now()
	for tries := 0; ; tries++ {
		waitLeft := max(wait-time.Since(start), 0)
		if wait > 0 {
			body["wait_ms"] = waitLeft.Milliseconds()
		}
		node := c.node.Load()
		// A paused node never responds, so the timeout leaves time for the other nodes.
		result, err := c.post(ctx, c.Endpoints[node%uint64(len(c.Endpoints))]+path, body, waitLeft+c.TTL/6)
		pause := rand.N(20 * time.Millisecond << min(tries, 4))
		var problem *Problem
		switch {
		case err == nil:
			return result, nil
		case !errors.As(err, &problem): // no node has responded
		case problem.RetryAfterMs != nil:
			pause += time.Duration(*problem.RetryAfterMs) * time.Millisecond
		case tries > 0 && (problem.Status == 401 || problem.Status == 403): // says nothing about the earlier tries
			return result, fmt.Errorf("%s: %w: %v", path, ErrUnknown, err)
		case problem.Status < 500:
			return result, problem
		}
		c.node.CompareAndSwap(node, node+1)
		select {
		case <-ctx.Done():
			return result, fmt.Errorf("%s: %w: %w (last try: %v)", path, ErrUnknown, ctx.Err(), err)
		case <-time.After(pause):
		}
	}
}

func (c *Client) post(ctx context.Context, url string, body fields, timeout time.Duration) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	result := response{sentAt: time.Now()}
	data, err := json.Marshal(body)
	if err != nil {
		return result, err
	}
	request, err := http.NewRequestWithContext(ctx, "POST", url, bytes.NewReader(data))
	if err != nil {
		return result, err
	}
	request.Header.Set("Content-Type", "application/json")
	reply, err := c.HTTP.Do(request)
	if err != nil {
		return result, err
	}
	defer reply.Body.Close()
	if reply.StatusCode/100 == 2 {
		err = json.NewDecoder(reply.Body).Decode(&result)
		return result, err
	}
	problem := &Problem{Status: reply.StatusCode}
	if json.NewDecoder(reply.Body).Decode(problem) != nil || problem.Code == "" {
		return result, fmt.Errorf("a proxy responded with %s", reply.Status)
	}
	return result, problem
}
