// The public API.
//
// Mistakes to avoid, anywhere in this client:
// * Changing a rule of `once`, `payment`, readers, the admission or the reconciler in TypeScript only. The Python client has the
//   same rules, and workers of both languages share keys. Change both, docs/reference/once-protocol.md and its vectors together.
// * Loading a file of this package at run time, or relying on the name that JavaScript infers for a class. Users bundle and
//   minify the client, which drops such a file and changes such a name.

export { Client, connect } from "./client.js";
export type { ClientOptions, LockOptions } from "./client.js";
export {
  AlreadyDone,
  ClientClosed,
  ClusterReplaced,
  Deadlock,
  HoldfastError,
  InDoubt,
  isTryAgain,
  LockLost,
  NotAcquired,
  PayloadMismatch,
  Pending,
  RecordsLost,
  Refused,
  ResultNotReadable,
  ResultNotStorable,
  Sealed,
  UnknownOutcome,
  Unreachable,
  Unsuitable,
} from "./errors.js";
export type { TlsOptions } from "./connection/credentials.js";
export type { Attempt, Grant, Lock, Permit, PermitLock, SharedFence } from "./grant.js";
export { done, NOT_DONE } from "./once.js";
export type { CallOptions, Done, OnceFunction, OnceOptions } from "./once.js";
export { UNKNOWN } from "./payments/outcomes.js";
export type {
  Decision,
  Declined,
  Outcome,
  Paid,
  Processing,
  Reversed,
} from "./payments/outcomes.js";
export type { PaymentFunction, PaymentOptions } from "./payments/payment.js";
export type {
  KeepReconcilingOptions,
  ReconciledKey,
  ReconcileOptions,
} from "./reconcile/lookup.js";
export type { KeyOutcome } from "./reconcile/verdict.js";
export { Decimal, Duration, Float, IsoTime } from "./values.js";
