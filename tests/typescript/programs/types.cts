// A CommonJS program with types. It prints whether both module systems share the client's classes.

import holdfast = require("holdfast-locks");

export async function checkTypes(hf: holdfast.Client): Promise<number> {
  const double = hf.once("a/{id}", async ({ id }: { id: number }) => id * 2, {
    recover: async ({ id }) => (id ? id : holdfast.NOT_DONE),
    verify: true,
  });
  // @ts-expect-error: the argument has another type.
  await double({ id: "1" });
  // @ts-expect-error: settle may find nothing.
  const settled: number = await hf.settle(double, { id: 1 });
  // @ts-expect-error: recover must return the result or NOT_DONE.
  hf.once("b", async () => 1, { recover: async () => undefined, verify: true });
  // @ts-expect-error: recover needs verify.
  hf.once("b", async () => 1, { recover: async () => 1 });
  // @ts-expect-error: there is nothing to verify with.
  hf.once("b", async () => 1, { verify: true });
  hf.once("b", async () => 1, { recover: () => holdfast.NOT_DONE, verify: "always" });
  // @ts-expect-error: there is no such option.
  await hf.acquireLock("c", { wait: 1 });
  hf.once("d/{id}", async (_: { id: string }) => {}, { recover: async () => holdfast.done(), verify: false });
  // @ts-expect-error: work with a result needs one.
  hf.once("d", async () => 1, { recover: async () => holdfast.done(), verify: false });
  await hf.reconcile([double, checkPaths(hf)]);
  return settled + (await double({ id: 1 })) + (await hf.withLock("c", async ({ fence }) => fence));
}

export async function checkFences(hf: holdfast.Client): Promise<number[]> {
  await using reader = await hf.tryShared("a");
  await using several = await hf.tryShared(["a", "b"]);
  await using permit = await hf.trySemaphore("c", 2);
  if (!reader || !several || !permit) return [];
  // @ts-expect-error: a permit has no fence.
  await hf.withSemaphore("c", 2, ({ fence }) => fence);
  // @ts-expect-error: nor has one that its caller releases.
  permit.fenceFor("c");
  // @ts-expect-error: a permit cannot stand for a lock that has a fence.
  const grant: holdfast.Grant = permit;
  // @ts-expect-error: a semaphore needs its limit.
  await hf.trySemaphore("c");
  // @ts-expect-error: the keys of a reader may have different fences.
  const common: number = several.fence;
  await hf.releaseLock(permit);
  const one = await hf.withShared("a", ({ fence }) => fence);
  return [reader.fence, one, several.fenceFor("b"), permit.limit, grant.token, common];
}

type Order = { id: string; amount: number; customer?: { id: string; cards: { id: string }[] } };

function checkPaths(hf: holdfast.Client) {
  const body = async (order: Order, _: holdfast.Attempt) => order.amount;
  hf.once("a/{id}/{customer.id}", body, { lock: ["b/{customer.cards.0.id}"], payload: ["amount", "customer.id"] });
  hf.once("a/{id}", async ({ id }: Order, attempt) => id + attempt.fence, { lock: "b/{id}" });
  hf.once("a/{anything}", async () => 1, { payload: ["anything"] });
  const [template, names, options] = [String("a"), ["amount"], {} as holdfast.OnceOptions<Order, number>];
  hf.once(template, body, { payload: names });
  hf.once<Order, number>("a/{id}", body, options);
  hf.once(`${template}/{id}`, body, options);
  // @ts-expect-error: a misspelled placeholder.
  hf.once("a/{id}/{customer.di}", body);
  // @ts-expect-error: the same, with a body whose types are inferred.
  hf.once("a/{di}", async ({ id }: Order, attempt) => id + attempt.fence);
  // @ts-expect-error: a misspelled placeholder of a further key.
  hf.once("a/{id}", body, { lock: ["b/{id}", "c/{di}"] });
  // @ts-expect-error: a misspelled path.
  hf.once("a/{id}", body, { payload: ["id", "amuont"] });

  const rules = { find: async () => null, book: async () => {}, resendForMs: 0 };
  // @ts-expect-error: a misspelled path of a payment.
  hf.payment("a/{id}", async (_: Order) => ({ status: "processing" }), { ...rules, payload: ["amuont"] });
  // @ts-expect-error: a paid outcome needs its reference.
  hf.payment("a/{id}", async (_: Order) => ({ status: "paid" }), rules);
  return hf.payment("a/{id}", async ({ id }: Order) => ({ status: "paid", reference: id }), {
    ...rules,
    noEffect: [holdfast.NotAcquired],
    book: (order, outcome) => (outcome.status === "paid" ? outcome.reference : outcome.reason) + order.id,
  });
}

import("holdfast-locks").then((loaded) => console.log(loaded.LockLost === holdfast.LockLost));
