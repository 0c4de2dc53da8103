// Access to the cluster at HOLDFAST_ENDPOINTS. The client's time is virtual, so a slow node causes no hedge and no timeout.

import assert from "node:assert/strict";
import { once } from "node:events";
import { json } from "node:stream/consumers";
import * as holdfast from "../dist/index.mjs";
import { request } from "./time.mjs";

/** Return a client whose lease outlasts the tests, because the cluster's time is real. */
export const connect = () => holdfast.connect(undefined, { ttlMs: 600_000 });

/** Send a request, and return its response. Without a body it is a GET. */
export async function post(path, body) {
  const url = `${process.env.HOLDFAST_ENDPOINTS.split(",")[0]}/v1/${path}`;
  const headers = { "content-type": "application/json" };
  const sent = request(url, { method: body ? "POST" : "GET", headers });
  const [response] = await once(sent.end(JSON.stringify(body)), "response");
  const data = await json(response);
  assert.ok(response.statusCode < 300, JSON.stringify(data));
  return data;
}
