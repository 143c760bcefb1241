"""Certificates for servers with TLS."""

import os
import subprocess
from pathlib import Path


def certificates(folder: Path) -> None:
    """A CA certificate, and certificates signed by it for a server and a client."""
    for name in ("ca", "cache", "me"):
        signed = [] if name == "ca" else ["-CA", folder / "ca.pem", "-CAkey", folder / "ca.key"]
        is_ca = "critical,CA:TRUE" if name == "ca" else "CA:FALSE"
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", f"/CN={name}"]
        command += ["-addext", f"basicConstraints={is_ca}", "-addext", "subjectAltName=DNS:localhost"]
        files = ["-keyout", folder / f"{name}.key", "-out", folder / f"{name}.pem"]
        subprocess.run([*command, *signed, *files], check=True, capture_output=True)


KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
CA = "-addext basicConstraints=critical,CA:TRUE"


def openssl(folder: Path, command: str) -> None:
    subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)


def self_signed(folder: Path, name: str, options: str) -> Path:
    openssl(folder, f"req -x509 -config {os.devnull} {KEY} -keyout {name}.key -out {name}.pem {options}")
    return folder / f"{name}.pem"
