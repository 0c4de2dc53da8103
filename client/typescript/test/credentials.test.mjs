// The encodings of the files that the environment names. No client here sends a request.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { followEnvironmentTls, followEnvironmentToken } from "../dist/connection/credentials.js";

function nameFile(context, variable, content) {
  const folder = mkdtempSync(join(tmpdir(), "holdfast-"));
  process.env[variable] = join(folder, "credential");
  writeFileSync(process.env[variable], content);
  context.after(() => {
    delete process.env[variable];
    rmSync(folder, { recursive: true });
  });
}

test("a token loses its byte-order mark", (context) => {
  nameFile(context, "HOLDFAST_BEARER_FILE", "\ufeffholdfast_1");
  assert.equal(followEnvironmentToken()(), "holdfast_1");
});

for (const [name, content] of [
  ["UTF-16", Buffer.from("\ufeffholdfast_1", "utf16le")],
  ["UTF-16 without a byte-order mark", Buffer.from("holdfast_1", "utf16le")],
  ["Latin-1", Buffer.from("schlüssel", "latin1")],
]) {
  test(`a token in ${name} is refused with the name of its file`, (context) => {
    nameFile(context, "HOLDFAST_BEARER_FILE", content);
    assert.throws(followEnvironmentToken(), /credential' is not UTF-8 text; save it as UTF-8/);
  });
}

test("a PEM file may have Latin-1 around its blocks, but may not be UTF-16", (context) => {
  const text = "friendlyName: Zürich\n-----BEGIN CERTIFICATE-----\n";
  nameFile(context, "HOLDFAST_CA_FILE", Buffer.from(text, "latin1"));
  assert.match(followEnvironmentTls()().ca, /\n-----BEGIN CERTIFICATE-----\n$/);
  writeFileSync(process.env.HOLDFAST_CA_FILE, Buffer.from(text, "utf16le"));
  assert.throws(followEnvironmentTls(), /HOLDFAST_CA_FILE: .* save it as UTF-8/);
});
