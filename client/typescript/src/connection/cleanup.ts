// A *cleanup* is a request that gives something back: the release of a hold, or the cancel of an acquire.
//
// It must get through, because the session's renewals would keep the lock for ever. But it must not fail its caller, whose
// work is over. So the caller waits for a limited time, and after that the request is repeated in the background.

import { setTimeout as sleep } from "node:timers/promises";
import { isHoldGone } from "../wire.js";
import type { Lease } from "./lease.js";
import { RANK } from "./places.js";
import type { Response } from "./request.js";
import type { PostOptions, Transport } from "./transport.js";

const RETRY_PAUSE_MS = 200;

/** How a cleanup is sent while its caller waits. With a `timeoutMs` of 0, it is sent only in the background. */
export interface Foreground {
  timeoutMs: number;
  /** Whether the request is sent without queuing for a place. */
  isAdmitted: boolean;
}

/** Gets the final response of a cleanup as soon as it arrives, or undefined if the lease ends first. */
export type OnCleanupEnd = (response: Response<unknown> | undefined) => void;

export class Cleanup {
  constructor(
    private readonly transport: Transport,
    private readonly path: "locks/release" | "locks/cancel",
    private body: object,
  ) {}

  /** Send the request, and return its response if that is final: a success, or the news that the hold is gone. Never throws. */
  async send(options: PostOptions): Promise<Response<unknown> | undefined> {
    const response = await this.transport
      .post(this.path, () => this.body, { rank: RANK.finishing, ...options })
      .catch(() => undefined);
    if (!response) return undefined;
    const { problem } = response;
    if (!problem || isHoldGone(problem)) return response;
    // An older cluster, below format level 8, refuses a release that names its error.
    if (problem.code === "conflict") this.body = { ...this.body, error: undefined };
    return undefined;
  }

  /** Repeat the request in the background, and return its final response, or undefined if `lease` ends first. */
  async repeatDuring(lease: Lease): Promise<Response<unknown> | undefined> {
    while (lease.remainingMs() > 0) {
      const response = await this.send({ signals: [lease.signal], isBackground: true });
      // The requests before this one may have taken effect.
      if (response) return { ...response, mayHaveActed: true };
      await sleep(RETRY_PAUSE_MS, undefined, { ref: false });
    }
    return undefined;
  }
}
