"""Tests of `holdfast lock`, `elect` and `once` beside flock(1), typed into interactive shells on a pseudo-terminal.

The gate runs most tests with one command in one shell. The release tier has the other combinations, nested commands, and flock,
which shows that the expectations are right. Programs report through files, and `await.sh NAME` waits for one.
"""

from __future__ import annotations

import itertools
import os
import shlex
import shutil
import signal
import sys
import termios
from pathlib import Path

import pytest

import holdfast
from holdfast.cli.run.process_group import read_status
from kit.terminal import Terminal
from kit.waiting import block_until

pytestmark = [
    pytest.mark.usefixtures("external_programs"),
    pytest.mark.skipif(sys.platform != "linux", reason="needs flock and /proc"),
]

PYTHON = shlex.quote(sys.executable)
WRAPPERS = {
    "flock": "flock k",
    "lock": f"{PYTHON} -m holdfast lock k --",
    "elect": f"{PYTHON} -m holdfast elect k --",
    "once": f"{PYTHON} -m holdfast once k --",
    "nested": f"{PYTHON} -m holdfast lock k -- {PYTHON} -m holdfast once inner --",
}
SHELLS = {"bash": ("bash", "--norc", "--noediting", "-i"), "dash": ("dash", "-i")}
CTRL_C = "\x03"
CTRL_BACKSLASH = "\x1c"
CTRL_Z = "\x1a"
FILES = {
    "await.sh": 'for _ in $(seq 3000); do test -e "$1" && exit; sleep 0.02; done',
    "ask.sh": 'echo $$ > "$1.asks"; read answer < /dev/tty; echo "$answer" > "$1"',
    # It prompts as ssh and sudo do. Its handler stops it only after the SIGCONT that comes with the terminal.
    "prompt.py": """
import os, signal, sys, termios, time
def suspend(*_):
    while os.tcgetpgrp(terminal.fileno()) != os.getpgrp():
        time.sleep(0.01)
    time.sleep(0.02)
    signal.raise_signal(signal.SIGSTOP)
signal.signal(signal.SIGTTIN, suspend)
terminal = open("/dev/tty")
print(os.getpid(), file=open(sys.argv[1] + ".asks", "w"))
print(terminal.readline().strip(), file=open(sys.argv[1], "w"))
""",
    "deaf.sh": "trap '' TTIN TTOU; . ./ask.sh",
    # It runs its arguments as a test runner does, and interrupts them when they print a line.
    "runner.py": """
import signal, subprocess, sys
process = subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE)
if process.stdout.readline():
    process.send_signal(signal.SIGINT)
print(process.wait(), file=open("status", "w"))
""",
    # It logs signals until SIGUSR1. With an argument, it first takes the terminal as a full-screen program does.
    "log.py": """
import os, signal, sys, tty
signals = [signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH, signal.SIGUSR1]
signal.pthread_sigmask(signal.SIG_BLOCK, [*signals, signal.SIGCONT])
if sys.argv[1:]:
    tty.setcbreak(os.open("/dev/tty", os.O_RDWR))
print(os.getpid(), file=open("ready", "w"))
while (number := signal.sigwait(signals)) != signal.SIGUSR1:
    print(number.name, file=open("signals", "a"))
""",
}


class Shell(Terminal):
    """An interactive shell. In its command lines, WRAP stands for the command under test, and PYTHON for the interpreter."""

    def __init__(self, name: str, wrapper: str) -> None:
        super().__init__(*SHELLS[name])
        self.name = name
        self.wrapper = wrapper

    def enter(self, line: str, *, as_script: bool = False) -> None:
        line = line.replace("PYTHON", f"{PYTHON} -IS").replace("WRAP", WRAPPERS[self.wrapper])
        if as_script:
            Path("script").write_text(line + "\n")
            line = f"{self.name} script"
        self.type(line + "\n")

    def read(self, name: str) -> str:
        """Wait until a program has written the file `name`, and return its text."""

        def look() -> str:
            self.read_output()
            return Path(name).read_text()

        return block_until(look, ignoring=(FileNotFoundError,)).strip()

    def answer(self, name: str) -> str:
        """Type a line when the prompt `name` has appeared, and return what its program has read."""
        self.read(f"{name}.asks")
        self.type("sesame\n")
        return self.read(name)

    def read_exit_code(self) -> int:
        """Wait until the job that has started has ended or is suspended, and return its status."""
        block_until(lambda: self.read_output() and self.read_foreground() == self.process.pid)
        self.type("echo $? > code\n")
        code = int(self.read("code"))
        Path("code").unlink()
        return code


def in_shells(*gate: str, flock: bool = True):
    """Run a test with every command in every shell. Only the combinations in `gate` are outside the release tier."""
    cases = []
    for name, wrapper in itertools.product(SHELLS, WRAPPERS):
        label = f"{name}-{wrapper}"
        marks = [] if label in gate else [pytest.mark.release]
        if flock or wrapper != "flock":
            cases.append(pytest.param((name, wrapper), id=label, marks=marks))
    return pytest.mark.parametrize("shell", cases, indirect=True)


@pytest.fixture
def client(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/locks.db"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    with holdfast.connect_sync(url) as client:
        yield client


@pytest.fixture
def shell(request, tmp_path, monkeypatch, client):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("TERM", "xterm")
    for name, text in FILES.items():
        Path(name).write_text(text)
    shell = Shell(*request.param)
    termios.tcsetwinsize(shell.device, (24, 80))
    yield shell
    sys.stdout.write(shell.read_output())
    shell.end_session()


def assert_released_as_unfinished(shell, client) -> None:
    lock = block_until(lambda: client.read_lock("k"), lambda lock: not lock.holders)
    if shell.wrapper == "once":
        assert lock.closed.by == "in_doubt"
    elif shell.wrapper != "flock":
        with client.lock("k") as grant:
            assert grant.previous.ended == "released"
            assert grant.previous.failed


def wait_for_state(pid: str, state: str) -> None:
    block_until(lambda: read_status(int(pid)).state == state)


# -- who gets the terminal


@in_shells("bash-lock")
@pytest.mark.parametrize("as_script", [pytest.param(False, marks=pytest.mark.release), True])
def test_neighbour_reads_the_terminal_while_the_program_runs(shell, as_script):
    line = "WRAP sh -c 'echo; sh await.sh pager' | { read _; sh ask.sh pager; }"
    shell.enter(line, as_script=as_script)
    assert shell.answer("pager") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells("dash-once")
@pytest.mark.parametrize(
    "line",
    [
        pytest.param("yes | WRAP sh ask.sh password", id="pipe"),
        pytest.param("WRAP sh -c 'trap : TTIN; sh ask.sh password; :' | (cat; :)", id="grandchild"),
        pytest.param("WRAP PYTHON prompt.py password | (cat; :)", id="handler"),
        pytest.param("WRAP sh -c '(sleep 0.3; sh ask.sh password) &' | (cat; :)", id="leftover"),
    ],
)
def test_program_in_a_pipeline_gets_the_terminal_when_it_asks(shell, line):
    shell.enter(line)
    assert shell.answer("password") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells()
def test_program_in_a_command_substitution_gets_the_terminal(shell):
    shell.enter("echo $(WRAP sh ask.sh password; echo $?) > status")
    assert shell.answer("password") == "sesame"
    assert shell.read("status") == "0"


@in_shells("bash-nested")
def test_program_and_neighbour_take_turns(shell):
    program = "sh ask.sh first; echo; sh await.sh second; sh ask.sh third"
    shell.enter(f"WRAP sh -c '{program}' | {{ read _; PYTHON prompt.py second; }}")
    assert [shell.answer(name) for name in ("first", "second", "third")] == ["sesame"] * 3
    assert shell.read_exit_code() == 0


@in_shells("dash-lock")
@pytest.mark.parametrize("work", [":", "until test -e go; do :; done"], ids=["idle", "busy"])
def test_neighbour_in_a_script_prompts_after_the_program(shell, line, work):
    if shell.wrapper == "nested":
        pytest.skip("a nested command keeps the terminal until a neighbour asks")
    program = f"set first; . ./ask.sh; stty sane; echo > asked; {work}; read _ < never"
    shell.enter(
        f"WRAP sh -c '{program}' | {{ echo $$ > job; sh await.sh go; sh ask.sh second; }}",
        as_script=True,
    )
    assert shell.answer("first") == "sesame"
    shell.read("asked")  # the job may also have the terminal before stty asks for it again
    block_until(lambda: shell.read_foreground() == int(shell.read("job")))
    Path("go").touch()
    assert shell.answer("second") == "sesame"
    line.never.write_text("\n")
    assert shell.read_exit_code() == 0


@in_shells("bash-lock")
def test_background_job_gets_the_terminal_only_after_fg(shell):
    shell.enter("WRAP sh ask.sh password &")
    wait_for_state(shell.read("password.asks"), "T")
    if shell.wrapper != "flock":
        shell.wait_for_output("`fg` continues it")
    assert shell.read_exit_code() == 0
    shell.enter("fg")
    assert shell.answer("password") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells()
def test_neighbour_that_asked_in_the_background_continues_after_fg(shell):
    shell.enter("WRAP sh -c 'echo; sh await.sh pager' | { read _; sh ask.sh pager; } &")
    wait_for_state(shell.read("pager.asks"), "T")
    assert shell.read_exit_code() == 0
    shell.enter("fg")
    assert shell.answer("pager") == "sesame"


@in_shells()
def test_script_keeps_the_terminal_beside_its_background_command(shell):
    line = "WRAP sh -c 'touch up; sh await.sh own' & sh await.sh up; sh ask.sh own; wait $!"
    shell.enter(line, as_script=True)
    assert shell.answer("own") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells("bash-elect")
@pytest.mark.parametrize("as_script", [pytest.param(False, marks=pytest.mark.release), True])
def test_program_that_ignores_sigttin_reads_the_terminal_and_returns_it(shell, as_script):
    program = "trap '' TTIN TTOU; . ./ask.sh"
    shell.enter(f'WRAP sh -c "{program}" - first < /dev/null; sh ask.sh next', as_script=as_script)
    assert [shell.answer("first"), shell.answer("next")] == ["sesame"] * 2


@in_shells("bash-lock")
@pytest.mark.parametrize("as_script", [pytest.param(False, marks=pytest.mark.release), True])
@pytest.mark.parametrize("line", ["x=$({})", "PYTHON runner.py {}", "{} | tee log"])
def test_program_that_cannot_ask_has_the_terminal_beside_callers_and_filters(
    shell, line, as_script
):
    shell.enter(line.format("WRAP sh deaf.sh password"), as_script=as_script)
    assert shell.answer("password") == "sesame"


@in_shells("bash-lock")
def test_program_that_ignores_sigttin_gets_the_terminal_until_a_neighbour_asks(shell):
    if shell.wrapper == "nested":
        pytest.skip("the outer command sees only the inner one")
    program = (
        'trap "" TTIN; echo $$ > ready; sh await.sh go; sh ask.sh first; echo; sh await.sh second'
    )
    shell.enter(f"WRAP sh -c '{program}' | {{ read _; sh ask.sh second; }}")
    group = os.getpgid(int(shell.read("ready")))
    block_until(lambda: shell.read_foreground() == group)
    Path("go").touch()
    assert [shell.answer("first"), shell.answer("second")] == ["sesame"] * 2


@in_shells("dash-lock")
def test_neighbour_in_a_script_keeps_the_terminal_beside_a_program_that_ignores_sigttin(shell):
    program = 'trap "" TTIN; sleep 0.2; echo; sh await.sh pager'
    shell.enter(f"WRAP sh -c '{program}' | {{ read _; sh ask.sh pager; }}", as_script=True)
    assert shell.answer("pager") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells()
def test_script_has_the_terminal_after_a_program_that_cannot_start(shell):
    shell.enter("WRAP ./absent; sh ask.sh next", as_script=True)
    assert shell.answer("next") == "sesame"


@in_shells()
@pytest.mark.parametrize("rest", ["", "| (cat; :)"])
def test_interactive_shell_runs_its_own_jobs(shell, rest):
    shell.enter(f"WRAP {shlex.join(SHELLS[shell.name])} {rest}")
    shell.enter("sh ask.sh password; exit 0")
    assert shell.answer("password") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells()
@pytest.mark.parametrize(
    ("program", "line", "shown", "keys"),
    [
        ("top", "WRAP top", "PID", "q"),
        ("top", "WRAP top | tee log", "PID", "q"),
        ("less", "yes | WRAP less -Pthe\\ prompt", "the prompt", "q"),
        ("less", "WRAP seq 100000 | less", "22\r\n", "q"),
        ("vim", "sh await.sh saved | WRAP vim -u NONE ask.sh < /dev/tty", "answer", ":wq saved\r"),
    ],
)
def test_full_screen_program_reads_its_keys(shell, program, line, shown, keys):
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    shell.enter(line)
    shell.wait_for_output(shown)
    shell.type(keys)
    assert shell.read_exit_code() == 0


@in_shells("bash-elect")
def test_program_and_neighbour_write_under_tostop(shell):
    program = "echo a$((1+1)) >&2; echo b$((1+1)); sh await.sh go &"
    shell.enter(f"stty tostop; WRAP sh -c '{program}' | head -n 1")
    shell.wait_for_output("a2")
    shell.wait_for_output("b2")
    if shell.wrapper != "flock":
        shell.wait_for_output("leftover processes")
    Path("go").touch()
    assert shell.read_exit_code() == 0


# -- keys and hang-up


@in_shells("bash-once", "dash-lock")
@pytest.mark.parametrize(
    "line",
    [
        pytest.param("yes | WRAP sh -c 'echo > ready; exec sleep 100'", id="not lent"),
        pytest.param("WRAP sh -c 'stty sane; echo > ready; exec sleep 100'", id="lent"),
        pytest.param(
            """WRAP sh -c 'trap "exit 0" INT; echo > ready; for _ in $(seq 999); do sleep 0.1; done'""",
            id="trap",
            marks=pytest.mark.release,
        ),
    ],
)
def test_ctrl_c_stops_the_script(shell, client, line):
    shell.enter(f"{line}; touch next", as_script=True)
    shell.read("ready")
    shell.type(CTRL_C)
    assert shell.read_exit_code() == 130
    assert not Path("next").exists()
    assert_released_as_unfinished(shell, client)


@in_shells(flock=False)
def test_ctrl_c_during_the_wait_for_the_lock_stops_the_script(shell, client):
    with client.lock("k"):
        shell.enter("WRAP true; touch next", as_script=True)
        shell.wait_for_output("Ctrl-C cancels")
        shell.type(CTRL_C)
        assert shell.read_exit_code() == 130
    assert not Path("next").exists()


@in_shells("bash-lock", flock=False)
def test_ctrl_c_during_the_imports_stops_the_script(shell):
    Path("click.py").write_text("print(1, file=open('ready', 'w')); input()")
    shell.enter("WRAP true; touch next", as_script=True)
    shell.read("ready")
    shell.type(CTRL_C)
    assert shell.read_exit_code() == 130
    assert not Path("next").exists()


@in_shells("bash-lock", flock=False)
@pytest.mark.parametrize("rest", ["", "< /dev/null"])
def test_caller_that_sends_sigint_itself_gets_an_exit_code(shell, rest):
    # Python's own handler would miss a signal that arrives just before the blocking call.
    program = "from signal import *; signal(SIGINT, SIG_DFL); print(); pause()"
    shell.enter(f"PYTHON runner.py WRAP PYTHON -uc '{program}' {rest}")
    assert shell.read("status") == "130"


@in_shells("dash-lock", flock=False)
def test_program_of_a_killed_command_gets_sigterm_under_a_terminal(shell):
    if shell.wrapper == "nested":
        pytest.skip("a nested program gets SIGKILL")
    program = (
        'trap "echo TERM > signals; exit" TERM; echo $PPID > ready; sh await.sh signals & wait'
    )
    shell.enter(f"WRAP sh -c '{program}'")
    os.kill(int(shell.read("ready")), signal.SIGKILL)
    assert shell.read("signals") == "TERM"


@in_shells()
def test_exit_code_130_without_ctrl_c_does_not_stop_the_script(shell):
    shell.enter("WRAP sh -c 'exit 130'; echo $? > status", as_script=True)
    assert shell.read("status") == "130"


@in_shells("bash-lock", flock=False)  # flock dies of the first Ctrl-C
@pytest.mark.parametrize("argument", ["", "full-screen"])
def test_program_that_handles_signals_gets_each_once_and_goes_on(shell, argument):
    shell.enter(f"(trap '' INT QUIT; exec yes) | WRAP PYTHON log.py {argument}")
    program = int(shell.read("ready"))
    assert (shell.read_foreground() == os.getpgid(program)) == bool(argument)
    shell.type(CTRL_C)
    shell.read("signals")
    shell.type(CTRL_BACKSLASH)
    block_until(lambda: "SIGQUIT" in shell.read("signals"))
    termios.tcsetwinsize(shell.device, (30, 100))
    block_until(lambda: "SIGWINCH" in shell.read("signals"))
    os.kill(program, signal.SIGUSR1)
    assert shell.read_exit_code() in ((130, 131) if shell.wrapper in ("once", "nested") else (0,))
    assert shell.read("signals").split() == ["SIGINT", "SIGQUIT", "SIGWINCH"]


@in_shells("dash-elect", flock=False)
def test_program_in_a_script_reads_the_terminal_after_it_has_handled_ctrl_c(shell):
    program = 'trap "" INT; echo > ready; sh await.sh go; sh ask.sh query'
    shell.enter(f"WRAP sh -c '{program}'; touch next", as_script=True)
    shell.read("ready")
    shell.type(CTRL_C)
    shell.wait_for_output("^C")
    Path("go").touch()
    assert shell.answer("query") == "sesame"
    assert shell.read_exit_code() == 130


@in_shells("bash-once", flock=False)
@pytest.mark.parametrize("rest", ["", "| head -n 1"])
def test_ctrl_z_suspends_nothing(shell, rest):
    shell.enter(f"WRAP sh -c 'echo > ready; sh await.sh go; echo a$((1+1)); sh ask.sh last' {rest}")
    shell.read("ready")
    shell.type(CTRL_Z)
    shell.wait_for_output("^Z")
    Path("go").touch()
    shell.wait_for_output("a2")
    assert shell.answer("last") == "sesame"
    assert shell.read_exit_code() == 0


@in_shells()
@pytest.mark.parametrize("start", ["", "yes |"])
def test_hang_up_stops_the_program_and_the_script(shell, client, start):
    line = f"echo $$ > job; {start} WRAP sh -c 'echo > ready; exec sleep 100'; touch next"
    shell.enter(line, as_script=True)
    shell.read("ready")
    shell.device.close()
    assert_released_as_unfinished(shell, client)
    script = int(shell.read("job"))
    block_until(lambda: read_status(script), lambda status: status is None or status.state == "Z")
    assert not Path("next").exists()
