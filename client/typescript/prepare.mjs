// Builds `dist` whenever npm installs or packs this folder. If another project depends on the folder by its path, npm does not
// install the TypeScript compiler, so this script does.

import { execSync } from "node:child_process";
import { existsSync, rmSync, writeFileSync } from "node:fs";

// Settings of the calling npm, such as `--global` or `--dry-run`, must not reach the npm commands that this script runs.
const CALLERS_SETTING = /^npm_config_(global|location|prefix|local_prefix|dry_run|workspaces?)$/i;
const env = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !CALLERS_SETTING.test(name)),
);
// Send all output to standard error, because `npm pack` prints the archive's name on standard output.
const run = (command) => execSync(command, { env, stdio: ["ignore", 2, 2] });

if (!existsSync("node_modules/typescript"))
  run("npm ci --ignore-scripts --include=dev --no-audit --no-fund");
rmSync("dist", { recursive: true, force: true });
run("node node_modules/typescript/bin/tsc");
// A bundle in ES module format cannot call `require`. So there is a second build, which bundlers select by the export condition `module`.
run(
  "node node_modules/typescript/bin/tsc --module esnext --moduleResolution bundler --declaration false --noCheck --outDir dist/esm",
);
writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
