// Scripted nodes on loopback, in virtual time.

import { once } from "node:events";
import { createServer } from "node:http";
import { REQUEST_HEADER, setInTransit, stopTimeFor } from "./time.mjs";

export const SILENT = () => new Promise(() => {});
export const problem = (status, code) => ({
  type: `urn:holdfast:problem:${code}`,
  status,
  code,
  detail: code,
});
export const HEALTHY = {
  sessions: (body) => ({ remaining_ms: body.ttl_ms }),
  "locks/acquire": (body) => ({ token: body.request_id, keys: body.keys, idempotency_key: "i" }),
};

/** Start a node that answers as `script` says, and otherwise with success. It emits each path, and names `script.hint()` as the leader. */
export async function startNode(t, script = {}) {
  const [requests, resting] = [[], new Set()];
  const respond = async (request, response, body) => {
    const [path, id] = [request.url.slice("/v1/".length), request.headers[REQUEST_HEADER]];
    if (!id) return void response.destroy(); // from the standby thread
    requests.push({ path, ...body });
    server.emit(path, body);
    resting.add(id);
    setInTransit(id, false);
    const answer = (await (script[path] ?? HEALTHY[path])?.(body, request)) ?? {
      remaining_ms: 10_000,
    };
    resting.delete(id);
    setInTransit(id, true);
    const hint = script.hint?.();
    if (hint) response.setHeader("Holdfast-Leader", hint);
    response.writeHead(answer.status ?? 200).end(answer.page ?? JSON.stringify(answer));
  };
  // The time after which a server closes an idle connection is real, so there is none.
  const server = createServer({ keepAliveTimeout: 0 }, (request, response) => {
    let text = "";
    request.on("data", (chunk) => (text += chunk));
    request.on("end", () => respond(request, response, JSON.parse(text || "{}")));
  });
  await stopTimeFor(once(server.listen(0, "127.0.0.1"), "listening"));
  const stop = () => {
    for (const id of resting) setInTransit(id, true);
    server.close().closeAllConnections();
  };
  t.after(stop);
  const received = (path) => requests.filter((each) => each.path === path);
  return { url: `http://127.0.0.1:${server.address().port}`, server, received, stop };
}
