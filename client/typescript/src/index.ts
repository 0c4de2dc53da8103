// The public API.

export { Client, connect } from "./client.js";
export type { ClientOptions, LockOptions } from "./client.js";
export {
  AlreadyDone,
  ClientClosed,
  ClusterReplaced,
  HoldfastError,
  InDoubt,
  LockLost,
  NotAcquired,
  PayloadMismatch,
  Pending,
  Refused,
  ResultNotReadable,
  ResultNotStorable,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
} from "./errors.js";
export type { Attempt, Grant } from "./grant.js";
export { NOT_DONE } from "./once.js";
export type { CallOptions, OnceFunction, OnceOptions } from "./once.js";
export type { KeyOutcome, ReconciledKey, ReconcileOptions } from "./reconcile.js";
export type { TlsOptions } from "./transport.js";
export { Decimal, Duration, Float, IsoTime } from "./values.js";
