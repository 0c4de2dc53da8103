package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"sync"
	"time"
)

// ErrLost means that another worker may have the lock, so this attempt must stop. With a queue, deliver the message again.
var ErrLost = errors.New("the lock is lost")

// Lock is one hold of an exclusive lock.
type Lock struct {
	Fence    int64 // send it with every write
	session  string
	mutex    sync.Mutex
	deadline time.Time
	lost     error
}

// WithLock waits up to `wait` for the lock of `key`, runs `work`, and releases the lock. A loss cancels the work's context.
//
// Each call has its own session, which is renewed only during the work. So an acquire or a release whose outcome
// stays unknown blocks the key for one TTL, and not for ever.
func (c *Client) WithLock(ctx context.Context, key string, wait time.Duration, work func(context.Context, *Lock) error) error {
	id := make([]byte, 16)
	if _, err := rand.Read(id); err != nil {
		return err
	}
	session := hex.EncodeToString(id)
	acquire := fields{"key": key, "session": session, "request_id": 1, "ttl_ms": c.TTL.Milliseconds()}
	grant, err := c.call(ctx, "/v1/locks/acquire", acquire, wait, time.Now().Add(wait+c.TTL))
	if err != nil {
		return err
	}
	lock := &Lock{Fence: grant.Fence, session: session}
	// The wait may have been longer than the TTL, so the first deadline comes from a renewal.
	if err := c.renew(context.WithoutCancel(ctx), lock, time.Now().Add(c.TTL)); err != nil {
		return err
	}
	workErr := c.runWithRenewals(ctx, lock, work)
	if err := lock.Err(); err != nil {
		return errors.Join(workErr, err)
	}
	release := fields{"session": session, "token": grant.Token}
	if workErr != nil {
		release["outcome"] = "failed"
	}
	_, err = c.call(context.WithoutCancel(ctx), "/v1/locks/release", release, 0, time.Now().Add(c.TTL))
	if problem := (*Problem)(nil); errors.As(err, &problem) && problem.Code == "not_held" {
		err = fmt.Errorf("%w: %v", ErrLost, err)
	}
	return errors.Join(workErr, err)
}

// runWithRenewals renews the lease until the work returns, even if ctx ends first.
func (c *Client) runWithRenewals(ctx context.Context, lock *Lock, work func(context.Context, *Lock) error) error {
	renewals, stopRenewals := context.WithCancel(context.WithoutCancel(ctx))
	defer stopRenewals()
	ctx, stopWork := context.WithCancelCause(ctx)
	defer stopWork(nil)
	go func() {
		for { // only this goroutine changes the deadline now, so it can read it without the mutex
			select {
			case <-renewals.Done():
				return
			case <-time.After(time.Until(lock.deadline) - c.TTL*2/3):
			}
			if lock.Err() != nil || c.renew(renewals, lock, lock.deadline) != nil {
				stopWork(lock.Err())
				return
			}
		}
	}()
	return work(ctx, lock)
}

// renew extends the lock's deadline, or else marks the lock as lost.
func (c *Client) renew(ctx context.Context, lock *Lock, until time.Time) error {
	renewal, err := c.call(ctx, "/v1/sessions/renew", fields{"session": lock.session}, 0, until)
	lock.mutex.Lock()
	defer lock.mutex.Unlock()
	switch {
	case ctx.Err() != nil: // the work has returned
		return ctx.Err()
	case err != nil:
		lock.lost = fmt.Errorf("%w: %v", ErrLost, err)
	case len(renewal.Forced) > 0:
		lock.lost = fmt.Errorf("%w: an operator ended the hold", ErrLost)
	case lock.deadline.IsZero() || lock.check() == nil: // a late response revives no passed deadline
		lock.deadline = renewal.sentAt.Add(time.Duration(renewal.RemainingMs*99/100-10) * time.Millisecond)
	}
	return lock.check()
}

// Err returns nil while the lock is held, and an ErrLost from then on. Call it before each step that has no fence.
func (l *Lock) Err() error {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.check()
}

func (l *Lock) check() error {
	// Go's monotonic clock can stop during a suspend, and the wall clock, which Round(0) selects, can be set back. Ask both.
	if now := time.Now(); l.lost == nil && (now.After(l.deadline) || now.Round(0).After(l.deadline)) {
		l.lost = fmt.Errorf("%w: its deadline has passed", ErrLost)
	}
	return l.lost
}
