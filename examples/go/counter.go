package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"
)

// ErrStale means that the counter has seen a later holder of the lock. That holder did its own work, not this
// attempt's, so stop this attempt and take the lock again. With a queue, deliver the message again.
var ErrStale = errors.New("the fence is stale")

// updateCounter changes the number in a file, unless the file has seen a higher fence. The file stands for a database row:
//
//	UPDATE counters SET value = $1, fence = $2 WHERE id = $3 AND fence <= $2
func updateCounter(path string, fence int64, change func(int64) int64) (int64, error) {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	// The comparison and the write must be one atomic step.
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX); err != nil {
		return 0, err
	}
	var highest, value int64
	if _, err := fmt.Fscan(file, &highest, &value); err != nil && err != io.EOF {
		return 0, err
	}
	if fence < highest {
		return 0, fmt.Errorf("%w: %d is below %d", ErrStale, fence, highest)
	}
	value = change(value)
	_, err = file.WriteAt(fmt.Appendf(nil, "%20d %20d\n", fence, value), 0)
	return value, err
}
