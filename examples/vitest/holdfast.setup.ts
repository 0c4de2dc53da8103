import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";

export default async function startHoldfast() {
  const probes = [createServer().listen(0, "127.0.0.1"), createServer().listen(0, "127.0.0.1")];
  await Promise.all(probes.map((each) => once(each, "listening")));
  const [http, raft] = probes.map((each) => `127.0.0.1:${(each.address() as AddressInfo).port}`);
  await Promise.all(probes.map((each) => once(each.close(), "close")));

  const cwd = await mkdtemp(join(tmpdir(), "holdfast-"));
  const config = { cluster: "test", data_dir: "data", nodes: [{ name: "n1", http, raft }] };
  await writeFile(join(cwd, "cluster.yml"), JSON.stringify(config));
  const up = spawn("holdfast", ["up", "--config", "cluster.yml"], { cwd, stdio: ["ignore", "pipe", "inherit"] });
  await once(up, "spawn"); // throws ENOENT if the command is not on the PATH
  const exited = once(up, "exit");

  for await (const line of createInterface(up.stdout)) {
    if (!line.startsWith("ready:")) continue;
    process.env.HOLDFAST_ENDPOINTS = `http://${http}`;
    return async () => {
      up.kill();
      await exited;
      await rm(cwd, { recursive: true });
    };
  }
  throw new Error(`holdfast up has failed; see its output, and the log in ${cwd}`);
}
