// What the tests on the cluster at HOLDFAST_ENDPOINTS share.

import assert from "node:assert/strict";

export async function post(path, body) {
  const url = `${process.env.HOLDFAST_ENDPOINTS.split(",")[0]}/v1/${path}`;
  const headers = { "content-type": "application/json" };
  const response = await fetch(url, { method: "POST", headers, body: JSON.stringify(body) });
  assert.equal(response.status, 200, await response.clone().text());
  return response.json();
}

/** Return a function that gives the warnings of this test so far, as one text. */
export function watchWarnings(t) {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  return () => mock.calls.map((each) => each.arguments[0]).join("\n");
}
