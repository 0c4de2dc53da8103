// Scripted nodes on loopback, in virtual time.

import { once } from "node:events";
import { createServer } from "node:http";
import { decode, encode } from "@msgpack/msgpack";
import { WebSocketServer } from "ws";
import { connect } from "../dist/index.mjs";
import { range } from "./kit.mjs";
import { IS_STREAM_FORCED, REQUEST_HEADER, setInTransit, sleep, stopTimeFor } from "./time.mjs";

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

/** The path of each kind of entry on a stream, and its fields (docs/reference/stream.md). */
const ENTRIES = {
  4: [
    "locks/acquire",
    "session",
    "request_id",
    "keys",
    "wait_ms",
    "settled",
    "owner",
    "context",
    "mode",
    "limit",
  ],
  5: ["locks/release", "session", "token", "outcome", "error"],
  7: ["locks/complete", "session", "token", "result", "retain_ms"],
  17: ["locks/mark", "session", "token", "mark", "check_after_ms", "note"],
};
const GREETING = {
  version: 1,
  window: 16_384,
  frame_operations_max: 512,
  frame_bytes_max: 2 ** 18,
};

/** Serve the stream of `handshake`, and add the entries of each of its frames to `frames`. */
function serveStream(webSocket, handshake, { script, decide, frames }) {
  const send = (...entries) => webSocket.send(encode(entries));
  let namedLeader;
  const pushLeader = () => {
    const hint = script.hint?.();
    if (hint && hint !== namedLeader) send([15, 0, "leader", hint]);
    namedLeader = hint;
  };
  const respond = async ([kind, call, ...values]) => {
    const [path, ...names] = ENTRIES[kind];
    const fields = names.map((name, index) => [name, values[index]]);
    const body = Object.fromEntries(fields.filter(([, value]) => (value ?? null) !== null));
    const id = `${handshake.headers[REQUEST_HEADER]}/${call}`;
    const answer = await decide(id, path, body, handshake);
    pushLeader();
    if (answer.page) webSocket.send(answer.page);
    else if (answer.status) send([9, call, answer.status, answer]);
    else send(kind === 4 ? [4, call, answer.token, 0, answer.fence, 0, [null]] : [kind, call]);
  };
  send([0, 0, { ...GREETING, ...script.greeting }]);
  pushLeader();
  webSocket.on("message", (frame) => {
    frames.push(decode(frame));
    frames.at(-1).forEach(respond);
  });
}

/**
 * Start a node that answers as `script` says, and otherwise with success. It emits each path, and names `script.hint()` as the leader.
 *
 * Without `script.greeting` or TEST_STREAM, it takes the handshake of a stream for a plain request, as some proxies do.
 */
export async function startNode(t, script = {}) {
  const [requests, frames, resting] = [[], [], new Set()];
  const decide = async (id, path, body, request) => {
    requests.push({ path, ...body });
    server.emit(path, body);
    resting.add(id);
    setInTransit(id, false);
    const answer = await (script[path] ?? HEALTHY[path])?.(body, request);
    resting.delete(id);
    setInTransit(id, true);
    return answer ?? { remaining_ms: 10_000 };
  };
  const respond = async (request, response, body) => {
    const [path, id] = [request.url.slice("/v1/".length), request.headers[REQUEST_HEADER]];
    if (!id) return void response.destroy(); // from the standby thread
    const answer = await decide(id, path, body, request);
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
  const streams = new WebSocketServer(
    script.greeting || IS_STREAM_FORCED ? { server } : { noServer: true },
  ).on("connection", (...stream) => serveStream(...stream, { script, decide, frames }));
  await stopTimeFor(once(server.listen(0, "127.0.0.1"), "listening"));
  const stop = () => {
    for (const id of resting) setInTransit(id, true);
    server.close().closeAllConnections();
    for (const each of streams.clients) each.terminate();
  };
  t.after(stop);
  const received = (path) => requests.filter((each) => each.path === path);
  return {
    url: `http://127.0.0.1:${server.address().port}`,
    server,
    streams,
    frames,
    received,
    stop,
  };
}

/** The value of `Math.random` with which a client tries the nodes in the order of its URLs, and chooses its longest delays. */
export const IN_ORDER = 0.999_999;

/** Start `size` nodes, of which `cluster.leader` leads. A test may change that, each node's `script`, and `cluster.random`. */
export async function startCluster(t, leader, size = 3, shared = {}) {
  const cluster = { leader, nodes: [], random: IN_ORDER };
  t.mock.method(Math, "random", () => cluster.random);
  for (let index = 0; index < size; index++) {
    const script = {
      ...shared,
      hint: () => cluster.leader !== index && cluster.nodes[cluster.leader].url,
      cluster: () => ({
        node: `n${index}`,
        leader: `n${cluster.leader}`,
        nodes: cluster.urls.map((http) => ({ http })),
      }),
      "sessions/renew": () => ({ remaining_ms: cluster.ttlMs }),
    };
    cluster.nodes.push({ ...(await startNode(t, script)), script });
  }
  cluster.urls = cluster.nodes.map((each) => each.url);
  cluster.count = (path) => cluster.nodes.map((each) => each.received(path).length);
  /** Take a lock, let the check before a move end, and return the nodes that got the acquire. */
  cluster.cycle = async (hf) => {
    const before = cluster.count("locks/acquire");
    await hf.withLock("k", () => {});
    await sleep(1);
    const after = cluster.count("locks/acquire");
    return range(size, (index) => index).filter((index) => after[index] > before[index]);
  };
  /** Return a quiet client `hf`, and the `lock` that it holds. */
  cluster.hold = async (ttlMs = 10_000, options = {}) => {
    cluster.ttlMs = ttlMs;
    const hf = connect(cluster.urls, { ttlMs, ...options });
    return { hf, lock: await hf.tryLock("held") };
  };
  return cluster;
}
