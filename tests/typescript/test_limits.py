"""Tests of the TypeScript client on a cluster that has reached a limit."""

import asyncio
import json

PROGRAM = """
    const hf = require("holdfast-locks").connect();
    const paid = { status: "paid", reference: "ch_1" };
    const [atProvider, booked] = [new Map(), []];
    const send = ({ id }) => (id === "finished" ? paid : { status: "processing" });
    const find = ({ id }) => atProvider.get(id) ?? null;
    const book = (_, { status }) => booked.push(status);
    const collect = hf.payment("payments/{id}", send, { find, book, resendForMs: 0 });
    (async () => {
      await collect({ id: "finished" });
      await collect({ id: "open" });
      const refusal = await collect({ id: "new" }).catch((error) => error.code);
      atProvider.set("finished", { status: "reversed", reason: "bounced" });
      const { status } = await hf.settle(collect, { id: "finished" });
      console.log(JSON.stringify([refusal, status, booked]));
    })();
"""


async def test_settle_of_a_finished_payment_books_its_reversal_at_in_doubt_max(
    project, run_program, new_cluster
):
    async with new_cluster(nodes=1, settings="limits: {in_doubt_max: 1}") as cluster:
        output = await asyncio.to_thread(
            run_program, project, "node", "-e", PROGRAM, HOLDFAST_ENDPOINTS=cluster.endpoints
        )
    assert json.loads(output) == ["limit_reached", "reversed", ["paid", "reversed"]]
