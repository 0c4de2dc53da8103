// Usage: node secured.mjs ENDPOINTS, in a folder with the credentials. Prints how an acquire ends with each.

import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { connect } from "holdfast-locks";

const [ca, cert, token] = ["ca.pem", "worker.pem", "token"].map((name) => readFileSync(name, "utf8"));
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
const renewing = connect(process.argv[2]);
const acquire = () => renewing.acquireLock("certificate/renewed").catch((error) => error.code ?? error.name);
outcomes["earlier certificate"] = await acquire();
const folder = process.cwd();
process.chdir("..");
copyFileSync(`${folder}/worker.pem`, `${folder}/earlier.pem`);
const limit = AbortSignal.timeout(20_000);
while ((outcomes["renewed certificate"] = await acquire()) !== true && !limit.aborted);

// Calls at the same time need new connections, and each of those reads the files.
const warnings = [];
process.on("warning", ({ message }) => warnings.push(message));
writeFileSync(`${folder}/ca.pem`, ca.slice(0, 200));
const keys = Array.from({ length: 8 }, (_, number) => `certificate/${number}`);
outcomes["half-written authority"] = (await Promise.all(keys.map((key) => renewing.acquireLock(key)))).every(Boolean);
outcomes["warnings"] = warnings.filter((each) => each.includes("cut off")).length;

// Only the standby thread can renew during these steps, so it needs the credentials too.
const blocked = connect(process.argv[2], { ttlMs: 3_000, token, tls: { ca: Buffer.from(ca) } });
outcomes["blocked event loop"] = await blocked.withLock("token/blocked", async () => {
  for (let step = 0; step < 3; step++) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_300);
    await new Promise(setImmediate);
  }
  return true;
});
console.log(JSON.stringify(outcomes));
