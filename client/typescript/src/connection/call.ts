// What a caller wants from an acquire.

import type { OnceAttempt } from "../wire.js";

export interface AcquireCall {
  /** The keys, which are granted together. With an `attempt`, the first is the work's own key, and the rest are its `lock` keys. */
  keys: readonly string[];
  /** How long to wait if a key is held. */
  waitMs: number;
  /** Whether `waitMs` is the default of `once` or `payment`, which the client may extend, and not the caller's choice. */
  hasDefaultWait?: boolean;
  signal?: AbortSignal;
  /** The call's priority in the client's queue (`RANK`). By default, it depends on the locks under which the call is made. */
  rank?: number;
  /** Set by `once` and `payment`: the work that the cluster records under the first key. */
  attempt?: OnceAttempt;
}
