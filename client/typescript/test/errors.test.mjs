// Which errors mean that another delivery is safe. tests/client/test_errors.py has the same table for Python.

import assert from "node:assert/strict";
import { test } from "node:test";
import { errorFromProblem } from "../dist/errors.js";
import * as holdfast from "../dist/index.mjs";

const IS_TRY_AGAIN = {
  AlreadyDone: false,
  ClientClosed: false,
  ClusterReplaced: true,
  Deadlock: true,
  HoldfastError: false,
  InDoubt: false,
  LockLost: false,
  NotAcquired: true,
  PayloadMismatch: false,
  Pending: false,
  RecordsLost: true,
  Refused: false,
  ResultNotReadable: false,
  ResultNotStorable: false,
  Sealed: true,
  UnknownOutcome: true,
  Unreachable: true,
  Unsuitable: false,
};

test("every exported error is classified", () => {
  const found = Object.entries(holdfast)
    .filter(([, kind]) => kind?.prototype instanceof Error)
    .map(([name, kind]) => [name, holdfast.isTryAgain(Object.create(kind.prototype))]);
  assert.deepEqual(Object.fromEntries(found), IS_TRY_AGAIN);
});

test("a refusal without a class of its own counts only if a limit was reached", () => {
  const judge = (code) => holdfast.isTryAgain(errorFromProblem({ code, detail: "" }, "k"));
  assert.deepEqual(["limit_reached", "bad_request", "forbidden"].map(judge), [true, false, false]);
});

test("nothing counts that is not an error of this client", () => {
  for (const thrown of [undefined, null, new Error("held"), { code: "limit_reached" }])
    assert.equal(holdfast.isTryAgain(thrown), false);
});
