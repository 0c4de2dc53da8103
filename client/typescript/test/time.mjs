// Virtual time for a client that uses real sockets. Importing this file replaces the process's clock and timers.
//
// Time stands still while a request or a response is in transit, and otherwise jumps to the next timer. So a test has the
// same timeline on a machine of any speed.

import { AsyncResource } from "node:async_hooks";
import http from "node:http";
import { afterEach } from "node:test";
import timerPromises from "node:timers/promises";

/** Identifies a request of the event loop. The standby thread, which has real timers, does not send it. */
export const REQUEST_HEADER = "x-test-request";
const TEST_MS_MAX = 3_600_000;

// Ahead of the real clock, which would otherwise count as a suspension.
let clock = 1e9;
let startedAt = clock;
let requestCount = 0;
let nextStep;
const timers = new Set();
const openRequests = new Set();
/** The requests in transit, and whatever else stops the time. */
const awaited = new Set();

function fireNextTimer() {
  let next;
  for (const each of timers) if (!next || each.at < next.at) next = each;
  if (!next || (next.at > clock && awaited.size > 0)) return;
  timers.delete(next);
  clock = Math.max(clock, next.at);
  if (clock > startedAt + TEST_MS_MAX) throw new Error("the test has hung for a virtual hour");
  scheduleStep();
  next.callback();
}

function scheduleStep() {
  nextStep ??= setImmediate(() => ((nextStep = undefined), fireNextTimer()));
}

performance.now = () => clock;
globalThis.clearTimeout = (timer) => void timers.delete(timer);
globalThis.setTimeout = (callback, ms) => {
  const refresh = () => ((timer.at = clock + ms), timers.add(timer), scheduleStep(), timer);
  const timer = { callback: AsyncResource.bind(callback), refresh, unref: () => timer };
  return refresh();
};
timerPromises.setTimeout = (ms, value, { signal } = {}) =>
  new Promise((resolve, reject) =>
    setTimeout(() => (signal?.aborted ? reject(signal.reason) : resolve(value)), ms),
  );

const { request: sendRequest } = http;
http.request = (...args) => {
  const id = String(++requestCount);
  const sent = sendRequest(...args).setHeader(REQUEST_HEADER, id);
  openRequests.add(id);
  awaited.add(id);
  return sent.once("close", () => (openRequests.delete(id), setInTransit(id, false)));
};

// The clients that a test has left open stop here.
afterEach(() => {
  for (const each of [timers, openRequests, awaited]) each.clear();
  startedAt = clock;
});

/** Say whether the request `id` is in transit, or rests at a node. */
export function setInTransit(id, isInTransit) {
  if (isInTransit && openRequests.has(id)) awaited.add(id);
  else awaited.delete(id);
  scheduleStep();
}

/** Let the time run on while the request that is being made waits for `promise`. */
export async function restNewestRequest(promise) {
  const id = String(requestCount);
  queueMicrotask(() => setInTransit(id, false));
  await promise;
  setInTransit(id, true);
}

/** Stop the time until `promise`, which depends on no virtual timer, has settled. */
export function stopTimeFor(promise) {
  awaited.add(promise);
  return promise.finally(() => (awaited.delete(promise), scheduleStep()));
}

/** Move the clock as synchronous work does: the timers that fall due fire afterwards, before any response is read. */
export function block(ms) {
  clock += ms;
  for (const each of timers) if (each.at <= clock) setImmediate(fireNextTimer);
}

export const [sleep, request] = [timerPromises.setTimeout, http.request];
