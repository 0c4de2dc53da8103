"""Tests of which release the bundles contain, and of how install.sh chooses, checks and switches a machine's release.

The script's functions run here without systemd. `make machines` runs the whole script under a real one.
"""

from __future__ import annotations

import ast
import hashlib
import os
import shutil
import subprocess
import sys
import zipfile
from importlib import resources

import pytest

import holdfast
from holdfast_coordinator.bundles.files.installer.check_release import find_damage
from kit.command import run, run_for_json

pytestmark = pytest.mark.usefixtures("external_programs")

INSTALLER = resources.files("holdfast_coordinator.bundles") / "files/installer"


def write_wheel(folder, version):
    path = folder / f"holdfast_locks-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr("holdfast_coordinator/bundles/files/constraints.txt", f"# {version}")
    return path


def read_release(bundle):
    (wheel,) = bundle.glob("*.whl")
    version = wheel.name.split("-")[1]
    assert (bundle / "constraints.txt").read_text() == f"# {version}"
    return version, (bundle / "manifest").read_text().split()[3]


def call(script, **variables):
    """Run `script` with the functions of install.sh and the given variables, and return its output."""
    parts = '. "$0/releases.sh"; . "$0/service.sh"; warn() { echo "$1"; }'
    command = ["/bin/sh", "-ec", f"{parts}; {script}", INSTALLER]
    environ = {"PATH": os.environ["PATH"], **variables}
    return subprocess.check_output(command, env=environ, text=True).strip()  # noqa: S603 - ours


def test_renewal_keeps_the_release_of_the_last_bundles_whatever_their_file_times(bundles, tmp_path):
    def renew(*options):
        return run_for_json("init", "--renew", "--directory", bundles, *options)["warnings"]

    assert renew("--wheel", write_wheel(tmp_path, holdfast.__version__)) == []
    assert renew() == []
    assert read_release(bundles / "update-2/n1") == (holdfast.__version__, "inherited")

    (bundles / "update-9").mkdir()
    assert renew("--wheel", write_wheel(tmp_path, "0.4.0")) == []
    assert read_release(bundles / "update-10/n1") == ("0.4.0", "given")
    for wheel in bundles.glob("update-10/*/*.whl"):
        os.utime(wheel, (0, 0))
    (warning,) = renew()
    assert "the bundles keep Holdfast 0.4.0" in warning
    assert read_release(bundles / "update-11/n3") == ("0.4.0", "inherited")


def test_next_step_has_downgrade_only_for_a_wheel_that_is_older_than_an_earlier_bundle(
    bundles, tmp_path
):
    def renew(version=None):
        options = () if version is None else ("--wheel", write_wheel(tmp_path, version))
        return run("init", "--renew", "--directory", bundles, *options).stdout

    first = renew("0.6.0")
    assert "install.sh\n" in first
    assert "To take a newer node back to that release, add: --downgrade" in first
    for version in ("10.0.0rc1", "10.0.0", "10.0.0"):
        assert "--downgrade" not in renew(version)
    for version in ("10.0.0rc1", "9.0.0", "9.0.0"):
        assert "n1/install.sh --downgrade\n" in renew(version)
    assert "--downgrade" not in renew()


def test_damaged_wheel_of_the_last_bundles_is_named(bundles):
    write_wheel(bundles / "n1", "0.5.0").write_text("cut short")
    result = run("init", "--renew", "--directory", bundles)
    assert result.exit_code == 2
    assert "holdfast_locks-0.5.0-py3-none-any.whl is damaged" in result.stderr


def test_versions_are_compared_in_the_order_of_their_release():
    versions = [
        "0.5.0",
        "0.6.0.dev1",
        "0.6.0a1",
        "0.6.0rc1",
        "0.6.0",
        "0.6.0.post1",
        "0.6.1",
        "0.10.0",
    ]
    script = "for each in $versions; do if is_older $each $version; then echo $each; fi; done"
    for position, version in enumerate(versions):
        assert (
            call(script, versions=" ".join(versions), version=version).split()
            == versions[:position]
        )


@pytest.mark.parametrize(
    ("installed", "circumstances", "change"),
    [
        ("", {}, "install"),
        ("0.5.0", {"wheel_origin": "given"}, "upgrade"),
        ("0.5.0", {}, "keep"),
        ("0.5.0", {"restore": "-"}, "upgrade"),
        ("0.5.0", {"too_old": "yes"}, "upgrade"),
        ("0.5.0", {"is_damaged": "yes"}, "upgrade"),
        ("0.5.0", {"is_damaged": "yes", "wheel": ""}, "keep"),
        ("0.6.0", {}, "keep"),
        ("0.6.0", {"wheel_origin": "given"}, "replace"),
        ("0.6.0", {"is_damaged": "yes"}, "repair"),
        ("0.10.0", {"wheel_origin": "given"}, "keep"),
        ("0.10.0", {"is_damaged": "yes", "restore": "-"}, "keep"),
        ("0.10.0", {"downgrade": "yes"}, "downgrade"),
    ],
)
def test_release_changes_only_when_asked_or_needed(tmp_path, installed, circumstances, change):
    bundle = {"wheel": "w", "bundle_version": "0.6.0", "wheel_origin": "inherited"} | circumstances
    script = 'is_too_old_for_cluster() { [ -n "$too_old" ]; }; choose_change'
    assert call(script, prefix=tmp_path, installed_version=installed, **bundle) == change


@pytest.mark.parametrize(
    ("state", "new_release", "was_set_up", "action"),
    [
        ("active/success", "", "true", "reload"),
        ("active/success", "folder", "true", "restart"),
        ("inactive/success", "folder", "true", "leave"),
        ("failed/timeout", "folder", "true", "leave"),
        ("failed/exit-code", "folder", "true", "restart"),
        ("activating/exit-code", "folder", "true", "restart"),
        ("inactive/success", "folder", "false", "start"),
    ],
)
def test_node_is_restarted_only_for_another_release_and_never_after_a_stop(
    state, new_release, was_set_up, action
):
    script = f'read_property() {{ printenv "$1"; }}; was_set_up() {{ {was_set_up}; }}'
    script += "; is_enabled() { was_set_up; }; choose_action"
    active, result = state.split("/")
    assert call(script, ActiveState=active, Result=result, new_release=new_release) == action


def create_environment(folder, *packages):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)  # noqa: S603 - ours
    (site,) = folder.glob("lib/*/site-packages")
    for package in packages:
        (site / f"{package}.dist-info").mkdir()
        (site / f"{package}.dist-info/REQUESTED").touch()
        (site / f"{package.partition('-')[0]}.py").write_text(f"print({package!r})")
    return folder


def test_switch_converts_an_earlier_installation_and_keeps_one_former_release(tmp_path):
    prefix = create_environment(tmp_path / "holdfast", "holdfast_locks-0.5.0", "awscli-1")
    (prefix / "upload.sh").touch()
    (prefix / "current").mkdir()  # as a copy that follows links leaves it

    def switch(version):
        folder = create_environment(
            prefix / f"releases/{version}-abcdef", f"holdfast_locks-{version}"
        )
        script = "switch_release; warn_of_dropped_packages; remove_unused_releases"
        warnings = call(script, prefix=prefix, new_release=folder)
        assert call("$prefix/bin/python -m holdfast_locks", prefix=prefix).endswith(version)
        assert call("read_installed_version", prefix=prefix) == version
        return warnings.splitlines()

    (warning,) = switch("0.6.0")
    assert "the package awscli" in warning
    (prefix / "releases/0.7.0-broken").mkdir()
    assert switch("0.7.0") == []
    assert {each.name for each in prefix.glob("releases/*")} == {"0.6.0-abcdef", "0.7.0-abcdef"}
    assert (prefix / "upload.sh").exists()


def test_first_installation_warns_of_no_dropped_package(tmp_path):
    assert call("warn_of_dropped_packages", prefix=tmp_path) == ""


def test_release_is_kept_only_while_its_record_names_the_bundles_build(tmp_path):
    """The interpreter stands in for venv and pip, and like the pip of Debian 12 records no checksum of the wheel."""
    prefix, wheel = tmp_path / "opt", tmp_path / "holdfast_locks-0.8.0-py3-none-any.whl"
    metadata = "lib/python3/site-packages/holdfast_locks-0.8.0.dist-info"
    python = tmp_path / "python"
    python.write_text(
        f'#!/bin/sh\n[ "$2" != -c ] || echo 3.11\nif [ "$3" = venv ]; then mkdir -p "$4/bin" "$4/{metadata}"; cp "$0" "$4/bin"; '
        f'cp {wheel.name} "$4/{metadata}/RECORD"; fi'
    )
    python.chmod(0o755)

    def install(build, origin="given"):
        wheel.write_text(build)
        script = """
            cd "$bundle"; run_as_service() { :; }; check_release() { :; }; sync() { :; }
            prepare_release; [ -z "$new_release" ] || switch_release; echo "$change"
        """
        return call(script, bundle=tmp_path, prefix=prefix, PYTHON=python, wheel_origin=origin)

    assert install("first").endswith("install")
    assert install("first") == install("first", "inherited") == "keep"
    assert "keeping the machine's build" in install("fixed", "inherited")
    assert install("fixed").endswith("replace")
    assert install("fixed") == "keep"

    (prefix / metadata / "RECORD").write_text("installed with pip")
    assert install("fixed").endswith("replace")
    (prefix / "current/build.sha256").unlink()
    assert install("fixed", "inherited") == "keep"
    assert install("fixed").endswith("replace")


FAKE_PYTHON = """#!/bin/sh
case $* in
  *version_info*) echo {version} ;;
  *ensurepip*) {has_venv} ;;
  *'-m venv'*) mkdir "$4/bin"; ln -s "$0" "$4/bin/python" ;;
esac
"""


class Machine:
    """A machine whose only interpreters are those that the test adds. They make environments, but install nothing."""

    def __init__(self, folder):
        self._folder = folder
        self.prefix = folder / "opt"
        (folder / "bin").mkdir()
        programs = "cat chmod cut install ln mkdir mktemp mv readlink realpath sed sha256sum sort"
        for name in programs.split():
            (folder / "bin" / name).symlink_to(shutil.which(name))

    def add_python(self, name, version, *, has_venv=True):
        path = self._folder / "bin" / name
        path.write_text(FAKE_PYTHON.format(version=version, has_venv=str(has_venv).lower()))
        path.chmod(0o755)

    def install(self, version, **variables):
        """Install a bundle of `version`, and return the refusal, or else the name of the release's interpreter."""
        wheel = write_wheel(self._folder, version)
        script = """
            cd "$bundle"; PATH=$bundle/bin; fail() { echo "$1"; exit; }
            run_as_service() { :; }; check_release() { :; }; sync() { :; }
            prepare_release; switch_release; realpath --relative-to bin "$prefix/bin/python"
        """
        output = call(
            script, bundle=self._folder, prefix=self.prefix, wheel_origin="given", **variables
        )
        wheel.unlink()
        return output.splitlines()[-1]


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_upgrade_waits_for_a_suitable_python_and_going_back_returns_to_the_old_one(machine):
    machine.add_python("python3", "3.11")
    assert machine.install("0.8.0") == "python3"
    before = set(machine.prefix.rglob("*"))
    assert "python3.14 was not found; python3 is Python 3.11" in machine.install("0.9.0")
    assert set(machine.prefix.rglob("*")) == before

    machine.add_python("python3.14", "3.14")
    assert machine.install("0.9.0") == "python3.14"
    assert machine.install("0.8.0", downgrade="yes") == "python3"


def test_going_back_keeps_the_new_python_if_the_old_one_is_gone(machine, tmp_path):
    machine.add_python("old", "3.11")
    machine.add_python("python3.14", "3.14")
    assert machine.install("0.8.0", PYTHON="old") == "old"
    assert machine.install("0.9.0") == "python3.14"
    (tmp_path / "bin/old").unlink()
    assert machine.install("0.8.0", downgrade="yes") == "python3.14"


@pytest.mark.parametrize(
    ("pythons", "chosen"),
    [({"python3": "3.15", "python3.14": "3.14"}, "python3.14"), ({"python3": "3.14"}, "python3")],
)
def test_first_installation_finds_the_servers_python(machine, pythons, chosen):
    for name, version in pythons.items():
        machine.add_python(name, version)
    assert machine.install("0.9.0") == chosen


def test_environment_is_made_by_the_interpreter_behind_a_link(machine, tmp_path):
    machine.add_python("unpacked", "3.14")
    (tmp_path / "bin/python3.14").symlink_to("unpacked")
    machine.install("0.9.0")
    assert (machine.prefix / "bin/python").readlink().name == "unpacked"


def test_named_python_is_preferred_and_later_releases_keep_it(machine):
    machine.add_python("python3.14", "3.14")
    machine.add_python("our python", "3.14")
    assert machine.install("0.9.0", PYTHON="our python") == "our python"
    assert machine.install("0.9.1") == "our python"


@pytest.mark.parametrize(
    ("release", "version", "has_venv", "needed", "cause"),
    [
        ("0.9.0", "3.11", True, "3.14", "python3 is Python 3.11"),
        ("0.9.0rc1", "3.13", True, "3.14", "python3 is Python 3.13"),
        ("0.9.0", "3.15", True, "3.14", "python3 is Python 3.15"),
        ("0.9.0", "3.14", False, "3.14", "the package python3.14-venv"),
        ("0.8.0", "3.15", True, "3.11, 3.12, 3.13 or 3.14", "python3 is Python 3.15"),
    ],
)
def test_machine_without_a_suitable_python_is_refused_with_cause_and_remedy(
    machine, release, version, has_venv, needed, cause
):
    machine.add_python("python3", version, has_venv=has_venv)
    refusal = machine.install(release)
    assert f"needs Python {needed}, so nothing was changed" in refusal
    assert f"{cause}. Install Python 3.14" in refusal
    assert not machine.prefix.exists()


@pytest.mark.parametrize(
    ("name", "cause"),
    [("python3", "is Python 3.11"), ("absent", "was not found"), ("/bin/false", "does not run")],
)
def test_unsuitable_named_python_is_refused_although_the_machine_has_another(machine, name, cause):
    machine.add_python("python3", "3.11")
    machine.add_python("python3.14", "3.14")
    assert f"nothing was changed: {name} {cause}." in machine.install("0.9.0", PYTHON=name)
    assert not machine.prefix.exists()


@pytest.mark.parametrize("name", ["ask_cluster.py", "check_addresses.py", "check_release.py"])
def test_installers_programs_suit_the_oldest_python_of_the_previous_release(name):
    """Python 3.11 evaluates annotations at once, unless the module says otherwise."""
    source = (INSTALLER / name).read_text()
    ast.parse(source, feature_version=(3, 11))
    assert "from __future__ import annotations" in source


@pytest.mark.parametrize(
    ("installed", "bundled", "origin", "outcome"),
    [
        ("", "0.7.0", "given", "n1 would run Holdfast 0.7.0, but this bundle needs 0.8.0"),
        ("0.7.0", "0.9.0", "inherited", "n1 would run Holdfast 0.7.0, but this bundle needs 0.8.0"),
        ("0.2.0", "0.8.0", "given", "built 0.8.0"),
        ("0.2.0", "0.9.0", "given", "built 0.9.0"),
        ("0.8.0", "0.7.0", "inherited", "keeping Holdfast 0.8.0"),
    ],
)
def test_release_before_the_oldest_supported_one_is_replaced_but_never_installed_or_kept(
    installed, bundled, origin, outcome, tmp_path
):
    write_wheel(tmp_path, bundled)
    script = """
        cd "$bundle"; fail() { echo "$1"; exit; }; check_release() { :; }; is_too_old_for_cluster() { false; }
        read_installed_version() { echo "$installed"; }; build_release() { echo "built $version"; }
        prepare_release
    """
    output = call(script, bundle=tmp_path, node="n1", installed=installed, wheel_origin=origin)
    assert outcome in output.splitlines()[-1]


def plan_upgrade(installed, version, peers, state, **variables):
    """Return the refusal of `check_peers`, or else the planned action. The other nodes answer `peers`, and keep a quorum."""
    script = """
        . "$0/trial.sh"; fail() { echo "$1"; exit; }; was_set_up() { :; }
        ask_cluster() { if [ "$1" = peers ]; then echo "$answer"; else echo ready; fi; }
        read_property() { echo "$state"; }; systemctl() { [ "$state" = active ]; }
        check_peers; plan_service_action; echo "$action"
    """
    machine = {"node": "n1", "new_release": "folder", "installed_version": installed} | variables
    return call(script, version=version, answer=peers, state=state, **machine)


@pytest.mark.parametrize(
    ("installed", "peers", "state", "problem"),
    [
        ("0.7.0", "outdated", "active", "the running cluster is too old"),
        ("0.8.0", "outdated", "active", "the running cluster is too old"),
        ("0.7.0", "outdated", "inactive", "the running cluster is too old"),
        ("0.2.0", "unknown", "active", "First upgrade all nodes to 0.8.0"),
    ],
)
def test_upgrade_in_an_outdated_running_cluster_is_refused_even_if_an_outage_is_allowed(
    installed, peers, state, problem
):
    refusal = plan_upgrade(installed, "0.9.0", peers, state, allow_outage="yes")
    assert problem in refusal
    assert "stop ALL nodes, run install.sh on every machine" in refusal


@pytest.mark.parametrize(
    ("installed", "version", "peers", "state", "action"),
    [
        ("0.8.0", "0.9.0", "current", "active", "restart"),
        ("0.8.0", "0.9.0", "unknown", "active", "restart"),
        ("0.5.0", "0.8.0", "outdated", "active", "restart"),
        ("0.2.0", "0.9.0", "unknown", "inactive", "leave"),
        ("0.2.0", "0.9.0", "current", "active", "restart"),
    ],
    ids=["rolling", "single node", "through 0.8.0", "with an outage", "after the outage"],
)
def test_upgrade_from_the_previous_release_or_with_all_nodes_stopped_goes_on(
    installed, version, peers, state, action
):
    assert plan_upgrade(installed, version, peers, state) == action


def test_renewal_without_another_release_does_not_depend_on_the_peers():
    assert plan_upgrade("0.9.0", "0.9.0", "outdated", "active", new_release="") == "reload"


def test_changed_or_missing_file_is_damage_only_in_a_package_that_the_server_uses(tmp_path):
    (tmp_path / "a-1.dist-info").mkdir()
    checksum = "sha256=47DEQpj8HBSa-_TImW-5JCeuQeRkm5NMpJWZG3hSuFU"
    lines = [f"a.py,{checksum},0", f"b.py,sha256={hashlib.sha256().hexdigest()},0", "a/a.pyc,,"]
    (tmp_path / "a-1.dist-info/RECORD").write_text("\n".join(lines))
    (tmp_path / "b.py").touch()
    assert find_damage(tmp_path, {"other"}, allows_edits=False) is None
    assert "a.py cannot be read" in find_damage(tmp_path, {"a"}, allows_edits=True)
    (tmp_path / "a.py").touch()
    assert find_damage(tmp_path, {"a"}, allows_edits=False) is None
    (tmp_path / "a.py").write_text("\0")
    assert "a.py has changed" in find_damage(tmp_path, {"a"}, allows_edits=False)
    assert find_damage(tmp_path, {"a"}, allows_edits=True) is None


def test_disabled_node_stays_stopped_unless_its_first_start_is_pending(tmp_path):
    script = """
        read_property() { printenv "$1"; }
        is_enabled() { false; }
        record_of() { echo checksum; }
        ask_cluster() { echo joined; }
        choose_action
    """
    machine = {
        "ActiveState": "failed",
        "Result": "exit-code",
        "new_release": "folder",
        "records": tmp_path,
        "node": "n1",
    }
    assert call(script, **machine) == "leave"
    (tmp_path / "n1.pending").touch()
    assert call(script, **machine) == "start"


def test_trial_has_the_operators_own_certificates_and_none_of_a_second_node(bundles, tmp_path):
    etc = tmp_path / "etc/holdfast"
    for node in ("n1", "n2"):
        call('sh "$bundle/install.sh" --root "$root"', bundle=bundles / node, root=tmp_path)
    (etc / "tls/company-http.key").touch()
    (etc / "cluster.yml").write_text(f"a: {etc}/tls/x\nb: /run/credentials/holdfast@n1.service/y")
    script = 'cd "$bundle"; . "$0/trial.sh"; write_trial_files'
    call(script, bundle=bundles / "n1", node="n1", etc=etc, records=etc / ".installed")
    trial = etc.with_suffix(".trial")
    assert {each.name for each in trial.glob("tls/*.key")} == {
        "n1.key",
        "n1-http.key",
        "company-http.key",
    }
    assert (
        trial / "cluster.yml"
    ).read_text() == f"a: {trial}/tls/x\nb: /run/credentials/holdfast-trial@n1.service/y"


def test_all_files_are_installed_although_no_output_can_be_written(bundles, tmp_path):
    call(
        'sh "$bundle/install.sh" --root "$root" > /dev/full 2>&1',
        bundle=bundles / "n1",
        root=tmp_path,
    )
    assert (tmp_path / "etc/holdfast/.installed/time").exists()


def test_next_run_starts_a_node_that_a_killed_script_had_stopped(tmp_path):
    script = """
        pending_restart=$records/restarting
        say() { :; }
        systemctl() { :; }
        choose_action; stop_for_restart; choose_action
        apply_service_action; choose_action
    """
    assert call(script, records=tmp_path).split() == ["leave", "restart", "leave"]
