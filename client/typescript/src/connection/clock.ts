// A monotonic clock that counts suspension on Linux, where `performance.now()` alone does not.

import { uptime } from "node:os";

/** The longest time that `setTimeout` accepts. */
export const TIMER_MS_MAX = 2 ** 31 - 1;
/** A suspension moves the wall clock against `performance.now()`. `uptime()` reads a file, so only such a move prompts a check. */
const WALL_MOVE_MS_MIN = 2;
/** The time after which a check is due anyway, in case the wall clock was set back by just the length of a suspension. */
const CHECK_INTERVAL_MS = 100;
const CAN_CHECK = process.platform === "linux";
/** Above the 10 ms resolution of `uptime()`. */
const SUSPENSION_MS_MIN = 50;

// Both differences are taken in the order in which a pause between the two readings cannot look like a suspension.
const bootedAt = performance.now() - uptime() * 1000;
let checkedAt = -Infinity;
let wallOffsetMs = 0;
let suspendedMs = 0;

/** Return the time in milliseconds since an arbitrary start. */
export function now(): number {
  const time = performance.now();
  if (!CAN_CHECK) return time;
  const offsetMs = Date.now() - time;
  const hasWallMoved = Math.abs(offsetMs - wallOffsetMs) > WALL_MOVE_MS_MIN;
  if (!hasWallMoved && time < checkedAt + CHECK_INTERVAL_MS) return time + suspendedMs;

  wallOffsetMs = offsetMs;
  const bootTime = bootedAt + uptime() * 1000;
  checkedAt = performance.now();
  if (bootTime - checkedAt > suspendedMs + SUSPENSION_MS_MIN) suspendedMs = bootTime - checkedAt;
  return checkedAt + suspendedMs;
}
