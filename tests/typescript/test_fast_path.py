"""Tests that a node's HTTP fast path serves the requests of a TypeScript client that is too quiet for a stream."""

import asyncio
from collections import Counter

from holdfast.table.operations import Acquire, Complete, MarkAttempt
from holdfast_coordinator.http import start_http
from holdfast_coordinator.http.server.fast_path import FastPathRequest

from ..coordinator.http.conftest import FakeNode

PROGRAM = """
    const hf = require("holdfast-locks").connect();
    const send = ({ id }) => ({ status: "paid", reference: `ch_${id}` });
    const pay = hf.payment("pay/{id}", send, { find: () => null, book: () => {}, resendForMs: 0 });
    const mail = hf.once("mail/{id}", ({ id }) => id);
    (async () => {
      for (let id = 0; id < 5; id++) {
        await pay({ id });
        await mail({ id });
      }
      await hf.close();
    })();
"""


async def test_fast_path_serves_all_requests_of_payment_and_once(project, run_program, monkeypatch):
    served = Counter()
    submit = FastPathRequest.submit

    def count(request):
        served[type(request.operation)] += 1
        submit(request)

    monkeypatch.setattr(FastPathRequest, "submit", count)
    node = FakeNode()
    server = await start_http(node, "127.0.0.1", 0)
    endpoint = f"http://127.0.0.1:{server.port}"
    try:
        await asyncio.to_thread(
            run_program, project, "node", "-e", PROGRAM, HOLDFAST_ENDPOINTS=endpoint
        )
    finally:
        await server.close()
    assert served == Counter(map(type, node.submitted))
    assert served >= Counter({Acquire: 10, MarkAttempt: 5, Complete: 10})
