"""Generates Go and Java clients from the OpenAPI file that a node serves, and runs the programs of client_checks/ with them.

`make generated-clients` installs the tools and runs this script. The cluster is restored from a backup, so its tokens exceed 2**40.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Final

import aiohttp
from long_runs import log, report_verdict, run_command

from holdfast_coordinator import config
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.offline import backups

CHECKS: Final = Path(__file__).resolve().parent / "client_checks"
JAVA_OPTIONS: Final = ("--library", "native", "--additional-properties", "openApiNullable=false")
"""With these options the client uses the JDK's HTTP client and Jackson, so it compiles without Maven."""


async def download(method: str, url: str, file: Path) -> None:
    async with aiohttp.request(method, url, raise_for_status=True) as response:
        await asyncio.to_thread(file.write_bytes, await response.read())


async def generate_client(directory: Path, jars: Path, language: str, *options: str) -> Path:
    """Generate a client from the openapi.yaml in `directory`, and return the client's folder."""
    generator = ("java", "-jar", str(jars / "openapi-generator.jar"), "generate")
    files = ("--input-spec", "openapi.yaml", "--output", language)
    await run_command(*generator, *files, "--generator-name", language, *options, cwd=directory)
    return directory / language


async def check_go(directory: Path, jars: Path, url: str) -> None:
    client = await generate_client(directory, jars, "go")
    (client / "check").mkdir()
    shutil.copy(CHECKS / "check.go", client / "check")
    log((await run_command("go", "run", "./check", url, cwd=client, GOPROXY="off")).strip())


async def check_java(directory: Path, jars: Path, url: str) -> None:
    client = await generate_client(directory, jars, "java", *JAVA_OPTIONS)
    shutil.copy(CHECKS / "Check.java", client / "src/main")
    sources = [str(each.relative_to(client)) for each in client.glob("src/main/**/*.java")]
    (client / "sources").write_text("\n".join(sources))
    path = ("--class-path", f"classes{os.pathsep}{jars}/*")
    await run_command("javac", *path, "-proc:none", "-d", "classes", "@sources", cwd=client)
    log((await run_command("java", *path, "Check", url, cwd=client)).strip())


async def check_clients(directory: Path, jars: Path) -> None:
    backup = directory / "backup"
    async with LocalCluster(directory / "first", nodes=1) as first:
        await download("POST", f"{first.url('n1')}/v1/cluster/backup", backup)
        await download("GET", f"{first.url('n1')}/v1/openapi.yaml", directory / "openapi.yaml")

    def restore(config_path: Path) -> None:
        backups.restore(backup, config.load(config_path, {}), (), keep_holds=False)

    cluster = LocalCluster(directory / "restored", settings="incarnation: 1", before_start=restore)
    async with cluster:
        await check_go(directory, jars, cluster.url("n1"))
        await check_java(directory, jars, cluster.url("n2"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jars", type=Path, help="the folder that get_openapi_generator.sh fills")
    jars = parser.parse_args().jars.resolve()
    if missing := [name for name in ("go", "java", "javac") if not shutil.which(name)]:
        parser.error(f"not on the PATH: {', '.join(missing)}; install Go and a JDK of 17 or later")
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(report_verdict(check_clients(Path(directory), jars)))


if __name__ == "__main__":
    sys.exit(main())
