// The clock of leases, on a machine whose clocks the test moves.

import assert from "node:assert/strict";
import os from "node:os";
import { test } from "node:test";

const machine = { monotonic: 1_000, boot: 5_000, wall: 1e12, uptimeReads: 0 };
Object.defineProperty(process, "platform", { value: "linux" });
performance.now = () => machine.monotonic;
Date.now = () => machine.wall;
os.uptime = () => (machine.uptimeReads++, machine.boot / 1_000);
const { now } = await import("../dist/connection/clock.js");

/** Move the machine's clocks, and return by how much `now` has moved. */
function move({ monotonic = 0, boot = monotonic, wall = boot }) {
  const before = now();
  machine.monotonic += monotonic;
  machine.boot += boot;
  machine.wall += wall;
  return Math.round(now() - before);
}

test("a suspension counts at once", () => {
  assert.equal(move({ boot: 60_000 }), 60_000);
});

test("a step of the wall clock does not count", () => {
  assert.deepEqual([move({ wall: 60_000 }), move({ wall: -90_000 })], [0, 0]);
});

test("a suspension counts while the wall clock stands still, as under a test's fake Date", () => {
  assert.equal(move({ monotonic: 3, boot: 60_003, wall: 0 }), 60_003);
});

test("a suspension that the wall clock hides counts within 100 ms", () => {
  assert.equal(move({ monotonic: 100, boot: 60_100, wall: 100 }), 60_100);
});

test("the uptime is not read while the clocks agree", () => {
  move({ monotonic: 100 });
  const reads = machine.uptimeReads;
  assert.deepEqual([move({ monotonic: 50 }), machine.uptimeReads], [50, reads]);
});
