// Scripted nodes on loopback.

import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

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

/** Start a node that answers as `script` says, and otherwise with success. It emits each path. */
export async function startNode(t, script = {}) {
  const requests = [];
  const server = createServer(async (request, response) => {
    const [path, body] = [request.url.slice("/v1/".length), await json(request)];
    requests.push({ path, ...body });
    server.emit(path, body);
    const answer = (await (script[path] ?? HEALTHY[path])?.(body, request)) ?? {
      remaining_ms: 10_000,
    };
    response.writeHead(answer.status ?? 200).end(answer.page ?? JSON.stringify(answer));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const stop = () => server.close().closeAllConnections();
  t.after(stop);
  const received = (path) => requests.filter((each) => each.path === path);
  return { url: `http://127.0.0.1:${server.address().port}`, server, received, stop };
}
