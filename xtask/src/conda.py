"""Installs a conda-forge package where micromamba is missing. Arguments: the package, the prefix and a cache directory."""

import asyncio
import sys

import rattler  # type: ignore[import-not-found, unused-ignore]


async def install(package: str, prefix: str, cache: str) -> None:
    gateway, machine = rattler.Gateway(cache_dir=cache), rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], [package], gateway=gateway, virtual_packages=machine)
    await rattler.install(records, prefix, cache_dir=cache, show_progress=False)


asyncio.run(install(*sys.argv[1:]))
