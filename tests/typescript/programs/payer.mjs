// Pays the order of each input line, and prints what became of it. With a token, each order gets a client of its own.
import { createInterface } from "node:readline";
import { connect } from "holdfast-locks";

const [endpoints, token] = process.argv.slice(2);
const lasting = connect(endpoints);
for await (const order of createInterface({ input: process.stdin })) {
  const hf = token ? connect(endpoints, { token }) : lasting;
  let outcome = "duplicate";
  const pay = hf.once("pay/{order}", () => (outcome = "charged"));
  await pay({ order }).catch((error) => (outcome = error.constructor.name));
  console.log(await hf.withLock(`plain/${order}`, () => outcome));
}
