// Builds `dist` whenever npm installs or packs this folder. npm installs no compiler for a folder that another project names.

import { execSync } from "node:child_process";
import { existsSync, rmSync, writeFileSync } from "node:fs";

// The settings of the calling npm, such as `--global` or `--dry-run`, are not meant for this folder.
const CALLERS_SETTING = /^npm_config_(global|location|prefix|local_prefix|dry_run|workspaces?)$/i;
const env = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !CALLERS_SETTING.test(name)),
);
// Standard output belongs to `npm pack`, which prints the archive's name there.
const run = (command) => execSync(command, { env, stdio: ["ignore", 2, 2] });

if (!existsSync("node_modules/typescript"))
  run("npm ci --ignore-scripts --include=dev --no-audit --no-fund");
rmSync("dist", { recursive: true, force: true });
run("node node_modules/typescript/bin/tsc");
// An ES module bundle has no `require`. So bundlers get this build, for both `import` and `require`, by the condition `module`.
run(
  "node node_modules/typescript/bin/tsc --module es2022 --moduleResolution bundler --declaration false --noCheck --outDir dist/esm",
);
writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
