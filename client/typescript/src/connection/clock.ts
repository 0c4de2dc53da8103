// A monotonic clock that counts suspension on Linux, where `performance.now()` alone does not.

import { uptime } from "node:os";

/** The longest time that `setTimeout` accepts. */
export const TIMER_MS_MAX = 2 ** 31 - 1;
/** `uptime()` reads a file, so it is consulted at most this often. */
const CHECK_INTERVAL_MS = 2;
/** Above the 10 ms resolution of `uptime()`. */
const SUSPENSION_MS_MIN = 50;

// Both differences are taken in the order in which a pause between the two readings cannot look like a suspension.
const bootedAt = performance.now() - uptime() * 1000;
let checkedAt = 0;
let suspendedMs = 0;

/** Return the time in milliseconds since an arbitrary start. */
export function now(): number {
  if (process.platform === "linux" && performance.now() - checkedAt > CHECK_INTERVAL_MS) {
    const bootTime = bootedAt + uptime() * 1000;
    checkedAt = performance.now();
    if (bootTime - checkedAt > suspendedMs + SUSPENSION_MS_MIN) suspendedMs = bootTime - checkedAt;
  }
  return performance.now() + suspendedMs;
}
