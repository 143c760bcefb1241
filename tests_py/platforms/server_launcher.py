"""Runs a command under Wine, and starts the Linux servers that it asks for.

    python server_launcher.py COMMAND...

Wine cannot wait for a Linux process or signal it. So each connection to the loopback port in $DCC_LAUNCHER owns one
server. Its first line has a secret and the server's arguments. A second line, or its end, kills the server.
"""

import contextlib
import json
import os
import secrets
import socketserver
import subprocess
import sys
import threading

from distributed_consistent_cache import _local

SECRET = secrets.token_hex(16)


class ServerOwner(socketserver.StreamRequestHandler):
    # No test uses a server for so long.
    timeout = 600

    def handle(self):
        secret, *arguments = json.loads(self.rfile.readline())
        if not secrets.compare_digest(secret, SECRET):
            return

        with subprocess.Popen([_local.program(), *arguments], stdout=subprocess.DEVNULL) as server:
            with contextlib.suppress(OSError):
                self.rfile.readline()
            server.kill()


if __name__ == "__main__":
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), ServerOwner) as launcher:
        threading.Thread(target=launcher.serve_forever, daemon=True).start()
        environment = os.environ | {"DCC_LAUNCHER": f"{launcher.server_address[1]}:{SECRET}"}
        status = subprocess.call(sys.argv[1:], env=environment)
        launcher.shutdown()
    sys.exit(status)
