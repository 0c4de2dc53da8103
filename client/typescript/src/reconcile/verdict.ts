// What a reconciler reports about one key.

/** The first four outcomes end the doubt. The others say why the key is still open. */
export type KeyOutcome =
  | "settled"
  | "declined"
  | "reopened"
  | "changed"
  | "young"
  | "backoff"
  | "pending"
  | "missing"
  | "busy"
  | "not_done"
  | "failed"
  | "no_arguments"
  | "review";

/** @internal */
export type Verdict = [outcome: KeyOutcome, detail?: string];
