"""Run the `worker.py` of the working directory, and pause it where test_queue_worker_faults.py wants a fault.

Each line of the input is `[message, point, count]`. The worker gets the message. When it passes a point of that kind for the
`count`th time, this program prints "paused", and waits for an empty line. The test sends its signal in between.
"""

import json
import runpy
import sys
from pathlib import Path

from sqlalchemy import Engine, event


class Input:
    """The worker's standard input, which also counts the points that the worker passes."""

    def __init__(self, lines):
        self._lines = lines
        self._point, self._count = None, 0

    def __iter__(self):
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        for line in self._lines:
            message, self._point, self._count = json.loads(line)
            sys.settrace(self._trace if self._point in ("line", "provider") else None)
            yield json.dumps(message)

    def _pass_point(self, point):
        if point != self._point:
            return
        self._count -= 1
        if self._count == 0:
            sys.stdout.write("paused\n")
            sys.stdout.flush()
            self._lines.readline()

    def _trace(self, frame, happening, _argument):
        if frame.f_code.co_filename == "worker.py":
            if happening == "line":
                self._pass_point("line")
            return self._trace
        if frame.f_code.co_qualname == "Provider.send":
            if happening == "return":
                self._pass_point("provider")
            return self._trace
        return None

    def note_statement(self, statement, **_):
        if statement.startswith("INSERT") and "payments" in statement:
            self._pass_point("booking")


if __name__ == "__main__":
    sys.path.insert(0, str(Path.cwd()))
    sys.stdin = Input(sys.stdin)
    event.listen(Engine, "after_cursor_execute", sys.stdin.note_statement, named=True)
    runpy.run_path("worker.py", run_name="__main__")
