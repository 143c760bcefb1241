"""Rotates a password under gevent or eventlet: `python rotation.py LIBRARY WHEN SOCKET`. See `cases.py` for WHEN.

The `credentials` function and the application share one connection to a secret store, for which the server stands in.
"""

import importlib
import os
import socket
import sys
import time

LIBRARY, WHEN, SOCKET = sys.argv[1:]
green, store = importlib.import_module(LIBRARY), []


def patch():
    importlib.import_module("gevent.monkey").patch_all() if LIBRARY == "gevent" else green.monkey_patch()
    store.append(socket.socket(socket.AF_UNIX))
    store[0].connect(SOCKET)


def ask(command):
    # The reply takes a moment, so the caller must wait on a hub.
    store[0].sendall(f"BLPOP nothing 0.01\r\n{command}\r\n".encode())
    reply = b""
    while reply.count(b"\r\n") < 2:
        reply += store[0].recv(1000)
    return reply.split()[1][1:].decode()


def password():
    hubs.add(green.get_hub() if LIBRARY == "gevent" else green.hubs.get_hub())
    return ask("INCRBY password 0")


def works(cache):
    try:
        return cache.put("row", 2)
    except package.CacheError:
        return False


hubs = set()
if WHEN == "before":
    patch()
package = importlib.import_module("distributed_consistent_cache")
with package.Cache.connect(
    f"unix://app@{SOCKET}", credentials=lambda: password() if store else "0", timeout=30
) as cache:
    if WHEN == "after":
        patch()
    assert password() == "0"
    assert cache.put("row", 1)
    ask("INCR password")
    with socket.socket(socket.AF_UNIX) as admin:
        admin.connect(SOCKET)
        admin.sendall(b"ACL SETUSER app resetpass >1\r\nCLIENT KILL USER app\r\n")
        admin.recv(1000)
    until = time.monotonic() + 60
    while not works(cache):
        assert time.monotonic() < until, "timed out"
        green.sleep(0.01)
    assert password() == "1"
    assert len(hubs) == 1
    if WHEN == "after":
        # A thread from before the patch makes `threading` print an error when it ends.
        os._exit(0)
