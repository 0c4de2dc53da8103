// Usage: node secured.mjs ENDPOINTS, in a folder with the credentials. Prints how an acquire ends with each.

import { subscribe } from "node:diagnostics_channel";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import https from "node:https";
import { connect } from "holdfast-locks";

const [ca, cert, unknownCert, token] = ["ca.pem", "worker.pem", "earlier.pem", "token"].map((name) => readFileSync(name, "utf8"));
const outcomes = {};

async function tryAcquire(name, prefix, options) {
  const hf = connect(process.argv[2], options);
  outcomes[name] = await hf.acquireLock(`${prefix}/${name}`).catch((error) => error.code ?? error.name);
}

await tryAcquire("token", "token", { token, tls: { ca } });
await tryAcquire("certificate", "certificate", { tls: { ca, cert, key: cert } });
await tryAcquire("other prefix", "certificate", { token: () => token, tls: { ca } });
await tryAcquire("no credential", "token", { tls: { ca } });
await tryAcquire("unknown authority", "token", { token });
Object.assign(process.env, { HOLDFAST_CA_FILE: "ca.pem", HOLDFAST_BEARER_FILE: "token" });
await tryAcquire("token file", "token");
Object.assign(process.env, { HOLDFAST_CERTIFICATE_FILE: "worker.pem", HOLDFAST_BEARER_FILE: "" });
await tryAcquire("certificate file", "certificate");
Object.assign(process.env, { HOLDFAST_CERTIFICATE_FILE: "earlier.pem" });
const renewing = connect(process.argv[2], { ttlMs: 600_000 });
const acquire = () => renewing.acquireLock("certificate/renewed").catch((error) => error.code ?? error.name);
outcomes["earlier certificate"] = await acquire();
const folder = process.cwd();
process.chdir("..");
copyFileSync(`${folder}/worker.pem`, `${folder}/earlier.pem`);
const limit = AbortSignal.timeout(20_000);
while ((outcomes["renewed certificate"] = await acquire()) !== true && !limit.aborted);

// Calls at the same time need new connections, and each of those reads the files. A busy client would use its stream instead.
process.chdir(folder);
const quiet = connect(process.argv[2], { ttlMs: 600_000 });
await quiet.acquireLock("certificate/quiet");
const warnings = [];
process.on("warning", ({ message }) => warnings.push(message));
writeFileSync(`${folder}/ca.pem`, ca.slice(0, 200));
const keys = Array.from({ length: 8 }, (_, number) => `certificate/${number}`);
outcomes["half-written authority"] = (await Promise.all(keys.map((key) => quiet.acquireLock(key)))).every(Boolean);
outcomes["warnings"] = warnings.filter((each) => each.includes("cut off")).length;

// A stream has the credentials of its handshake.
let streams = 0;
subscribe("undici:websocket:open", () => streams++);
const runCycle = (hf, key) => hf.withLock(key, () => true).catch((error) => error.code ?? error.name);
async function openStream(prefix, options) {
  const [hf, before] = [connect(process.argv[2], options), streams];
  while (streams === before) await hf.withLock(`${prefix}/busy`, () => {});
  await hf.withLock(`${prefix}/busy`, () => {});
  outcomes[`stream with a ${prefix}`] = [await runCycle(hf, `${prefix}/busy`), await runCycle(hf, "other/busy")];
  return hf;
}
let identity = cert;
await openStream("token", { token, tls: { ca } });
const streaming = await openStream("certificate", { tls: () => ({ ca, cert: identity, key: identity }) });
identity = unknownCert;
// The change is noticed within a second. A refusal leaves no lock whose release could be refused.
let refusal;
while ((refusal = await runCycle(streaming, "other/busy")) === "forbidden");
outcomes["stream after a change of certificate"] = refusal;

// The standby thread needs the credentials too. Only it renews here, and at once, because the clock jumps as the session opens.
const [ttlMs, readClock, { request }] = [600_000, performance.now.bind(performance), https];
const jump = () => (performance.now = () => readClock() + ttlMs / 2);
https.request = (options) => {
  const sent = request(options);
  if (options.path === "/v1/sessions/renew") sent.end = () => {};
  return sent.on("response", (response) => response.on("end", jump));
};
const blocked = connect(process.argv[2], { ttlMs, timeoutMs: ttlMs, token, tls: { ca: Buffer.from(ca) } });
outcomes["blocked event loop"] = await blocked.withLock("token/blocked", ({ remainingMs }) => {
  for (let count = 0; count < 6_000 && remainingMs() < ttlMs / 2; count++)
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
  return remainingMs() > ttlMs / 2;
});
console.log(JSON.stringify(outcomes));
