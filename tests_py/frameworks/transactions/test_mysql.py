"""Runs mysql_cases.py on MariaDB and on MySQL, in a process with its own Django settings."""

import contextlib
import getpass
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from distributed_consistent_cache._transactions.mysql import Commits, commits
from support import outside, servers
from support.topologies import poll

MARIADB = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
MYSQL = os.environ.get("DCC_MYSQLD")

STATEMENTS = {
    Commits.NEVER: [
        "UPDATE t SET note = 'a; b', autocommit = 1",
        b"INSERT INTO t VALUES (1)",
        "# drop\n(SELECT 1)",
        "CREATE TEMPORARY TABLE t (a int)",
        "DROP PREPARE query",
        "SET autocommit = 0",
    ],
    Commits.MAYBE: [
        "CALL archive()",
        "UNLOCK TABLES",
        "SET @@session.autocommit = ON",
        "/*!40000 ALTER TABLE t DISABLE KEYS */",
        "UPDATE t SET a = 1; COMMIT",
        "DROP TABLE u; UPDATE t SET a = 1",
        "BEGIN NOT ATOMIC DELETE FROM t; END",
        None,
    ],
    Commits.ALWAYS: ["/* nightly */ truncate t;", "LOCK TABLE t READ", "START TRANSACTION WITH CONSISTENT SNAPSHOT"],
}


@pytest.mark.parametrize("expected", list(STATEMENTS))
def test_implicit_commits_are_recognized(expected):
    assert [sql for sql in STATEMENTS[expected] if commits(sql) is not expected] == []


@contextlib.contextmanager
def running(program, options):
    """Start a server and yield its Unix socket."""
    with tempfile.TemporaryDirectory(prefix="dcc-mysql-") as folder:
        socket = f"{folder}/socket"
        command = [program, "--no-defaults", f"--user={getpass.getuser()}", f"--datadir={folder}"]
        if program == MYSQL:
            subprocess.run([*command, "--initialize-insecure"], check=True, timeout=120)

        command += [f"--socket={socket}", "--skip-networking", "--skip-grant-tables", "--loose-mysqlx=OFF", *options]
        with subprocess.Popen([*command, "--innodb-flush-log-at-trx-commit=0"]) as process:
            try:
                poll(lambda: servers.listens(socket), "the database to listen")
                yield socket
            finally:
                process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "options", "selection"),
    [(MARIADB, [], ""), (MARIADB, ["--innodb-rollback-on-timeout"], "row_lock"), (MYSQL, [], "")],
    ids=["mariadb", "mariadb that rolls back on a timeout", "mysql"],
)
def test_mysql_cases_pass(program, options, selection):
    if program is None:
        pytest.skip(f"{outside.LEFT_OUT} no such server (apt-get install mariadb-server-core; DCC_MYSQLD for MySQL)")

    cases = Path(__file__).with_name("mysql_cases.py")
    command = [sys.executable, "-m", "pytest", cases, "-p", "no:cacheprovider", "--tb=short", "-k", selection]
    with running(program, options) as socket:
        env = os.environ | {"DCC_TEST_MYSQL_SOCKET": socket}
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
