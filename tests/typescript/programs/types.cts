// A CommonJS program with types. It prints whether both module systems share the client's classes.

import holdfast = require("holdfast-locks");

export async function checkTypes(hf: holdfast.Client): Promise<number> {
  const double = hf.once("a/{id}", async ({ id }: { id: number }) => id * 2, {
    recover: async ({ id }) => (id ? id : holdfast.NOT_DONE),
  });
  // @ts-expect-error: the argument has another type.
  await double({ id: "1" });
  // @ts-expect-error: settle may find nothing.
  const settled: number = await hf.settle(double, { id: 1 });
  // @ts-expect-error: recover must return the result or NOT_DONE.
  hf.once("b", async () => 1, { recover: async () => undefined });
  // @ts-expect-error: there is no such option.
  await hf.acquireLock("c", { wait: 1 });
  await hf.reconcile([double]);
  return settled + (await double({ id: 1 })) + (await hf.withLock("c", async ({ fence }) => fence));
}

import("holdfast-locks").then((loaded) => console.log(loaded.LockLost === holdfast.LockLost));
