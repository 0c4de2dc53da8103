// Is bundled by a test. Prints a refusal's name, and whether it has the class of `import` and of `require`. A warning is printed too.

import { connect, NotAcquired } from "holdfast-locks";
import required from "./required.cjs";

process.on("warning", console.log);
const hf = connect(undefined, { ttlMs: 600_000 });
hf.withLock("bundled", () => hf.withLock("bundled", () => {})).catch((error) => {
  console.log(error.name, error instanceof NotAcquired, error instanceof required.NotAcquired);
  return hf.close();
});
