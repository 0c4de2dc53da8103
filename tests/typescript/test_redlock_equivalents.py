"""Tests of the calls that docs/guide/coming-from.md gives for those of redlock."""

import json
import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "coming-from.md"
ROWS = {
    "USING": "redlock.using",
    "ACQUIRE": "redlock.acquire",
    "EXTEND": "lock.extend",
    "RELEASE": "lock.release",
}
PROGRAM = """
    const assert = require("node:assert/strict");
    const { once } = require("node:events");
    const { connect, LockLost } = require("holdfast-locks");
    const [hf, other] = [connect(undefined, { ttlMs: 3000 }), connect()];
    const keys = ["redlock/a", "redlock/b"];
    async function lose({ token, signal }) {
      const aborted = once(signal, "abort");
      const body = JSON.stringify({ key: keys[0], token, reason: "test", operator: "test" });
      const request = { method: "POST", headers: { "content-type": "application/json" }, body };
      const response = await fetch(`${process.env.HOLDFAST_ENDPOINTS}/v1/locks/force-release`, request);
      assert(response.ok, await response.text());
      await aborted;
    }
    const alive = setInterval(() => {}, 1000); // an idle client does not keep the process alive
    (async () => {
      let work = async (grant) => [grant.signal.aborted, await other.tryLock(keys[1])];
      const using = await USING;
      let lock = await ACQUIRE;
      EXTEND;
      const released = await RELEASE;

      const held = await other.tryLock(keys[1]);
      const refused = await ACQUIRE;
      await held.release();

      lock = await ACQUIRE;
      await lose(lock);
      assert.throws(() => EXTEND, LockLost);
      const releasedAfterLoss = await RELEASE;
      work = lose;
      await assert.rejects(USING, LockLost);
      console.log(JSON.stringify({ using, released, refused, releasedAfterLoss }));
    })().finally(() => clearInterval(alive));
"""


def read_call(redlock_call):
    """Return the first call in the second cell of the row for `redlock_call`."""
    row = rf"^\| `{re.escape(redlock_call)}\([^|]*\|[^`]*`([^`]+)`"
    return re.search(row, PAGE.read_text(), re.MULTILINE)[1]


def test_calls_of_the_page_hold_refuse_and_report_a_loss(project, run_program, endpoint):
    program = re.sub("|".join(ROWS), lambda name: read_call(ROWS[name[0]]), PROGRAM)
    output = run_program(project, "node", "-e", program, HOLDFAST_ENDPOINTS=endpoint)
    assert json.loads(output) == {
        "using": [False, None],
        "released": True,
        "refused": None,
        "releasedAfterLoss": False,
    }
