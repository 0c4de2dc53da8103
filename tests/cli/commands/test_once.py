"""Tests of `holdfast once` with real commands and stores, using a file that records each run."""

from __future__ import annotations

import os
import re
import shlex
import signal
import sys
from pathlib import Path

import pytest

import holdfast
from holdfast.cli.run.once_runner import RECORDING_RETRIES
from holdfast.locks.sessions.session import Session
from kit.command import run
from kit.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("endpoints", per_file=True)]

STORES = [
    pytest.param("cluster_endpoints", marks=pytest.mark.needs("node_processes")),
    "sqlite",
    pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
]
every_store = pytest.mark.parametrize("endpoints", STORES, indirect=True)
cluster_only = pytest.mark.parametrize("endpoints", STORES[:1], indirect=True)


class Job:
    """A `once` key together with a command that records each of its runs in a file."""

    def __init__(self, folder: Path) -> None:
        self.key = f"once/{folder.name}/it's {{a}} é"
        self.books = folder / "books"
        self.books.touch()

    def words(self, *options, then="true"):
        script = f'echo "$HOLDFAST_FENCE $HOLDFAST_IDEMPOTENCY_KEY" >> {self.books}; {then}'
        return ["once", *options, self.key, "--", "sh", "-c", script]

    def run(self, *options, then="true"):
        return run(*self.words(*options, then=then))

    @property
    def runs(self):
        return [each.split() for each in self.books.read_text().splitlines()]


@pytest.fixture
def endpoints(request, tmp_path, monkeypatch):
    kind = getattr(request, "param", "sqlite")
    url = f"sqlite:///{tmp_path}/locks.db" if kind == "sqlite" else request.getfixturevalue(kind)
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    return url


@pytest.fixture
def job(endpoints, tmp_path):
    return Job(tmp_path)


def follow_remedy(message, *more):
    (typed,) = re.findall(r"holdfast (resolve .* --operator \.\.\.)", message)
    assert run(*shlex.split(typed), *more).exit_code == 0


def signal_holdfast_and_exit_0(line):
    return f"cat {line.never} & trap 'kill -KILL $!; exit 0' TERM; kill -TERM $PPID; wait"


@every_store
def test_failed_command_is_refused_until_resolved_and_success_is_recorded(job):
    failed = job.run("--no-effect=4", then="exit 3")
    assert failed.exit_code == 3
    refused = job.run("-q", "-E0")
    assert (refused.exit_code, len(job.runs)) == (1, 1)
    assert "is in doubt" in refused.stderr
    follow_remedy(failed.stderr)
    succeeded = job.run()
    assert (succeeded.exit_code, succeeded.output) == (0, "")
    duplicate = job.run(then="exit 9")
    assert (duplicate.exit_code, duplicate.stdout) == (0, "")
    assert "is done already" in duplicate.stderr
    assert job.run("-q").output == ""
    (first_fence, first_key), (second_fence, second_key) = job.runs
    assert int(first_fence) < int(second_fence)
    assert first_key == second_key


def test_listed_exit_code_or_failed_start_allows_another_run(job):
    assert run("once", job.key, job.books.parent / "absent").exit_code == 127
    assert run("once", job.key, job.books).exit_code == 126
    assert job.run("--no-effect=3,4", "--no-effect=5", then="exit 4").exit_code == 4
    assert job.run().exit_code == 0
    assert len(job.runs) == 2


def test_no_effect_keeps_the_doubt_of_an_earlier_run(job):
    job.run(then="false")
    again = job.run("--recover=exit 199", "--no-effect=4", then="exit 4")
    assert "stays in doubt" in again.stderr
    assert (job.run().exit_code, len(job.runs)) == (1, 2)


@pytest.mark.parametrize("is_killed", [True, False])
def test_killed_or_stopped_command_leaves_key_in_doubt(job, line, is_killed):
    script = "kill -TERM $$" if is_killed else signal_holdfast_and_exit_0(line)
    assert job.run("--no-effect=143", then=script).exit_code == 143
    follow_remedy(job.run().stderr, "--result=null")
    assert (job.run().exit_code, len(job.runs)) == (0, 1)


def test_broken_recover_neither_runs_the_command_nor_settles_the_key(job, line):
    job.run(then="false")
    for broken in ("false", "./absent", "if", "kill -KILL $$", str(job.books)):
        result = job.run("-E0", "--recover", broken)
        assert result.exit_code == 1
        assert "199" in result.stderr
    for code in (0, 199):
        stopped = signal_holdfast_and_exit_0(line).replace("exit 0", f"exit {code}")
        assert job.run("--recover", stopped).exit_code == 143
    assert (job.run().exit_code, len(job.runs)) == (1, 1)


@every_store
def test_recover_decides_whether_the_command_runs_again(job):
    job.run("--recover=true", "--verify=never", then="false")
    assert job.run("--recover=exit 199", then="exit 5").exit_code == 5
    found = job.run("--recover", f'grep -q " ${{HOLDFAST_IDEMPOTENCY_KEY:?}}" {job.books}')
    assert found.exit_code == 0
    assert "as --recover found" in found.stderr
    assert (job.run("--recover=exit 199").exit_code, len(job.runs)) == (0, 2)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ([], "let --recover check"),
        (["--recover=exit 199"], "next call with --recover checks it"),
    ],
)
def test_failure_advises_recover_only_if_it_is_not_given(job, options, advice):
    stderr = job.run(*options, then="false").stderr
    assert advice in stderr
    assert "holdfast resolve" in stderr


def test_job_that_also_takes_a_lock_runs_once_for_its_period(job, endpoints):
    """The guide nests `holdfast lock`, so that the runs of two periods cannot overlap."""
    nested = [sys.executable, "-m", "holdfast", "lock", f"{job.key}/all", "--", "sh", "-c"]
    for _ in range(2):
        assert run("once", job.key, "--", *nested, f"echo ran >> {job.books}").exit_code == 0
    assert job.runs == [["ran"]]


@pytest.mark.parametrize("options", [[], ["--verify=always"], ["--verify=period"]])
def test_recover_looks_before_every_first_run(job, options):
    assert job.run(*options, "--recover=false").exit_code == 1
    assert (job.run(*options, "--recover=test -d /").exit_code, job.runs) == (0, [])
    job.key += "+"
    assert job.run(*options, "--recover=false").exit_code == 1
    assert (job.run().exit_code, len(job.runs)) == (0, 1)  # the failed lookup has left no doubt


@pytest.mark.parametrize("line", ["true", " : ", "exit 0;", "exit", "/usr/bin/true"])
def test_recover_that_always_succeeds_is_refused_unless_it_is_only_asked_in_doubt(job, line):
    for options in ([], ["--verify=always"]):
        refused = job.run(*options, "--recover", line)
        assert (refused.exit_code, job.runs) == (2, [])
        assert "add --verify never" in refused.stderr
    assert (job.run("--verify=never", "--recover", line).exit_code, len(job.runs)) == (0, 1)


def test_first_run_without_a_lookup_exits_69_until_the_period_after_a_restore_ends(job):
    period = ("--reason=restored", "--operator=ops")
    assert run("verification", "start", *period).exit_code == 0
    for options in ([], ["--recover=true", "--verify=never"]):
        refused = job.run("-q", "-E0", *options)
        assert (refused.exit_code, job.runs) == (69, [])
        assert "holdfast verification end" in refused.stderr
    assert (job.run("--recover=exit 199").exit_code, len(job.runs)) == (0, 1)
    assert job.run().exit_code == 0
    job.key += "+"
    assert run("verification", "end", *period).exit_code == 0
    assert (job.run().exit_code, len(job.runs)) == (0, 2)


def test_key_whose_result_was_too_large_to_store_is_done(job, endpoints):
    with holdfast.connect_sync(endpoints) as client:
        client.once("{key}")(lambda key: "x" * 5000)(job.key)
    result = job.run()
    assert (result.exit_code, job.runs) == (0, [])
    assert "is done already" in result.stderr


@pytest.mark.parametrize(("options", "days"), [([], 30), (["--retain=2d"], 2)])
def test_success_is_retained_for_30_days_unless_shortened(job, endpoints, options, days):
    job.run(*options)
    with holdfast.connect_sync(endpoints) as client, pytest.raises(holdfast.AlreadyDone) as done:
        client.lock(job.key).acquire()
    assert done.value.remaining == pytest.approx(days * holdfast.DAY, abs=600)


def test_cron_example_is_silent_when_key_is_done(job):
    example = Path(__file__).parents[3] / "examples" / "cron" / "nightly-report"
    (options,) = re.findall(r' holdfast once (.*) "reports/', example.read_text())
    results = [job.run(*options.split()) for _ in range(2)]
    assert [(each.exit_code, each.output) for each in results] == [(0, "")] * 2
    assert len(job.runs) == 1


def test_cron_example_is_refused_after_a_restore_until_its_remedy_is_run(job):
    example = Path(__file__).parents[3] / "examples" / "cron" / "nightly-report"
    (remedy,) = re.findall(r"(?m)^# +holdfast (verification end .*)$", example.read_text())
    for _ in range(2):  # the remedy does not silence a later loss
        assert run("verification", "start", "--reason=lost", "--operator=ops").exit_code == 0
        job.key += "+"
        assert "holdfast verification end" in job.run("-q").stderr
        assert run(*shlex.split(remedy)).exit_code == 0
        job.key += "+"
        assert job.run("-q").output == ""


def test_held_key_gives_the_conflict_exit_code(job, endpoints):
    with holdfast.connect_sync(endpoints, owner="other") as client, client.lock(job.key):
        held = job.run("-n")
        assert (held.exit_code, job.run("-w0.01", "-E77").exit_code) == (1, 77)
    assert "held by other" in held.stderr
    assert job.runs == []


def test_error_with_spaces_is_no_success_even_if_an_older_node_stored_it_as_done(
    job, endpoints, monkeypatch
):
    spaced = '{"$holdfast": ["$error", "CardDeclined", {}]}'
    assert job.run(f"--result={spaced}").exit_code == 2
    with (
        monkeypatch.context() as older_node,
        holdfast.connect_sync(endpoints) as client,
        client.lock(job.key) as grant,
    ):
        older_node.setattr("holdfast.wire.normalize_prefix", lambda text: text)
        grant.complete(spaced, retain=60)
    result = job.run()
    assert (result.exit_code, job.runs) == (1, [])
    assert "declined with CardDeclined" in result.stderr


@every_store
def test_key_is_shared_with_a_python_function(job, endpoints):
    with holdfast.connect_sync(endpoints) as client:

        @client.once("{key}", final=KeyError)
        def pay(key: str, outcome: str) -> dict:
            if outcome != "paid":
                raise {"declined": KeyError(), "pending": holdfast.Pending()}[outcome]
            return {"id": (1, 2)}

        paid = pay(job.key, "paid")
        assert job.run("--recover=test -d /", "--result=1").exit_code == 0
        assert pay(job.key, "paid") == paid
        for outcome, error in (("declined", KeyError), ("pending", holdfast.Pending)):
            job.key += "+"
            with pytest.raises(error):
                pay(job.key, outcome)
            for result in (job.run("-E0"), job.run("-E0", "--recover=exit 199")):
                assert result.exit_code == 1
                assert outcome in result.stderr
        assert job.runs == []
        job.key += "+"
        assert job.run('--result={"id": "shell"}').exit_code == 0
        assert pay(job.key, "paid") == {"id": "shell"}


@pytest.mark.parametrize(
    ("failures", "is_stored", "message", "next_exit_code"),
    [
        (1, True, "is recorded as done", 0),
        (1, False, "is recorded as done", 0),
        (1 + RECORDING_RETRIES, False, "may be in doubt", 1),
    ],
)
def test_success_with_unknown_recording_exits_0(
    job, monkeypatch, failures, is_stored, message, next_exit_code
):
    complete, remaining = Session.complete, iter(range(failures))

    async def lose_response(*arguments):
        is_failing = next(remaining, None) is not None
        if is_stored or not is_failing:
            await complete(*arguments)
        if is_failing:
            raise holdfast.UnknownOutcome("no response")

    monkeypatch.setattr(Session, "complete", lose_response)
    result = job.run()
    assert result.exit_code == 0
    assert message in result.stderr
    assert (job.run().exit_code, len(job.runs)) == (next_exit_code, 1)


def test_signal_after_success_does_not_prevent_recording(job, monkeypatch):
    complete = Session.complete

    async def signal_first(*arguments):
        os.kill(os.getpid(), signal.SIGTERM)
        await complete(*arguments)

    monkeypatch.setattr(Session, "complete", signal_first)
    assert (job.run().exit_code, job.run().exit_code, len(job.runs)) == (0, 0, 1)


@cluster_only
async def test_racing_processes_run_the_command_once(job, fork_servers, tmp_path):
    racers = [await fork_servers[0].start(job.words(), tmp_path / "log") for _ in range(4)]
    assert [await each.wait() for each in racers] == [0] * 4
    assert len(job.runs) == 1
    assert (tmp_path / "log").read_text().count("is done already") == 3


@cluster_only
@pytest.mark.parametrize("fault", ["kill", "force"])
async def test_killed_holdfast_or_lost_lock_stops_the_command_and_leaves_doubt(
    job, endpoints, fork_servers, tmp_path, line, fault
):
    # The forwarded SIGUSR1 shows that holdfast has finished starting the command, and has told its group stopper.
    script = (
        f"trap 'echo stopped > {line.path}; exit 0' TERM; trap '' USR1; cat {line.never} &"
        f" trap 'echo on > {line.path}' USR1; kill -USR1 $PPID; wait; wait"
    )
    log = tmp_path / "log"
    first = await fork_servers[0].start(job.words("--ttl=3", then=script), log)
    assert await line.said() == "on"
    if fault == "kill":
        first.kill()
    async with holdfast.connect(
        endpoints
    ) as client:  # after a kill, instead of waiting out the lease
        await client.force_release(job.key, token=int(job.runs[0][0]), reason="test", operator="me")
    assert await line.said() == "stopped"
    assert await first.wait() == (-signal.SIGKILL if fault == "kill" else 75)
    assert await (await fork_servers[0].start(job.words(), log)).wait() == 1
    patient = await fork_servers[0].start(job.words("--grace=900", "--recover=exit 199"), log)
    await until(lambda: "for the last run" in log.read_text())
    patient.terminate()
    assert (await patient.wait(), len(job.runs)) == (143, 1)


@pytest.mark.parametrize(
    "option",
    [
        *("--no-effect=0", "--no-effect=1,x", "--no-effect=256", "--recover= ", "--verify=always"),
        *("--retain=31d", "--result=text", "--endpoints=memory://"),
        "--endpoints=redis://127.0.0.1:1",
    ],
)
def test_invalid_option_exits_2_without_a_run(job, option):
    result = job.run(option)
    assert (result.exit_code, job.runs) == (2, [])
    assert option.partition("=")[0] in result.stderr


@pytest.mark.parametrize("key", ["", " k", "k\n", "k" * 600])
def test_invalid_key_exits_2_without_a_run(job, key):
    job.key = key
    assert (job.run().exit_code, job.runs) == (2, [])
