// Keeps a request's `AsyncLocalStorage` stores out of the work that serves all requests.

import { AsyncResource } from "node:async_hooks";

/** Run `work` in the context in which this module was loaded. The inner scope confines an `enterWith`. */
export const runDetached = AsyncResource.bind(<T>(work: () => T): T =>
  new AsyncResource("Holdfast").runInAsyncScope(work),
);
