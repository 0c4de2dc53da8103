"""The stages of `make machines`. Each begins with the cluster that the one before has left.

* The previous release installs from its own bundles, on Debian's Python 3.11, and serves.
* An upgrade is refused, and changes nothing, until the machine has the Python of this tree.
* Under load, no call fails or runs twice, and a held lock is kept: through upgrades and rollbacks with pip and with bundles, a
  rise of the format level, a rebuilt wheel, and the repair, reboot and replacement of a machine. The new one is behind NAT.
* A bad wheel, a bad configuration, an older wheel, or an upgrade beside a stopped node leaves the node's process running.
* The bundle of another machine is refused, and the machine's users, files and releases stay as they were.
* After a backup, the loss of all machines and a restore, finished `once` keys stay finished, and fences rise.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Final

from long_runs import CheckFailed, log, require

from machines import workers
from machines.cluster import (
    BUNDLES,
    CLONE,
    CONFIG,
    LOG_IN,
    Cluster,
    Node,
    find_bundles,
    require_text,
)
from machines.machine import Machine
from machines.software import ADD_PYTHON, DEBIAN_PYTHON, NEW, OLD, SERVER_PYTHON

RENEW_WITH_WHEEL: Final = "holdfast init --renew --wheel"
RENEW_WITH_OLD: Final = f"{RENEW_WITH_WHEEL} dist/{OLD.wheel_name}"
RENEW_WITH_NEW: Final = f"{RENEW_WITH_WHEEL} dist/{NEW.wheel_name}"
HAS_NEW_LEVEL: Final = NEW.level > OLD.level
"""Without a new format level, the old release can serve the upgraded cluster's data, so install.sh accepts it."""
DESCRIBE_INSTALLATION: Final = """
    grep holdfast /etc/passwd /etc/group || true
    find /etc/holdfast* /etc/systemd/system /etc/sysusers.d /usr/local/bin -printf '%p %i %l\\n' 2> /dev/null || true
    find /opt /var/lib/holdfast* -maxdepth 3 -path '/var/lib/*/*' -prune -o -printf '%p %l\\n' 2> /dev/null || true
"""


def install_old_release(cluster: Cluster) -> None:
    operator = cluster.operator
    operator.set_up()
    operator.check_out(OLD)
    operator.run("pip install -c constraints.txt '.[server]'")
    operator.run(cluster.manual.build_wheel)
    bundles = operator.write_bundles(cluster.manual.write_bundles)
    for node in cluster.nodes:
        node.machine.boot()
        node.install(bundles, cluster.manual.install)
    operator.run(cluster.manual.found)
    cluster.wait_for_state(OLD, OLD.level)
    workers.install(operator.machine)


def refuse_upgrade_until_python_is_added(cluster: Cluster) -> None:
    operator = cluster.operator
    operator.machine.run(ADD_PYTHON)
    operator.change_environment(cluster.manual.create_environment)
    operator.check_out(NEW)
    bundles = operator.write_bundles_aside(cluster.manual.prepare_upgrade)
    output = _fail_on_machine(cluster.n1.machine, "n1", bundles, cluster.manual.upgrade)
    require_text(output, f"needs Python {SERVER_PYTHON}", f"python3 is Python {DEBIAN_PYTHON}")
    for node in cluster.nodes:
        node.machine.run(ADD_PYTHON)


def upgrade_one_node_with_pip_and_go_back(cluster: Cluster) -> None:
    """Take the steps for an installation without bundles. The other nodes keep the format level from rising."""
    node = cluster.n3
    node.machine.run(f"cp {CLONE}/dist/*.whl {CLONE}/constraints.txt .")
    node.follow(f"{LOG_IN}\n{cluster.manual.try_with_pip}")
    node.follow(cluster.manual.upgrade_with_pip)
    node.require_serving(NEW)
    node.require_python(SERVER_PYTHON)
    require_text(cluster.operator.run(cluster.manual.doctor), "nodes run different versions")

    node.follow(cluster.manual.go_back_with_pip)
    node.wait_until_ready()
    node.require_serving(OLD)
    node.require_python(DEBIAN_PYTHON)


def upgrade_with_pinned_level(cluster: Cluster) -> None:
    cluster.operator.add_setting(cluster.manual.level_pin)
    bundles = cluster.operator.write_bundles(cluster.manual.prepare_upgrade)
    for node in cluster.nodes:
        output = node.install(bundles, cluster.manual.upgrade)
        node.require_serving(NEW)
        node.require_python(SERVER_PYTHON)
        require_text(output, f"from {OLD.version} to {NEW.version}")
    for command in (
        "holdfast --version",
        "python -c 'import holdfast; print(holdfast.__version__)'",
        "pip show holdfast-locks",
    ):
        require_text(cluster.n1.follow(f"/opt/holdfast/bin/{command}"), NEW.version)
    cluster.wait_for_state(NEW, OLD.level)


def go_back(cluster: Cluster) -> None:
    output = cluster.operator.run(cluster.manual.prepare_downgrade)
    require_text(output, "install.sh --downgrade")
    bundles = find_bundles(output)
    for node in cluster.nodes:
        node.install(bundles, cluster.manual.downgrade)
        node.require_serving(OLD)
        node.require_python(DEBIAN_PYTHON)


def refuse_bad_bundles(cluster: Cluster) -> None:
    operator = cluster.operator
    bundles = operator.write_bundles_aside(RENEW_WITH_NEW)
    operator.run(f"echo 'no_such_setting: 1' >> {bundles}/n1/cluster.yml")
    require_text(cluster.n1.fail_to_install(bundles, cluster.manual.upgrade), "no_such_setting")

    operator.run(
        f"cp -r /share/{NEW.version} broken\n"
        "echo 'import no_such_module' >> broken/coordinator/holdfast_coordinator/server.py\n"
        "pip wheel --no-deps --wheel-dir broken ./broken"
    )
    bundles = operator.write_bundles_aside(f"{RENEW_WITH_WHEEL} broken/{NEW.wheel_name}")
    require_text(cluster.n1.fail_to_install(bundles, cluster.manual.upgrade), "no_such_module")

    cluster.n1.control("restart")  # shows that the installed files are intact too
    cluster.wait_for_state(OLD, OLD.level)


def refuse_bundle_of_another_machine(cluster: Cluster) -> None:
    bundles = cluster.operator.write_bundles_aside(RENEW_WITH_NEW)
    output = _fail_on_machine(cluster.n1.machine, "n2", bundles, cluster.manual.upgrade)
    require_text(output, "not an address of this machine")
    cluster.n1.require_serving(OLD)


def upgrade_while_one_node_is_stopped(cluster: Cluster) -> None:
    """Upgrade again, now from a folder of all wheels."""
    cluster.operator.run("pip wheel --use-pep517 -c constraints.txt -w wheels '.[server]'")
    bundles = cluster.operator.write_bundles(f"{RENEW_WITH_WHEEL} wheels")
    cluster.n3.control("stop")
    output = cluster.n1.fail_to_install(bundles, cluster.manual.upgrade)
    require_text(output, "quorum", "--allow-outage")

    cluster.n3.install(bundles, cluster.manual.upgrade)
    require(cluster.n3.read_pid() == 0, "the stopped node stays stopped")
    cluster.n3.control("start")
    cluster.n3.wait_until_ready()
    for node in (cluster.n1, cluster.n2):
        node.install(bundles, cluster.manual.upgrade)
    cluster.wait_for_state(NEW, OLD.level)


def let_level_rise(cluster: Cluster) -> None:
    cluster.operator.run(f"sed -i /^format_level_max:/d {CONFIG}")
    # Without a new format level, the pin had the default value, so its removal is no change.
    cluster.operator.add_setting("console: false")
    bundles = cluster.operator.write_bundles()
    for node in cluster.nodes:
        _renew_certificates(cluster, node, bundles)
    for node in cluster.nodes:
        node.control("restart")
        node.wait_until_ready()
    cluster.wait_for_state(NEW, NEW.level)
    output = cluster.operator.run(cluster.manual.doctor)
    require_text(output, f"all nodes run version {NEW.version}", f"format level {NEW.level}")


def read_warnings_in_journal(cluster: Cluster) -> None:
    """Find the warning that the node logged when it reloaded settings that need a restart."""
    warnings = cluster.n1.follow("journalctl -u holdfast@n1 -p warning")
    require_text(warnings, "config_needs_restart")
    require("config_reloaded" not in warnings, "lines of a lower priority are left out")


def renew_from_bundles_with_old_release(cluster: Cluster) -> None:
    bundles = cluster.operator.write_bundles_aside(RENEW_WITH_OLD)
    output = _renew_certificates(cluster, cluster.n1, bundles)
    require_text(output, f"warning: keeping Holdfast {NEW.version}", "--downgrade")

    if HAS_NEW_LEVEL:
        output = cluster.n1.fail_to_install(bundles, cluster.manual.downgrade)
        require_text(output, f"format level {NEW.level}", "cannot go back")

    old_command = f"{workers.OLD_ENVIRONMENT}/bin/holdfast init --renew"
    _renew_certificates(cluster, cluster.n1, cluster.operator.write_bundles_aside(old_command))


def repair_damaged_installation(cluster: Cluster) -> None:
    node = cluster.n2
    node.follow("rm -r /opt/holdfast/lib/python3*/site-packages/rocksdict")
    require_text(node.install(cluster.operator.write_bundles(), cluster.manual.install), "repaired")
    node.require_serving(NEW)


def reboot_machines(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.machine.reboot()
        cluster.wait_for_state(NEW, NEW.level)


def replace_machine(cluster: Cluster) -> None:
    operator = cluster.operator
    lost = cluster.n3.machine
    lost.destroy()
    cluster.move_n3_to_spare()
    cluster.spare.boot()
    cluster.spare.run(ADD_PYTHON)
    operator.run(
        f"sed -i s/{lost.name}.example/{cluster.spare.name}.example/g {CONFIG} {BUNDLES}/*/env.sh"
    )
    operator.add_setting("epoch: 1")

    bundles = operator.write_bundles()
    output = _fail_on_machine(cluster.spare, "n3", bundles, cluster.manual.install)
    require_text(output, "behind NAT", "HOLDFAST_LISTEN=0.0.0.0")
    cluster.n3.follow(cluster.manual.listen_behind_nat)
    for node in cluster.nodes:
        node.install(bundles, cluster.manual.install)
    operator.run(f"{LOG_IN}; cd {BUNDLES}/operator\n{cluster.manual.replace_n3}")
    cluster.wait_for_state(NEW, NEW.level)


def refuse_another_bundle_behind_nat(cluster: Cluster) -> None:
    """On a wildcard address, the ports show that a bundle is another node's, also while the machine's own node is stopped."""
    bundles = cluster.operator.write_bundles()
    cluster.n3.control("stop")
    output = _fail_on_machine(cluster.spare, "n1", bundles, cluster.manual.install)
    require_text(output, "this is the machine of n3")
    cluster.n3.control("start")
    cluster.wait_for_state(NEW, NEW.level)


def install_rebuilt_wheel(cluster: Cluster) -> None:
    """Install another build of the same version, on n2 while its address is absent."""
    bundles = cluster.operator.write_bundles(
        f"cp -r /share/{NEW.version} rebuilt\n"
        "echo 'BUILD = \"rebuilt\"' >> rebuilt/client/holdfast/_version.py\n"
        "pip wheel --no-deps --wheel-dir rebuilt ./rebuilt\n"
        f"{RENEW_WITH_WHEEL} rebuilt/{NEW.wheel_name}"
    )
    cluster.n2.control("stop")
    with cluster.n2.machine.remove_address():
        output = cluster.n2.install(bundles, cluster.manual.upgrade)
    require_text(output, "replaced Holdfast", "cannot start until this machine has the address")
    cluster.n2.control("start")
    cluster.n2.wait_until_ready()
    for node in (cluster.n1, cluster.n3):
        require_text(node.install(bundles, cluster.manual.upgrade), "replaced Holdfast", "is ready")

    for node in cluster.nodes:
        build = "from holdfast._version import BUILD; print(BUILD)"
        require_text(node.follow(f"/opt/holdfast/bin/python -c '{build}'"), "rebuilt")
        before = node.read_pid(), node.machine.run(DESCRIBE_INSTALLATION)
        node.install(bundles, cluster.manual.upgrade)
        after = node.read_pid(), node.machine.run(DESCRIBE_INSTALLATION)
        require(after == before, f"a second run has changed nothing on {node.name}")
    cluster.wait_for_state(NEW, NEW.level)


def back_up(cluster: Cluster) -> None:
    for node in (cluster.n1, cluster.n3):
        node.follow("systemctl start holdfast-backup")
        node.follow(
            'for file in /var/lib/holdfast-backup/*.backup; do holdfast backup verify "$file"; done'
        )
    cluster.operator.run(f"{LOG_IN}\n{cluster.manual.back_up}\n{cluster.manual.verify_backup}")
    cluster.operator.run("cp /backups/*.backup holdfast.backup")


def lose_all_machines_and_restore(cluster: Cluster) -> None:
    operator = cluster.operator
    last_fence = _take_fence(cluster)  # the backup does not know this one
    for node in cluster.nodes:
        node.machine.destroy()
    for node in cluster.nodes:
        node.machine.boot()
        node.machine.run(ADD_PYTHON)
        node.machine.run(f"cp {CLONE}/holdfast.backup .")
    cluster.n3.follow(cluster.manual.listen_behind_nat)

    if HAS_NEW_LEVEL:
        bundles = operator.write_bundles_aside(RENEW_WITH_OLD)
        output = cluster.n1.fail_to_install(bundles, cluster.manual.restore)
        require_text(output, f"level {NEW.level}", RENEW_WITH_WHEEL)

    newest = operator.run(f"ls -dv {BUNDLES}/update-* | tail -n 1")
    for node in cluster.nodes:
        output = node.install(newest, cluster.manual.restore)
    cluster.wait_for_state(NEW, NEW.level)
    incarnation = re.search(r"incarnation: \d+", output)
    if incarnation is None:
        raise CheckFailed(f"install.sh printed no incarnation:\n{output}")
    operator.add_setting(incarnation[0])
    operator.write_bundles()
    operator.run(cluster.manual.doctor)
    require(_take_fence(cluster) > last_fence, "the fences have risen")
    workers.require_finished_keys(operator.machine)


def _fail_on_machine(machine: Machine, name: str, bundles: str, command: str) -> str:
    """Run the bundle of the node `name` on `machine`, which must refuse it and stay as it is. Return the output."""
    before = machine.run(DESCRIBE_INSTALLATION)
    output = Node(name, machine).fail_to_install(bundles, command)
    after = machine.run(DESCRIBE_INSTALLATION)
    changes = set(before.splitlines()) ^ set(after.splitlines())
    require(
        not changes,
        f"the users, files and releases of {machine.name} are unchanged: {changes or 'yes'}",
    )
    return output


def _renew_certificates(cluster: Cluster, node: Node, bundles: str) -> str:
    """Install a bundle that must change the certificates, but neither the release nor the process. Return the output."""
    pid = node.read_pid()
    output = node.install(bundles, cluster.manual.install)
    node.follow(f"diff -rq {bundles}/n1/tls /etc/holdfast/tls")
    require(node.read_pid() == pid, f"{node.name} was not restarted")
    require_text(node.follow("/opt/holdfast/bin/holdfast --version"), NEW.version)
    return output


def _take_fence(cluster: Cluster) -> int:
    output = cluster.operator.run(f"{LOG_IN}; holdfast lock fence -- printenv HOLDFAST_FENCE")
    return int(output.splitlines()[-1])


STAGES_UNDER_LOAD: Final = (
    refuse_upgrade_until_python_is_added,
    upgrade_one_node_with_pip_and_go_back,
    upgrade_with_pinned_level,
    go_back,
    refuse_bad_bundles,
    refuse_bundle_of_another_machine,
    upgrade_while_one_node_is_stopped,
    let_level_rise,
    read_warnings_in_journal,
    renew_from_bundles_with_old_release,
    repair_damaged_installation,
    reboot_machines,
    replace_machine,
    refuse_another_bundle_behind_nat,
    install_rebuilt_wheel,
)


def run_scenario(cluster: Cluster) -> None:
    _run_stage(install_old_release, cluster)
    with workers.run_load(cluster.operator.machine):
        for stage in STAGES_UNDER_LOAD:
            _run_stage(stage, cluster)
    _run_stage(back_up, cluster)
    _run_stage(lose_all_machines_and_restore, cluster)


def _run_stage(stage: Callable[[Cluster], None], cluster: Cluster) -> None:
    log(f"\n== {stage.__name__.replace('_', ' ')}")
    began = time.monotonic()
    stage(cluster)
    log(f"took {time.monotonic() - began:.0f} s")
