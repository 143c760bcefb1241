"""Certificates for servers with TLS."""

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
