import { ApiError, NoResponseError, getAnsweredAt, isSilence } from "./api.js";

const NODE_LOAD_SHARE_MAX = 1 / 40; // maximum share of a node's time spent on one poller
const EVERY_MS_MAX = 15_000;
const RETRY_MS = 1000; // retrying an unresponsive node adds no load
const OVERDUE_MS = 1500; // how long a poll may wait, with no answer to any request, before the data counts as stale
const IDLE_AFTER_MS = 60_000; // time without user input after which the page is idle
const IDLE_SLOWDOWN = 3; // an idle page polls this many times less often

let lastInputAt = performance.now();
for (const sign of ["pointermove", "pointerdown", "keydown", "scroll", "visibilitychange"])
  addEventListener(sign, () => (lastInputAt = performance.now()), { passive: true, capture: true });

// Polls the node, one request at a time, while the page is visible.
export class Poller {
  // `load(previous)` fetches the new value; `onUpdate()` is called after each attempt.
  // `everyMsMax` caps the backoff when the node responds slowly.
  constructor(load, everyMs, onUpdate, everyMsMax = EVERY_MS_MAX) {
    Object.assign(this, { load, everyMs, everyMsMax, onUpdate, value: null, at: 0, problem: null, silentFrom: Infinity, requestedAt: 0, tookMs: 0, timer: 0, isStopped: false });
    this.wake = () => document.hidden || this.poll();
    document.addEventListener("visibilitychange", this.wake);
    this.poll();
  }

  // Milliseconds since the current value was requested.
  get age() {
    return performance.now() - this.at;
  }

  // Milliseconds for which the node has been unresponsive; negative while it responds.
  get silentMs() {
    return performance.now() - this.silentFrom;
  }

  // Milliseconds for which the running poll has waited without an answer to any request. Queueing behind others does not count.
  get waitingMs() {
    return this.isLoading ? performance.now() - Math.max(this.requestedAt, getAnsweredAt()) : 0;
  }

  // Whether the node or the store seems to hang. A distant store is always slow, so the last good poll sets the scale.
  get isOverdue() {
    return this.waitingMs > Math.max(OVERDUE_MS, 2 * this.tookMs);
  }

  // Count as unresponsive until the first answer, because the poller that this one replaces got none.
  inheritSilence(previous) {
    Object.assign(this, { problem: previous.problem, silentFrom: Math.min(previous.silentFrom, previous.requestedAt) });
  }

  async poll() {
    clearTimeout(this.timer);
    if (this.isLoading || this.isStopped) return;
    this.isLoading = true;
    const requestedAt = (this.requestedAt = performance.now());
    try {
      const value = await this.load(this.value);
      Object.assign(this, { value, at: requestedAt, tookMs: performance.now() - requestedAt, problem: null, silentFrom: Infinity });
    } catch (problem) {
      this.problem = problem;
      this.silentFrom = isSilence(problem) ? Math.min(this.silentFrom, requestedAt) : Infinity;
      if (!(problem instanceof ApiError || problem instanceof NoResponseError)) reportError(problem);
    }
    this.isLoading = false;
    if (this.isStopped) return;
    this.onUpdate();
    if (!document.hidden) this.timer = setTimeout(() => this.poll(), this.pause(performance.now() - requestedAt));
  }

  // Return the delay before the next poll, given the duration of the last request.
  pause(tookMs) {
    if (this.problem instanceof NoResponseError) return RETRY_MS;
    if (this.silentMs > 0) return this.everyMs; // a store that is back should not look down for long
    const isIdle = performance.now() - lastInputAt > IDLE_AFTER_MS;
    return Math.max(isIdle ? IDLE_SLOWDOWN * this.everyMs : this.everyMs, Math.min(this.everyMsMax, tookMs / NODE_LOAD_SHARE_MAX));
  }

  stop() {
    this.isStopped = true;
    clearTimeout(this.timer);
    document.removeEventListener("visibilitychange", this.wake);
  }
}
