// Virtual time for a client that uses real sockets. Importing this file replaces the process's clock and timers.
//
// Time stands still while a request or a response is in transit, and otherwise jumps to the next timer. So a test has the
// same timeline on a machine of any speed.
//
// With the variable TEST_STREAM, every client has a stream from its first session on, and not only once it is busy.

import { AsyncResource } from "node:async_hooks";
import http from "node:http";
import { afterEach } from "node:test";
import timerPromises from "node:timers/promises";
import { Request } from "../dist/connection/request.js";
import { Route } from "../dist/connection/route.js";
import { Stream } from "../dist/connection/stream/stream.js";

/** Identifies a request of the event loop. The standby thread, which has real timers, does not send it. */
export const REQUEST_HEADER = "x-test-request";
export const IS_STREAM_FORCED = Boolean(process.env.TEST_STREAM);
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

/** Put the request `id` in transit, and return the function that ends it. */
function beginRequest(id) {
  openRequests.add(id);
  awaited.add(id);
  return () => (openRequests.delete(id), setInTransit(id, false));
}

const { request: sendRequest } = http;
http.request = (...args) => {
  const id = String(++requestCount);
  return sendRequest(...args)
    .setHeader(REQUEST_HEADER, id)
    .once("close", beginRequest(id));
};

/** For each stream, the id of its handshake, the number of its calls, and a promise that it has opened or failed. */
const streams = new WeakMap();
const { open: openStream, trySend } = Stream.prototype;
Stream.prototype.open = function (origin, createRequest) {
  const { promise: settled, resolve } = Promise.withResolvers();
  const awaitGreeting = async (socket) => {
    while (!this.isOpen && !socket.destroyed) await timerPromises.setImmediate();
  };
  let greeted;
  openStream.call(this, origin, () =>
    createRequest()
      .once("upgrade", (_, socket) => (greeted = stopTimeFor(awaitGreeting(socket))))
      .once("close", () => resolve(greeted)),
  );
  streams.set(this, { id: requestCount, calls: 0, settled });
};
// A call on a stream has the id "handshake/number".
Stream.prototype.trySend = function (path, body, end) {
  const exchange = trySend.call(this, path, body, (ending) => (endRequest(), end(ending)));
  if (!exchange) return undefined;
  const [stream, { cancel }] = [streams.get(this), exchange];
  const endRequest = beginRequest(`${stream.id}/${++stream.calls}`);
  exchange.cancel = () => (endRequest(), cancel());
  return exchange;
};

if (IS_STREAM_FORCED) {
  const { run } = Request.prototype;
  Route.prototype.isBusyAt = function (node) {
    return node === this.preferred;
  };
  Request.prototype.run = function () {
    if (this.path !== "sessions") return run.call(this);
    return run.call(this).then(async (response) => {
      await streams.get(this.shared.nodes.openStream(response.node)).settled;
      return response;
    });
  };
}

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
