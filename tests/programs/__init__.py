"""The matrix of correct programs: whatever happens to them, the client keeps its promises and leaves nothing behind.

* `blocking_programs`, `async_programs`, `web_programs`: the programs. `catalog` registers them, and `shop` has their clients.
* `test_duplicates`: every program gets duplicate calls.
* `test_events`: each of the `usages` runs in each of the `hosts`, and meets each of the `events`. `cases` has the rules for
  combining them, and the sample that runs in the gate. The program runs in a `worker` process, which a `scene` directs.
* `checks`, `growth`: what must hold afterwards.

The programs and the checks use only the public API, so that `tools/compare_programs.py` can run them on an earlier release.
`HOLDFAST_TEST_PROGRAMS_SCALE=10` repeats each event ten times as often.
"""
