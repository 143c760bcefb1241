"""The connections of an event loop go over TCP and TLS as others do."""

import asyncio
import shutil
from pathlib import Path

import pytest

from support import outside, servers
from support.connecting import open_async
from support.tls import certificates


@pytest.mark.skipif(shutil.which("openssl") is None, reason=f"{outside.LEFT_OUT} openssl is not installed")
def test_async_calls_work_over_tls(tmp_path: Path) -> None:
    certificates(tmp_path)
    port = servers.free_port()
    files = {"ca-cert": "ca.pem", "cert": "cache.pem", "key": "cache.key"}
    options = [word for name, file in files.items() for word in (f"--tls-{name}-file", str(tmp_path / file))]
    server = servers.Server("--tls-port", str(port), *options)
    query = f"cacert={tmp_path}/ca.pem&cert={tmp_path}/me.pem&key={tmp_path}/me.key"

    async def main() -> None:
        url = f"valkeys://localhost:{port}?{query}"
        async with await open_async(url, near=None, unsigned=True, compression=None) as cache:

            async def task(number: int) -> None:
                value = bytes([number]) * (4 << 20 if number % 10 == 0 else 10)
                await cache.put(f"key {number}", value, timestamp=1)
                assert (await cache.get(f"key {number}"))[0] == value

            await asyncio.gather(*map(task, range(50)))

    asyncio.run(main())
    server.kill()
