"""Runs one node as a process, from start-up to graceful shutdown.

This is the only module that wires together the real clock, the Raft engine, the network listeners and signals.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import cast

import structlog

from holdfast.runtime.boot_clock import boot_ns
from holdfast.runtime.wall_clock import wall_time_ms
from holdfast.table.formats.levels import HIGHEST_LEVEL, FormatLevelRange
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.config import Address, ClusterConfig, NodeConfig
from holdfast_coordinator.config.certificates import CertificateError, NotYetValidError
from holdfast_coordinator.config.listening import advise_listening, is_address_absent
from holdfast_coordinator.http import HttpListenError, HttpServer, Metrics, start_http
from holdfast_coordinator.http.server.listener import ConnectionListener
from holdfast_coordinator.node import compaction
from holdfast_coordinator.node.diagnostics.loss_log import LossLog
from holdfast_coordinator.node.diagnostics.readiness import ReadinessLog, format_status_line
from holdfast_coordinator.node.diagnostics.vitals import HealthCollector
from holdfast_coordinator.node.founding import Founder
from holdfast_coordinator.node.initial_limits import InitialLimitsHost
from holdfast_coordinator.node.limits_keeper import LimitsKeeper, find_outdated_limits
from holdfast_coordinator.node.node import Node, NodeHooks, explain_unsupported_entry
from holdfast_coordinator.offline.bootstrap_check import explain_ignored_bootstrap
from holdfast_coordinator.process import descriptors, logs, reachability
from holdfast_coordinator.process.addresses import AddressBook
from holdfast_coordinator.process.allocator import tune_allocator
from holdfast_coordinator.process.gc_tuning import GcTuner
from holdfast_coordinator.process.reloading import ConfigReloader, log_config_warnings
from holdfast_coordinator.process.server_certificates import ReloadingServerTlsContext
from holdfast_coordinator.process.service_manager import SystemdNotifier
from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig
from holdfast_coordinator.raft.storage.disk import ERRNOS_OF_FULL_DISK
from holdfast_coordinator.redis import RedisListenError, RedisServer, start_redis
from holdfast_coordinator.stalls import StallWatchdog

log = structlog.get_logger("holdfast.server")

boot_time_ns = boot_ns
"""A monotonic clock that keeps counting during system suspend, so that a resumed leader sees the elapsed time."""

LEADERSHIP_TRANSFER_SECONDS = 1.0
"""Time that a stopping leader allows for transferring leadership before it exits anyway."""

ENGINE_STALL_SECONDS_MAX = 10.0
"""Time without progress after which the Raft engine's loop is considered hung.

Even installing a snapshot proceeds in steps of milliseconds.
"""

LAST_RESPONSES_SECONDS = 0.05
"""Time in which a damaged node sends the responses to its waiting callers, before it disconnects them."""

LOOP_CLOSE_SECONDS_MAX = 2.0
"""Time that a stopped node waits for its event loop to close, and for its last log lines to be written meanwhile."""

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_CONFIGURATION = 2
EXIT_TEMPORARY = 75
"""EX_TEMPFAIL of sysexits.h. Service managers restart the node after it, unlike after `EXIT_CONFIGURATION`."""
PASSING_DISK_ERRNOS = (
    *(errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ENFILE, errno.ENOMEM),
    *ERRNOS_OF_FULL_DISK,
)
"""The errors of a disk that can end without any change to the node, as when log rotation makes room."""


def run(
    config: ClusterConfig,
    node: str,
    *,
    bootstrap: bool = False,
    environ: Mapping[str, str] = os.environ,
) -> int:
    """Run a node until SIGTERM or SIGINT, and return the process exit code. SIGHUP reloads the configuration.

    The code is 0 after a graceful stop, 1 after a fatal error, 75 if a later start may succeed unchanged, and 2 if
    the node could not start for another reason; the reason is on standard error. With `bootstrap`, a new data directory
    forms a new cluster with its peers instead of waiting for an operator. `environ` is what `config` was loaded with.
    """
    logs.configure_logging(config.log, node)
    manager = SystemdNotifier.from_environment(os.environ, os.getpid())
    GcTuner().install()
    tune_allocator()
    with asyncio.Runner(loop_factory=_uvloop_factory_if_installed()) as runner:
        exit_code = runner.run(_serve(config, node, manager, environ, bootstrap=bootstrap))
        _close_loop_or_exit(runner, exit_code)
    return exit_code


def _close_loop_or_exit(runner: asyncio.Runner, exit_code: int) -> None:
    """Close the event loop of a node that has closed its files, or end the process if that takes too long.

    The loop waits for its lookups of host names, which cannot be cancelled and take minutes if no name server responds.
    """
    timer = threading.Timer(LOOP_CLOSE_SECONDS_MAX, os._exit, [exit_code])
    timer.start()
    try:
        runner.close()
    finally:
        timer.cancel()


async def _serve(
    config: ClusterConfig,
    name: str,
    manager: SystemdNotifier,
    environ: Mapping[str, str],
    *,
    bootstrap: bool,
) -> int:
    if bootstrap and (advice := explain_ignored_bootstrap(config, name)):
        log.warning("bootstrap_has_no_effect", node=name, reason=advice)
        bootstrap = False
    log_config_warnings(config)
    await _log_unreachable_addresses(config, name)
    address = config.listening_node(name).http
    metrics = Metrics()
    metrics.quota_labels = config.quota_labels
    addresses = AddressBook(config, name)
    signs = HealthCollector(config, name, stalls=lambda: engine.stats.stalls)
    listeners: list[ConnectionListener | None] = []
    hooks = NodeHooks(
        on_apply_time=metrics.observe_apply,
        on_damage=lambda: _disconnect_clients_soon(listeners),
        read_vitals=signs.collect,
    )
    node, engine = build_node(config, name, addresses, hooks, bootstrap=bootstrap)
    reloader = ConfigReloader(config, environ, addresses, node.reload_addresses)
    reloader.find_outdated_limits = lambda new: find_outdated_limits(new, node.machine)
    limits = descriptors.cap_connection_limits(
        config.http_limits,
        descriptors.raise_open_file_limit(),
        descriptors.count_store_files(config.node(name).data_dir),
    )
    if limits.connections_max < min(
        descriptors.LOW_CONNECTION_LIMIT, config.http_limits.connections_max
    ):
        log.warning("few_descriptors", node=name, connections_max=limits.connections_max)
    try:
        tls = config.http_tls
        certificate = (
            None if tls is None else ReloadingServerTlsContext(tls.files_for_node(name), name)
        )
        await node.start()
        engine.stats.fsync_observer = signs.wrap_sync_observer(metrics.observe_fsync)
        engine.stats.snapshots.observer = metrics.observe_snapshot
        http = await start_http(
            node,
            address.host,
            address.port,
            http_limits=limits,
            rates=config.rates,
            access=config.access,
            host_names=config.host_names,
            certificate=certificate,
            metrics=metrics,
            console=config.console,
            history=config.history,
            reloader=reloader.reload,
            founder=Founder(node, engine, config),
        )
        reloader.result_observer = lambda why_not: setattr(signs, "reload_error", why_not)
        reloader.listeners += [
            lambda new: http.reconfigure(new.access, new.rates, new.quota_labels),
            lambda new: http.hosts.replace(new.host_names),
            lambda new: _apply_secrets(new, node, engine),
            signs.set_config,
        ]
        redis = await _start_redis_listener(config, name, node, http, certificate)
        if redis is not None:
            signs.shared_redis_databases = redis.list_shared_databases
    except (EngineFailure, HttpListenError, CertificateError, RedisListenError) as failure:
        reason_to_exit = await _explain_failed_start(failure, config.node(name))
        sys.stderr.write(f"holdfast: node {name} cannot start: {reason_to_exit}\n")
        await node.stop()
        return choose_start_exit_code(failure)
    stop: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    reload_requested = asyncio.Event()
    _take_over_signals(stop, reload_requested)
    log.info("serving", node=name, http=str(address), data_dir=str(config.node(name).data_dir))
    manager.notify_ready(
        lambda: is_node_making_progress(node, engine), lambda: format_status_line(node)
    )
    listeners += [http.listener] if redis is None else [http.listener, redis.listener]
    if environ.get("HOLDFAST_LISTEN_ON_LOOPBACK") == "1":
        await _listen_on_loopback(name, http.listener, address)
        if redis is not None:
            await _listen_on_loopback(name, redis.listener, config.listening_node(name).redis)
    watchdog = StallWatchdog(
        name, http.listener, http.hosts, None if redis is None else redis.listener
    )
    watchdog.start()
    readiness = ReadinessLog(node)
    readiness.start()
    await node.table_for_diagnostics()
    keeper = LimitsKeeper(node, reloader.config)
    reloader.listeners.append(keeper.set_config)
    reloading = asyncio.create_task(reloader.reload_on_request(reload_requested), name="reload")
    losses = asyncio.create_task(LossLog(config.incarnation).follow(node), name="log losses")
    await asyncio.wait((stop, engine.failed), return_when=asyncio.FIRST_COMPLETED)
    readiness.stop()
    reloading.cancel()
    losses.cancel()
    await keeper.stop()
    manager.notify_stopping()
    if not engine.failed.done():
        # This node keeps serving clients as a follower until its listeners close.
        handed_over = await engine.admin.hand_over_leadership(LEADERSHIP_TRANSFER_SECONDS)
        # `leads_no_more` says that the node has transferred the leadership.
        log.info("stopping", node=name, reason=stop.result(), leads_no_more=handed_over)
        # Without TLS a reconnect is cheap, and a node that still leads has no other node to take its clients.
        if handed_over and config.http_tls is not None:
            await http.drain()
            # Another node may have stopped meanwhile, and made this one the leader.
            await engine.admin.hand_over_leadership(LEADERSHIP_TRANSFER_SECONDS)
    reason = engine.failed.exception() if engine.failed.done() else None
    if reason is not None:
        log.error("node_failed", node=name, reason=str(reason))
    watchdog.stop()
    if redis is not None:
        await redis.close()
    await http.close()
    await node.stop()
    log.info("stopped", node=name)
    return EXIT_OK if reason is None else EXIT_FAILED


async def _log_unreachable_addresses(config: ClusterConfig, name: str) -> None:
    listening = config.listening_node(name)
    for hidden in await reachability.find_loopback_hostnames(listening):
        why = f"{hidden.host} resolves to a loopback address, so other machines cannot connect; check /etc/hosts"
        log.warning("only_on_this_machine", node=name, address=str(hidden), reason=why)
    if mismatch := await reachability.explain_wrong_family(config.node(name), listening):
        log.warning("wrong_address_family", node=name, reason=mismatch)


async def _explain_failed_start(failure: Exception, announced: NodeConfig) -> str:
    """Return the message of `failure`. If the machine lacks an address, add where the node could listen instead."""
    if not is_address_absent(failure.__cause__):
        return str(failure)
    return f"{failure}. {advise_listening(announced, await reachability.resolve_names(announced))}"


async def _listen_on_loopback(
    name: str, listener: ConnectionListener | None, address: Address | None
) -> None:
    """Open the port of `listener` on 127.0.0.1 too, unless its own `address` includes that one."""
    if listener is None or address is None or address.host in ("127.0.0.1", "0.0.0.0"):  # noqa: S104 - compared with, not bound
        return
    try:
        await listener.open("127.0.0.1", listener.port, socket.SOMAXCONN)
    except OSError as error:
        log.warning("not_on_loopback", node=name, port=listener.port, reason=str(error))


def _disconnect_clients_soon(listeners: Sequence[ConnectionListener | None]) -> None:
    """Disconnect all clients after a short delay, so that they move from this damaged node to another node."""
    for listener in filter(None, listeners):
        asyncio.get_running_loop().call_later(LAST_RESPONSES_SECONDS, listener.disconnect_clients)


def choose_start_exit_code(failure: Exception) -> int:
    """Return the exit code for a failed start, depending on whether a later start may succeed unchanged.

    At boot, an address may not be assigned or resolvable yet, the previous process may still hold the port, and the clock may
    not be set. A full disk may get room.
    """
    # The record store's errors have only a text, and so has the summary of several damaged files.
    if any(os.strerror(number) in str(failure) for number in PASSING_DISK_ERRNOS):
        return EXIT_TEMPORARY
    cause = failure.__cause__
    if isinstance(failure, NotYetValidError) or isinstance(cause, NotYetValidError):
        return EXIT_TEMPORARY
    # asyncio reports "could not bind on any address" as a plain `OSError` without a number.
    is_temporary = isinstance(cause, socket.gaierror) or (
        type(cause) is OSError and cause.errno in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, None)
    )
    return EXIT_TEMPORARY if is_temporary else EXIT_CONFIGURATION


async def _start_redis_listener(
    config: ClusterConfig,
    name: str,
    node: Node,
    http: HttpServer,
    certificate: ReloadingServerTlsContext | None,
) -> RedisServer | None:
    """Start the listener for Redis clients if one is configured, or raise `RedisListenError`."""
    address = config.listening_node(name).redis
    if address is None:
        return None
    try:
        return await start_redis(
            node,
            http,
            address.host,
            address.port,
            unix_ms=wall_time_ms,
            databases=config.redis_databases,
            certificate=certificate,
            nodes=len(config.nodes),
        )
    except RedisListenError:
        await http.close()
        raise


def is_node_making_progress(node: Node, engine: Engine) -> bool:
    """Return whether the node's Raft engine and background tasks are still making progress.

    A node without a leader counts as alive, because a restart would not help.
    """
    return (
        not engine.failed.done()
        and node.is_housekeeping_alive
        and engine.seconds_since_last_round <= ENGINE_STALL_SECONDS_MAX
    )


def build_node(
    config: ClusterConfig, name: str, addresses: AddressBook, hooks: NodeHooks, *, bootstrap: bool
) -> tuple[Node, Engine]:
    """Create a node and its Raft engine from the configuration, without starting them."""
    secret, secondary_secret = _reveal_secrets(config)
    raft = config.listening_node(name).raft
    highest = config.format_level_max
    levels = FormatLevelRange(highest=highest, held=highest < HIGHEST_LEVEL)

    def replay_with(limits: Limits) -> None:
        node.use_initial_limits(limits)

    engine_config = EngineConfig(
        node=name,
        cluster=config.cluster_id,
        secret=secret,
        secondary_secret=secondary_secret,
        members=config.raft_addresses,
        listen=(raft.host, raft.port),
        http={member.name: config.http_url(member) for member in config.nodes},
        epoch=config.epoch,
        data_dir=config.node(name).data_dir,
        heartbeat_ms=config.timing.heartbeat_ms,
        election_ms=(config.timing.election_ms_min, config.timing.election_ms_max),
        bootstrap=bootstrap,
        limits=InitialLimitsHost(config.initial_limits, replay_with),
        certificates=None if config.raft_tls is None else config.raft_tls.files_for_node(name),
        compaction=CompactionConfig(
            command=compaction.snapshot_subprocess_command(),
            parameters=compaction.serialize_history_settings(config.history),
            after_entries=config.snapshots.after_entries,
            after_bytes=config.snapshots.after_mib << 20,
            keep_entries=config.snapshots.keep_entries,
            scrub_seconds=config.snapshots.scrub_seconds,
        ),
        why_not_readable=lambda payload: explain_unsupported_entry(payload, levels),
    )

    node = Node(
        name,
        lambda host: Engine(engine_config, host),
        clock_ns=boot_time_ns,
        wall_ms=wall_time_ms,
        limits=config.initial_limits,
        cluster=config.cluster_id,
        members={
            member.name: (config.http_url(member), str(member.raft)) for member in config.nodes
        },
        session_ref_key=_derive_session_ref_key(config),
        addresses=addresses,
        levels=levels,
        hooks=hooks,
        is_foundable=True,
    )
    return node, cast("Engine", node.engine)


def _apply_secrets(config: ClusterConfig, node: Node, engine: Engine) -> None:
    engine.set_secrets(*_reveal_secrets(config))
    node.set_session_ref_key(_derive_session_ref_key(config))


def _reveal_secrets(config: ClusterConfig) -> tuple[bytes, bytes | None]:
    secondary = config.secondary_secret
    return config.secret.reveal(), None if secondary is None else secondary.reveal()


def _derive_session_ref_key(config: ClusterConfig) -> bytes:
    """Return the key used to hash session ids for display. It is derived from the cluster secret, so all nodes get the same key.

    Each `session_ref` therefore changes when a rotation changes the primary secret.
    """
    return config.cluster.encode() + config.secret.reveal()


def _uvloop_factory_if_installed() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


def _take_over_signals(stop: asyncio.Future[str], reload_requested: asyncio.Event) -> None:
    """Handle signals on the event loop, in place of the early handlers of `holdfast.__main__`.

    Call it only once the node has started, because loading the data directory blocks the loop.
    """
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _request_stop, stop, number.name)
    loop.add_signal_handler(signal.SIGHUP, reload_requested.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])


def _request_stop(stop: asyncio.Future[str], signal_name: str) -> None:
    if not stop.done():
        stop.set_result(signal_name)
